//! Reading the tables of IPVS.

use std::{collections::BTreeSet, fs, net::Ipv4Addr};

use anyhow::{Result, ensure};
use portolan_overlay::Balancer;
use portolan_testbed::{Lab, require};

use crate::swarm::load_ipvs;

/// Enough for the services of two namespaces to mix in the 256 buckets of the kernel's hash table.
const SERVICES: u8 = 200;

#[test]
#[ignore = "needs IPVS: `make test-kernels KERNELS=6.12` runs it"]
fn each_balancer_lists_all_its_tasks_that_have_a_weight() -> Result<()> {
    require(&["ipvsadm"])?;
    load_ipvs()?;
    let lab = Lab::unique("ipvs")?;
    let balancers = [(1, lab.task("a")?), (2, lab.task("b")?)];
    for (network, netns) in &balancers {
        let rules = (1..=SERVICES).map(|mark| {
            let task = format!("-a -f {mark} -m -r 10.{network}.{mark}");
            format!("-A -f {mark} -s rr\n{task}.1 -w 1\n{task}.2 -w 0\n{task}.3 -w 1\n")
        });
        let file = netns.dir().join("rules");
        fs::write(&file, rules.collect::<String>())?;
        netns.run(["sh", "-c", &format!("ipvsadm --restore <{}", file.display())])?;
    }
    for (network, netns) in &balancers {
        let mut tables =
            Balancer::Ipvs.tables(vec![((), &netns.path()), ((), &netns.dir().join("gone"))]);
        ensure!(tables.len() == 1, "{tables:?}");
        let mut found = tables.remove(0).1?;
        found.sort();
        let tasks = |mark| BTreeSet::from([1, 3].map(|it| Ipv4Addr::new(10, *network, mark, it)));
        let expected: Vec<_> = (1..=SERVICES).map(tasks).collect();
        ensure!(found == expected, "{} of {SERVICES} services: {found:?}", found.len());
    }
    Ok(())
}
