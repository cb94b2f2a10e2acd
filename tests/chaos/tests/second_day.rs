//! A Swarm under its operator's chores.

#[test]
#[ignore = "takes minutes: `make test-second-day` runs it"]
fn a_swarm_lives_through_its_second_day() -> anyhow::Result<()> {
    portolan_chaos::chores()
}
