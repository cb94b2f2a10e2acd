//! The headings of the manual under which the model's exceptions stand.

/// A page in `docs`, and the anchor of one of its headings.
pub(crate) type Heading = &'static str;

macro_rules! headings {
    ($($name:ident = $anchor:literal,)+) => {
        $(pub(crate) const $name: Heading = $anchor;)+
        #[cfg(test)]
        pub(crate) const ALL: &[Heading] = &[$($name),+];
    };
}

headings! {
    AS_WITH_DOCKER = "firewall.md#close-a-port",
    BANS = "clients.md#ban-a-client",
    CANARY = "deployments.md#try-a-new-version",
    CHANGED_TABLES = "firewall.md#if-another-program-changes-portolans-tables",
    CLOSE_A_PORT = "firewall.md#open-connections",
    DOCKER_NAMES = "between-services.md#virtual-addresses",
    DOCKER_SERVES = "from-swarm-mesh.md#who-serves-a-port",
    FLOATING_FLOWS = "addresses.md#open-connections",
    HOLD_LIMITS = "deployments.md#what-a-hold-does-not-cover",
    HOST_MODE_AT_ADDRESS = "addresses.md#ports-in-host-mode",
    IPV6 = "planes.md#ipv6-clients",
    LIMITS = "clients.md#limit-each-client",
    MOVE_NETWORK = "networks.md#move-a-network-to-another-subnet",
    OPTIONS = "stack-file.md#servicesx-portolan",
    PORTS = "stack-file.md#servicesports",
    RELAYED = "planes.md#what-goes-through-the-relay",
    RELAY_FIREWALL = "firewall.md#ports-that-only-the-relay-serves",
    REQUIRED = "restrictions.md#require-the-clients-address",
    RESTRICTION_LIMITS = "restrictions.md#limits",
    RULES = "rules.md#how-they-are-enforced",
    STOP_AGENT = "operate.md#stop-an-agent",
    TAKE_TASKS_OUT = "services.md#take-tasks-out",
    WATCHED_TASKS = "troubleshooting.md#what-the-agent-watches",
}
