//! Changes of the packet filter inside a container.

use anyhow::Result;
use portolan_model::{Beyond, CompiledPolicy, Grant, Ports};
use portolan_overlay::{ContainerNetns, NetnsRef};
use portolan_testbed::Lab;

#[test]
fn a_new_caller_changes_only_a_set_unless_the_table_is_lost() -> Result<()> {
    let lab = Lab::unique("ov")?;
    let task = lab.task("t")?;
    let table = ContainerNetns::open(&NetnsRef::Path(task.path()))?.unwrap().policy_table()?;
    let [old, new] = [["10.1.0.1", "fd00::1"], ["10.1.0.2", "fd00::2"]].map(|callers| {
        let grant = Grant {
            ports: Ports::ALL,
            known: callers.map(|it| it.parse().unwrap()).into(),
            beyond: Beyond::Nothing,
        };
        CompiledPolicy { from: Some(vec![grant]), ..CompiledPolicy::default() }
    });
    let set = |policy, present| {
        table.set(policy, b"note", present)?;
        anyhow::Ok(task.run(["nft", "--handle", "list ruleset"])?.stdout)
    };
    let before = set(&old, None)?;
    // Rules that were written again would have other handles.
    assert_eq!(
        set(&new, Some(&old))?,
        before.replace("10.1.0.1", "10.1.0.2").replace("fd00::1", "fd00::2")
    );
    assert!(!set(&old, None)?.contains("10.1.0.2"));
    task.run(["nft", "flush ruleset"])?;
    assert!(set(&new, Some(&old))?.contains("10.1.0.2"));
    Ok(())
}

#[test]
fn the_public_addresses_of_nodes_are_left_out_of_the_internet() -> Result<()> {
    let lab = Lab::unique("ov")?;
    let task = lab.task("t")?;
    let table = ContainerNetns::open(&NetnsRef::Path(task.path()))?.unwrap().policy_table()?;
    let grant = Grant { ports: Ports::ALL, known: [].into(), beyond: Beyond::InternetWithoutNodes };
    let [old, new] = ["203.0.113.8", "203.0.113.9"].map(|node| CompiledPolicy {
        to: Some(vec![grant.clone()]),
        public_nodes: [node, "2001:db8::9"].map(|it| it.parse().unwrap()).into(),
        ..CompiledPolicy::default()
    });
    table.set(&old, b"note", None)?;
    table.set(&new, b"note", Some(&old))?;
    let rules = task.run(["nft", "list ruleset"])?.stdout;
    assert!(rules.contains("!= 203.0.113.9") && rules.contains("!= 2001:db8::9"), "{rules}");
    Ok(())
}
