//! The manual's five-minute trial, including what it shows of Swarm's own mesh.

use anyhow::Result;
use portolan_e2e::{Cluster, Machines, Options, installation, trial};

use crate::swarm::load_ipvs;

#[test]
#[ignore = "needs IPVS: `make test-kernels KERNELS=trial` runs it on a kernel with it"]
fn the_trial_prints_what_its_page_shows() -> Result<()> {
    load_ipvs()?;
    let cluster = Cluster::prepare("trial", Options::nodes(2).on(Machines::Swarm))?;
    cluster.load_images()?;
    let tar = installation::pack(cluster.engine(0)?)?;
    for node in 0..cluster.len() {
        installation::prepare(cluster.engine(node)?)?;
        // Copying the image with ssh would take an emulated machine many minutes.
        installation::load(cluster.engine(node)?, &tar)?;
    }

    trial::follow(&cluster, true)?;
    println!("\nplane: ebpf in the trial");
    Ok(())
}
