//! Three agents under random configurations and steps.

#[test]
#[ignore = "takes minutes: `make test-model` runs it"]
fn the_agents_do_what_the_manual_says() -> anyhow::Result<()> {
    portolan_random::from_environment()
}
