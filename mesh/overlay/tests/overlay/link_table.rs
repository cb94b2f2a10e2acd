//! The shared table of links, beside other programs that change them.

use std::time::Duration;

use anyhow::{Result, ensure};
use portolan_overlay::LinkTable;
use portolan_testbed::{Lab, wait_until};

/// The kernel reports a carrier up to a second late. This is far below the age at which the table lists all links
/// anyway.
const PATIENCE: Duration = Duration::from_secs(10);

/// Changes of all that the table knows about a link.
const CHANGES: [&str; 8] = [
    "link set a0 mtu 1300",
    "link set a0 alias first",
    "link set a0 group 7",
    "link set a0 address 02:00:00:00:00:07",
    "link set a0 master br0",
    "link set a0 type bridge_slave isolated on",
    "link set a0 nomaster",
    "link del a0",
];

#[test]
fn the_table_follows_each_change_even_if_its_notification_is_lost() -> Result<()> {
    let lab = Lab::unique("links")?;
    let node = lab.node("n1")?;
    let table = node.enter(|| Ok(LinkTable::open()?))?;
    let ip = |lines: &str| -> Result<()> {
        let file = node.dir().join("commands");
        std::fs::write(&file, format!("{lines}\n"))?;
        node.run(["ip".as_ref(), "-batch".as_ref(), file.as_os_str()]).map(drop)
    };
    ip("link add br0 up type bridge\nlink add noise up type bridge")?;
    // More notifications than a socket holds, all about one link.
    let flood = "link set noise mtu 1400\nlink set noise mtu 1500\n".repeat(400);

    for (state, noise) in [("up", ""), ("down", ""), ("up", &flood)] {
        ip(&format!(
            "link add a0 type veth peer name a1\nlink set a0 {state}\nlink set a1 {state}"
        ))?;
        ensure!(table.subnets()?.contains_key("a0"));

        for change in CHANGES {
            ip(&format!("{noise}{change}"))?;
            let what = format!("the table follows `{change}` on a link that is {state}");
            wait_until(PATIENCE, &what, || Ok(table.outdated()?.is_empty().then_some(())))?;
        }
        ensure!(!table.subnets()?.contains_key("a0"));
    }
    Ok(())
}
