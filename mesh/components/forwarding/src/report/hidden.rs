//! The ports whose tasks do not see their clients' addresses.

use portolan_plane::{FrontendAddress, FrontendStatus, PlaneKind, Server};

use super::Report;

impl Report<'_> {
    /// Returns why the tasks of a published port do not see the addresses of some clients, with the remedy.
    pub(crate) fn hidden(&self, status: &FrontendStatus) -> Option<String> {
        self.why_proxied(status, true).filter(|_| !status.spec.policy.requires_client_address)
    }

    /// Returns why the fast path leaves some clients of a published port to a proxy that would hide their addresses. Causes
    /// that concern only IPv6 clients count `with_ipv6`.
    pub fn why_proxied(&self, status: &FrontendStatus, with_ipv6: bool) -> Option<String> {
        let spec = &status.spec;
        let has_tasks = spec.active_backends().next().is_some();
        let is_vip = matches!(spec.frontend.address, FrontendAddress::Vip(..));
        // The PROXY protocol passes the address on.
        if is_vip || !has_tasks || spec.policy.proxy_protocol.is_some() {
            return None;
        }
        if !self.status.planes.as_ref()?.fast.serves {
            return Some("the fast path is not serving on this node".to_owned());
        }
        if status.left_to_relay.is_some() {
            return status.left_to_relay.clone();
        }
        let tasks = (!status.beyond_reach.is_empty())
            .then(|| format!("the fast path cannot reach {}", status.beyond_reach.join(", ")));
        let links = self.links_without_gate(status, with_ipv6);
        // Without forwarding no rule's clients can take the gate.
        let rules = status.rules_without_gate(with_ipv6).filter(|_| links.is_none()).map(|rules| {
            let server = if status.behind == Server::Plane(PlaneKind::Relay) {
                "the relay"
            } else {
                "Docker"
            };
            let chain = self.cx.firewall_backend().user_chain();
            format!(
                "only {server} can serve clients that may match {rules}; \
                 put the rule in {chain}, without a container's address or bridge"
            )
        });
        let reasons: Vec<String> = [tasks, links, rules].into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Names the links whose clients need the gate and do not get there, with the settings that change this.
    fn links_without_gate(&self, status: &FrontendStatus, with_ipv6: bool) -> Option<String> {
        let node = self.status.overlay.node_network.as_ref()?;
        let cards = node.uplinks.iter().filter(|_| status.needs_gate());
        let links = cards.chain(&node.without_ethernet);
        let links = links.filter_map(|name| Some((name, node.cards.get(name)?)));
        // In the name of a setting, `/` stands for a dot in the name of a link.
        let ipv4 = links.clone().filter(|(_, interface)| !interface.forwards_ipv4);
        let ipv4 =
            ipv4.map(|(name, _)| format!("net.ipv4.conf.{}.forwarding=1", name.replace('.', "/")));
        let lacks_ipv6 = with_ipv6
            && status.spec.has_ipv6_backends()
            && links.clone().any(|(_, interface)| !interface.forwards_ipv6);
        let ipv6 = lacks_ipv6.then(|| "net.ipv6.conf.all.forwarding=1".to_owned());
        let settings: Vec<String> = ipv4.chain(ipv6).collect();
        (!settings.is_empty()).then(|| {
            format!(
                "the kernel does not forward packets to the gate; sysctl {}",
                settings.join(" ")
            )
        })
    }
}
