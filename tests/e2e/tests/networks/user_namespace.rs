//! Nodes that are unprivileged containers, as in Proxmox or Incus.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, rows};
use portolan_testbed::{Protocol, in_user_namespace};

const STACK: &str = "
services:
  web: {ports: ['8080:80', '53:80', '53:80/udp'], networks: [app]}
  job: {networks: [app]}
networks: {app: {}}
";

#[test]
fn the_relay_and_dns_work_and_the_rest_is_named() -> Result<()> {
    in_user_namespace("user_namespace::the_relay_and_dns_work_and_the_rest_is_named", || {
        let mut cluster = Cluster::prepare("userns", Options::nodes(2))?;
        cluster.start_agent_with(0, &["--plane", "auto"])?;
        cluster.start_agent_with(1, &["--plane", "relay"])?;
        cluster.wait_ready()?;
        cluster.apply(0, STACK)?;
        cluster.wait_healthy_everywhere("job", 0)?;
        let _web = cluster.whoami("web", 1, "web")?;
        let job = cluster.task("job", 0, "job")?;
        cluster.wait_served("web", 1)?;

        for node in [cluster.node(0), cluster.node(1)] {
            for to in [node.at(53), node.at_v6(53)] {
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    let answer = cluster.ask(to, protocol);
                    ensure!(answer.with_context(|| format!("{to}/{protocol}"))? == "web");
                }
            }
        }

        let gateway = "$(ip route | grep -om1 'via [^ ]*' | cut -c5-)";
        for (from, server) in [(&job.netns, gateway), (cluster.node(0), "169.254.77.53")] {
            for transport in ["+notcp", "+tcp"] {
                let vip = format!("$(dig +short +time=2 +tries=1 {transport} @{server} web.app)");
                let answer = from.run(["sh", "-ec", &format!("curl -fsm5 http://{vip}/")])?.stdout;
                ensure!(answer.contains("web"), "{answer}");
            }
        }

        for (node, expected) in [(0, &["user_namespace"][..]), (1, &[])] {
            cluster.wait_for(node, "only the expected findings", &["status"], |status| {
                let codes = rows(&status["findings"]).map(|finding| &finding["code"]);
                codes.eq(expected)
            })?;
        }

        // `install.sh` runs this check.
        let config = cluster.file(0, "portolan.toml");
        std::fs::write(&config, "new_cluster = true\nadvertise = \"10.77.0.11\"\n")?;
        let checked = cluster.cli(0, &["check", "--config", &config.to_string_lossy()])?;
        ensure!(checked.contains("(user_namespace)"), "{checked}");
        Ok(())
    })
}
