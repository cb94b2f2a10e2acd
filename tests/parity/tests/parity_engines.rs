//! The scenario without a Swarm, on Podman and Nomad.

#[test]
#[ignore = "needs root and Podman 5: `make test-parity-engines` runs it"]
fn a_label_is_no_worse_than_podmans_ports() -> anyhow::Result<()> {
    portolan_parity::compare_with_podman()
}

#[test]
#[ignore = "needs root, Docker and Nomad: `make test-parity-engines` runs it"]
fn a_label_is_no_worse_than_nomads_ports() -> anyhow::Result<()> {
    portolan_parity::compare_with_nomad()
}
