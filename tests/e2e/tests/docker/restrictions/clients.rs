//! The cells about outside clients.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_e2e::{PATIENCE, rows, stream::is_silent};
use portolan_testbed::{Node, Protocol, wait_until};
use serde_json::Value;

use super::{
    cells::{Restriction, Way},
    scene::{Scene, Service, faults, is_served},
};

/// One way to a service, with an IP version and a protocol.
struct Route<'a> {
    service: &'a Service,
    to: SocketAddr,
    protocol: Protocol,
}

/// Returns what is wrong.
pub(super) fn judge(scene: &Scene) -> Result<Vec<String>> {
    let routes = routes(scene)?;
    // An attempt that comes too early would use up a limit, or be counted by the other plane.
    for Service { cell, port, .. } in scene.services.iter().filter(|it| !it.cell.is_of_calls()) {
        let plane = match cell.way {
            Way::FastPath | Way::Gate => "ebpf",
            Way::Relay => "relay",
            Way::DockerPort | Way::TaskAddress => continue,
        };
        wait_until(PATIENCE, format!("{cell:?} has its plane"), || {
            let status = scene.cluster.json(0, &["status"])?;
            let row = rows(&status["ports"]).find(|row| row["frontend"] == format!("*:{port}/tcp"));
            let is_served =
                |row: &Value| row["active"] == 1 && row["plane"] == plane && row["ipv6"] == plane;
            ensure!(row.is_some_and(is_served), "{row:?}");
            Ok(Some(()))
        })?;
    }
    let mut found = faults(&routes, PATIENCE, |route| route.serves(&scene.friend, true));
    // The friend is served, so the restrictions have arrived. A forbidden client gets no second try.
    let forbidden = |route: &Route<'_>| match route.service.cell.restriction {
        Restriction::Ban => &scene.banned,
        Restriction::BlockList => &scene.listed,
        // Its one attempt of the hour is used up.
        Restriction::Limit => &scene.friend,
        _ => &scene.stranger,
    };
    found.extend(faults(&routes, Duration::ZERO, |route| {
        let is_enforced = route.service.cell.is_enforced(route.to.is_ipv6())?;
        route.serves(forbidden(route), !is_enforced)
    }));
    found.extend(faults(&routes, PATIENCE, |route| route.is_hidden_from(&scene.stranger)));

    let status = scene.cluster.json(0, &["status"])?;
    for client in [&scene.friend, &scene.stranger, &scene.banned, &scene.listed] {
        for ip in [IpAddr::from(client.ipv4()), client.ipv6().into()] {
            let explained = &scene.cluster.json(0, &["explain", &ip.to_string()])?["client"];
            for route in routes.iter().filter(|route| route.to.is_ipv4() == ip.is_ipv4()) {
                let is_friend = client.ipv4() == scene.friend.ipv4();
                if is_friend || client.ipv4() == forbidden(route).ipv4() {
                    let agrees = route.is_reported(explained, &status, is_friend);
                    found.extend(agrees.err().map(|error| format!("{ip}: {error}")));
                }
            }
        }
    }
    Ok(found)
}

fn routes(scene: &Scene) -> Result<Vec<Route<'_>>> {
    let node = scene.cluster.node(0);
    let mut routes = Vec::new();
    for service in scene.services.iter().filter(|service| !service.cell.is_of_calls()) {
        let targets = if service.cell.way == Way::TaskAddress {
            let format = "{{.NetworkSettings.Networks.open.IPAddress}}";
            let ip = scene.cluster.docker(0, &format!("inspect -f {format} {}", service.name))?;
            vec![SocketAddr::new(ip.parse()?, 80)]
        } else {
            vec![node.at(service.port), node.at_v6(service.port)]
        };
        for to in targets {
            routes.extend([Protocol::Tcp, Protocol::Udp].map(|protocol| Route {
                service,
                to,
                protocol,
            }));
        }
    }
    Ok(routes)
}

impl Route<'_> {
    fn name(&self) -> String {
        format!("{:?} at {}/{}", self.service.cell, self.to, self.protocol)
    }

    fn serves(&self, client: &Node, expected: bool) -> Result<()> {
        let got = is_served(&client.path(), self.to, self.protocol, expected)?;
        ensure!(got == expected, "{}: {} is served: {got}", self.name(), client.label());
        Ok(())
    }

    /// Checks that a scanner does not list a port with an allow list as open.
    fn is_hidden_from(&self, scanner: &Node) -> Result<()> {
        let restriction = self.service.cell.restriction;
        if self.protocol == Protocol::Tcp
            && matches!(restriction, Restriction::Allow | Restriction::NamedList)
        {
            ensure!(is_silent(scanner, self.to)?, "{}: the port answers", self.name());
        }
        Ok(())
    }

    /// Checks what `explain` says about a client, and that `status` warns of what is not enforced.
    fn is_reported(&self, explained: &Value, status: &Value, is_friend: bool) -> Result<()> {
        let Service { cell, port, .. } = self.service;
        let port = format!(":{port}/{}", self.protocol);
        let is_enforced = cell.is_enforced(self.to.is_ipv6())?;
        let is_limit = cell.restriction == Restriction::Limit;
        let has = |key: &str| explained[key].to_string().contains(&port);

        let said = ["closed", "limited", "not_enforced"].map(has);
        let expected = [!is_friend && is_enforced, is_limit && is_enforced, !is_enforced];
        ensure!(
            said == expected,
            "{}: `explain` has {said:?} for closed, limited, not enforced",
            self.name()
        );
        // This shows that the cell has the way that it is named after.
        ensure!(
            !is_friend || has("by_gate") == (cell.way == Way::Gate),
            "{}: the gate",
            self.name()
        );

        let mut warnings = rows(&status["findings"]).filter(|finding| {
            finding["code"] == "limits_not_enforced"
                || finding["code"] == "restriction_not_enforced"
        });
        let is_warned = warnings.any(|finding| finding.to_string().contains(&port));
        ensure!(is_warned != is_enforced, "{}: `status` warns: {is_warned}", self.name());
        Ok(())
    }
}
