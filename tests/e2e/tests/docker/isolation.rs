//! Portolan's network `ingress` connects no containers that their engine keeps apart.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    matrix::{Running, connects},
    rows,
};
use portolan_testbed::{Namespace, http_get, wait_until};

/// Checks a Swarm whose agents do not set `ingress_calls`.
pub(crate) fn the_stacks_of_a_swarm_stay_apart(cluster: &mut Cluster) -> Result<()> {
    let create = "service create -d --no-resolve-image --constraint node.hostname==";
    for (name, node, port) in [("shop", "n1", 8111), ("blog", "n2", 8112), ("wiki", "n1", 8113)] {
        cluster.docker(0, &format!("{create}{node} --name {name} -p {port}:80 web:blue"))?;
    }
    ["shop", "blog", "wiki"].iter().try_for_each(|name| cluster.wait_served(name, 1))?;
    let shop = SocketAddr::new(ingress_address(cluster, "shop")?, 80);
    let blog = Running::find(cluster.engine(1)?, "blog")?;
    let wiki = Running::find(cluster.engine(0)?, "wiki")?;

    ensure!(connects(cluster.node(1), shop)?, "a host process does not reach {shop}");
    ensure!(!connects(&blog.netns, shop)? && !connects(&wiki.netns, shop)?);
    // A task that connects to a published port is a client.
    http_get(&blog.netns, &cluster.node(0).at(8111).to_string())?;
    let explained = cluster.try_cli(2, &["explain", "blog", "shop:9000"])?;
    ensure!(
        !explained.status.success() && explained.stdout.contains("it is a Swarm task"),
        "{explained:?}"
    );

    let explained = cluster.try_cli(2, &["explain", "blog", &shop.to_string()])?;
    ensure!(explained.stdout.contains("refused\n  that address is on `ingress`"), "{explained:?}");

    cluster.docker(0, "service update -d --label-add portolan.from=blog shop")?;
    wait_until(PATIENCE, "the rule lets blog in", || {
        Ok(connects(&blog.netns, shop)?.then_some(()))
    })?;
    ensure!(!connects(&wiki.netns, shop)?);
    cluster.cli(2, &["explain", "blog", "shop:80"])?;
    cluster.docker(0, "service rm shop blog wiki").map(drop)
}

/// Checks plain containers, which keep their other calls if `ingress_calls` is not set.
pub(crate) fn internal_networks_and_loopback_ports_stay_closed(
    cluster: &mut Cluster,
) -> Result<()> {
    cluster.docker(0, "network create --internal sealed")?;
    cluster.docker(0, "network create front")?;
    for (name, options) in [
        ("api", "--network front -l portolan.publish=8121:80"),
        ("vault", "--network sealed -l portolan.publish=8122:80"),
        ("admin", "-l portolan.publish=127.0.0.1:8123:80"),
        ("panel", "-l portolan.publish=8124:80/udp -p 127.0.0.1:8125:80"),
        ("site", "-l portolan.publish=8126:80"),
    ] {
        cluster.docker(0, &format!("run -d --name {name} {options} web:blue"))?;
        cluster.wait_healthy_everywhere(name, 1)?;
    }
    let at = |name| anyhow::Ok(SocketAddr::new(ingress_address(cluster, name)?, 80));
    let api = Running::find(cluster.engine(0)?, "api")?;
    let vault = Running::find(cluster.engine(0)?, "vault")?;

    let site = at("site")?;
    wait_until(PATIENCE, "api reaches site", || Ok(connects(&api.netns, site)?.then_some(())))?;
    ensure!(!connects(&vault.netns, site)?);
    // Docker's own published ports are closed to such a container too.
    for (container, is_open) in [(&api, true), (&vault, false)] {
        let IpAddr::V4(own) = container.ip else { anyhow::bail!("no IPv4 address") };
        let at_gateway = SocketAddr::new(Ipv4Addr::from(own.to_bits() & !0xff | 1).into(), 8126);
        wait_until(PATIENCE, format!("{at_gateway} is open: {is_open}"), || {
            Ok((connects(&container.netns, at_gateway)? == is_open).then_some(()))
        })?;
    }
    for name in ["admin", "panel"] {
        ensure!(
            connects(cluster.node(0), at(name)?)? && !connects(&api.netns, at(name)?)?,
            "{name}"
        );
    }

    cluster.docker(0, "run -d --name alone --network none busybox:testbed sleep 3600")?;
    cluster.docker(0, "run -d --name other busybox:testbed sleep 3600")?;
    for (from, to) in [("vault", "site:80"), ("alone", "site:80"), ("api", "other:80")] {
        wait_until(PATIENCE, format!("explain refuses {from} to {to}"), || {
            let explained = cluster.try_cli(1, &["explain", from, to])?.stdout;
            ensure!(explained.contains("80/tcp: refused\n  they share no network"), "{explained}");
            Ok(Some(()))
        })?;
    }
    cluster.cli(1, &["explain", "other", "site:80"])?;

    // A second task in a container's namespace keeps its calls too.
    let sidecar = "--network container:site -l portolan.publish=8127:80 busybox:testbed sleep 3600";
    cluster.docker(0, &format!("run -d --name sidecar {sidecar}"))?;
    cluster.wait_for(1, "the sidecar is open", &["status"], |status| {
        rows(&status["open_on_ingress"]).any(|name| name == "sidecar")
    })?;

    // The test's nodes have no resolver, so a forwarded query fails in another way.
    let is_denied = |from: &Namespace, server: &str| {
        let answer =
            from.run(["dig", "+time=10", "+tries=1", &format!("@{server}"), "www.example.com"])?;
        anyhow::Ok(answer.stdout.contains("status: NXDOMAIN"))
    };
    let networks = cluster.json(0, &["networks"])?;
    let ingress = rows(&networks).find(|row| row["name"] == "ingress").context("no ingress")?;
    let slices =
        rows(&ingress["slices"]).filter_map(|slice| slice[1][0].as_str()?.split('/').next());
    let servers: Vec<&str> = slices.chain(["169.254.77.53"]).collect();
    ensure!(servers.len() == 3, "{servers:?}");
    for server in servers {
        ensure!(is_denied(&vault.netns, server)? && !is_denied(&api.netns, server)?, "{server}");
    }

    cluster.docker(0, "rm -f sidecar alone other api vault admin panel site")?;
    cluster.docker(0, "network rm sealed front").map(drop)
}

fn ingress_address(cluster: &Cluster, service: &str) -> Result<IpAddr> {
    let tasks = cluster.json(0, &["tasks"])?;
    let task = rows(&tasks).find(|task| task["service"] == service).context("no task")?;
    let endpoint = rows(&task["endpoints"]).find(|endpoint| endpoint[0] == "ingress");
    Ok(endpoint.and_then(|endpoint| endpoint[1].as_str()).context("no address")?.parse()?)
}
