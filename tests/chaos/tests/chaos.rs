//! Five agents under random faults.

#[test]
#[ignore = "takes minutes: `make test-chaos` runs it"]
fn the_promises_hold_under_faults() -> anyhow::Result<()> {
    portolan_chaos::faults()
}
