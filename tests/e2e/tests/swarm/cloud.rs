//! A Swarm in a cloud: its agents run a program of their nodes, and its address follows a proxy in host mode.

use std::fs;

use anyhow::{Result, ensure};
use portolan_e2e::{
    PATIENCE,
    installation::{self, sh, try_sh},
};
use portolan_testbed::wait_until;

#[test]
fn an_installed_swarm_runs_an_address_command_where_the_proxy_is() -> Result<()> {
    let cluster = installation::installed_swarm("pl-cloud")?;
    let (manager, ip) = (cluster.engine(0)?, "203.0.113.9".parse()?);
    let (command, log) = (cluster.file(0, "assign"), cluster.file(0, "assigned"));
    fs::write(&command, format!("#!/bin/sh\necho \"$@\" | cat >{}\n", log.display()))?;
    let install = "$PORTOLAN swarm install --address-command";
    ensure!(try_sh(manager, &format!("{install} assign"))?.stderr.contains("not an absolute path"));
    sh(manager, &format!("chmod +x {0}; {install} {0}", command.display()))?;
    let published = "--publish mode=host,published=8080,target=80 --constraint node.hostname==n2";
    cluster.docker(
        0,
        &format!("service create -d --no-resolve-image --name proxy {published} web:blue"),
    )?;
    sh(manager, &format!("$PORTOLAN address add {ip} --mode command"))?;
    for node in ["n2", "n3"] {
        let constraints =
            format!("--constraint-rm node.hostname==n2 --constraint-add node.hostname=={node}");
        if node != "n2" {
            cluster
                .docker(0, &format!("service update -d --no-resolve-image {constraints} proxy"))?;
        }
        wait_until(PATIENCE, format!("the cloud leads the address to {node}"), || {
            let assigned = fs::read_to_string(&log)?;
            ensure!(assigned == format!("{ip} {node}\n"), "{assigned}");
            Ok(Some(()))
        })?;
    }
    ensure!(cluster.wait_holder(ip)? == 2);
    Ok(())
}
