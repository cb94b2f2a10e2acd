//! Docker Swarm's own routing mesh. It replaces the destination of IPv4 packets to the ports that the Swarm publishes, so
//! these never reach the relay. The fast path gets packets before Docker does, and Docker still serves those that the fast
//! path lets pass.
//!
//! The Swarm and the engine tell which ports are theirs. The node's rules only tell whether Docker translates one at the moment.

use std::net::{IpAddr, SocketAddr};

use portolan_model::Protocol;
use serde_json::Value;

use crate::{
    Clients, Family, Rules,
    docker::{resembles_dockers_chain, resembles_dockers_table},
};

/// A rule that replaces the destination of the packets to one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Translation {
    /// The published port.
    pub port: (Protocol, u16),
    /// The new destination.
    to: SocketAddr,
    /// True in the chain that Docker before 29.8 has for nothing but its mesh.
    is_in_mesh_chain: bool,
    /// True for a rule of iptables. With its `nftables` back end, Docker balances without IPVS.
    is_of_iptables: bool,
}

impl Translation {
    /// Returns true if the rule leads to Swarm's mesh, which has an address in `gateway` and expects the published port.
    pub fn leads_to_mesh(&self, gateway: &Clients) -> bool {
        self.is_in_mesh_chain || self.target_in(gateway).is_some()
    }

    /// Returns the new address if it is in `gateway`, and the rule keeps the port.
    pub fn target_in(&self, gateway: &Clients) -> Option<IpAddr> {
        (self.to.port() == self.port.1 && gateway.contains(self.to.ip())).then(|| self.to.ip())
    }

    /// Returns true if a rule that leads to the mesh is a dead end without IPVS. Docker before 29.8 writes no rule then.
    pub const fn needs_ipvs(&self) -> bool {
        self.is_of_iptables && !self.is_in_mesh_chain
    }

    /// Returns the IP version of the packets that the rule translates.
    pub fn family(&self) -> Family {
        Family::of(self.to.ip())
    }

    /// Returns the new destination.
    pub const fn target(&self) -> SocketAddr {
        self.to
    }

    /// Returns the translations in the output of `iptables-save`.
    pub fn in_iptables(rules: &str) -> impl Iterator<Item = Self> {
        iptables_dnat(rules).filter_map(Self::of_iptables)
    }

    /// Returns the translations in the output of `nft -j list ruleset`.
    pub fn in_nft(rules: &str) -> Vec<Self> {
        nft_dnat(rules).filter_map(|rule| Self::of_nft(&rule)).collect()
    }

    fn of_iptables(rule: &str) -> Option<Self> {
        let value = |option| option_value(rule, option);
        let port = (protocol(value("-p")?)?, value("--dport")?.parse().ok()?);
        let to = value("--to-destination")?.parse().ok()?;
        let is_in_mesh_chain = value("-A")? == "DOCKER-INGRESS";
        Some(Self { port, to, is_in_mesh_chain, is_of_iptables: true })
    }

    fn of_nft(rule: &Value) -> Option<Self> {
        let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
        let port = statements(rule).find_map(|statement| {
            let field = statement.pointer("/match/left/payload")?;
            let protocol = protocol(field.get("protocol")?.as_str()?);
            let port = number(statement.pointer("/match/right")?);
            protocol.zip(port).filter(|_| field.get("field").is_some_and(|name| name == "dport"))
        })?;
        let to = statements(rule).find_map(|statement| statement.get("dnat"))?;
        let to = SocketAddr::new(to.get("addr")?.as_str()?.parse().ok()?, number(to.get("port")?)?);
        Some(Self { port, to, is_in_mesh_chain: false, is_of_iptables: false })
    }
}

/// The rules that are Docker's by the names of their chains or tables, and how much of them Portolan understands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerRules {
    /// The translations that could be read.
    pub translations: Vec<Translation>,
    /// True if a translation of TCP or UDP could not be read.
    pub has_unread_translations: bool,
    /// A chain or table in which Docker seems to filter forwarded packets, if none of those that Portolan knows does.
    pub unknown_filter: Option<String>,
}

impl DockerRules {
    /// Finds them in the outputs of `iptables-save`, from which `rules` were parsed.
    pub fn in_iptables<'a>(rules: &Rules, outputs: impl Iterator<Item = &'a str>) -> Self {
        let own = outputs.flat_map(iptables_dnat).filter(|rule| {
            let is_sctp = matches!(option_value(rule, "-p"), Some("sctp" | "132"));
            !is_sctp && option_value(rule, "-A").is_some_and(resembles_dockers_chain)
        });
        Self::new(own.map(Translation::of_iptables), rules.unknown_docker_chain())
    }

    /// Finds them in the output of `nft -j list ruleset`, from which `rules` were parsed.
    pub fn in_nft(rules: &Rules, output: &str) -> Self {
        let own = nft_dnat(output).filter(|rule| {
            let mut protocols =
                statements(rule).filter_map(|test| test.pointer("/match/left/payload/protocol"));
            let is_sctp = protocols.any(|protocol| protocol == "sctp");
            !is_sctp
                && rule.get("table").and_then(Value::as_str).is_some_and(resembles_dockers_table)
        });
        Self::new(own.map(|rule| Translation::of_nft(&rule)), rules.unknown_docker_table())
    }

    fn new(
        parsed: impl Iterator<Item = Option<Translation>>,
        unknown_filter: Option<&str>,
    ) -> Self {
        let parsed: Vec<Option<Translation>> = parsed.collect();
        Self {
            has_unread_translations: parsed.contains(&None),
            translations: parsed.into_iter().flatten().collect(),
            unknown_filter: unknown_filter.map(str::to_owned),
        }
    }
}

fn iptables_dnat(rules: &str) -> impl Iterator<Item = &str> {
    rules.lines().filter(|rule| rule.contains(" -j DNAT "))
}

fn option_value<'a>(rule: &'a str, option: &str) -> Option<&'a str> {
    rule.split(' ').skip_while(|word| *word != option).nth(1)
}

fn nft_dnat(rules: &str) -> impl Iterator<Item = Value> {
    // The output may have millions of banned addresses.
    let rules = rules.split("{\"rule\": ").skip(1).filter(|rule| rule.contains("\"dnat\": "));
    rules.filter_map(|text| serde_json::Deserializer::from_str(text).into_iter().next()?.ok())
}

fn statements(rule: &Value) -> impl Iterator<Item = &Value> {
    rule.get("expr").and_then(Value::as_array).into_iter().flatten()
}

fn protocol(name: &str) -> Option<Protocol> {
    // Without `/etc/protocols`, iptables prints numbers.
    match name {
        "tcp" | "6" => Some(Protocol::Tcp),
        "udp" | "17" => Some(Protocol::Udp),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_mesh(all: impl IntoIterator<Item = Translation>) -> Vec<(Protocol, u16)> {
        let gateway = "172.18.0.0/16".parse().unwrap();
        all.into_iter().filter(|one| one.leads_to_mesh(&gateway)).map(|one| one.port).collect()
    }

    #[test]
    fn the_ports_of_dockers_mesh_are_those_that_it_translates() {
        let rules = "*nat\n:DOCKER-INGRESS - [0:0]\n\
                     -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS\n\
                     -A DOCKER-INGRESS -p tcp -m tcp --dport 8080 -j DNAT --to-destination 172.18.0.2:8080\n\
                     -A DOCKER-INGRESS -p udp -m udp --dport 53 -j DNAT --to-destination 172.18.0.2:53\n\
                     -A DOCKER-INGRESS -p sctp -m sctp --dport 9 -j DNAT --to-destination 172.18.0.2:9\n\
                     -A DOCKER-INGRESS -j RETURN\n\
                     -A DOCKER ! -i docker_gwbridge -p tcp -m tcp --dport 443 -j DNAT --to-destination 172.18.0.2:443\n\
                     -A DOCKER -p tcp -m tcp --dport 81 -j DNAT --to-destination 172.17.0.2:81\n\
                     -A DOCKER -p tcp -m tcp --dport 82 -j DNAT --to-destination 172.18.0.3:80\nCOMMIT\n\
                     *filter\n-A DOCKER-INGRESS -p tcp -m tcp --dport 8082 -j ACCEPT\nCOMMIT\n";
        let expected = [(Protocol::Tcp, 8080), (Protocol::Udp, 53), (Protocol::Tcp, 443)];
        assert_eq!(of_mesh(Translation::in_iptables(rules)), expected);
    }

    #[test]
    fn docker_may_use_nftables() {
        let rule = |port, to| {
            format!(
                r#"{{"rule": {{"table": "docker-bridges", "expr": [
                {{"match": {{"op": "!=", "left": {{"meta": {{"key": "iifname"}}}}, "right": "docker_gwbridge"}}}},
                {{"match": {{"op": "==", "left": {{"payload": {{"protocol": "udp", "field": "dport"}}}}, "right": {port}}}}},
                {{"counter": {{"packets": 0, "bytes": 0}}}}, {{"dnat": {{"addr": "{to}", "port": {port}}}}}]}}}}"#
            )
        };
        let rules =
            format!(r#"{{"nftables": [{}, {}]}}"#, rule(53, "172.18.0.2"), rule(54, "172.17.0.2"));
        assert_eq!(of_mesh(Translation::in_nft(&rules)), [(Protocol::Udp, 53)]);
    }
}
