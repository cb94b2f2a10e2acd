//! The whole comparison, on a kernel with IPVS.

#[test]
#[ignore = "needs IPVS: `make test-parity` runs it in a virtual machine"]
fn portolan_is_no_worse_than_docker_alone() -> anyhow::Result<()> {
    portolan_parity::compare_with_swarm()
}
