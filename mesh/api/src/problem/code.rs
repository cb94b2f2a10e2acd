//! The table of all problem codes. `docs/problems.md` lists the same ones, and a test compares the two.

use portolan_model::{Deployment, Remedy};

use super::Severity;

/// The parts that are equal if two nodes report the same problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DedupKey {
    /// The subject, which has at most one such problem. Each node may describe it in other words.
    Subject,
    /// The subject and the observation, which must not contain figures that change.
    Text,
}

/// A remedy in the table: a [`Remedy`], or a text that fits every deployment.
trait Wording {
    fn text_for(self, deployment: Deployment) -> &'static str;
}

impl Wording for &'static str {
    fn text_for(self, _: Deployment) -> &'static str {
        self
    }
}

impl Wording for Remedy {
    fn text_for(self, deployment: Deployment) -> &'static str {
        self.text_for(deployment)
    }
}

macro_rules! codes {
    ($($code:ident = $name:literal, $severity:ident, $dedup_key:ident, $remedy:expr;)*) => {
        /// The kind of a problem. Scripts and alerts rely on the names, so these never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = concat!("`", $name, "`")] $code,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$code),*];

            const fn row(self) -> (&'static str, Severity, DedupKey) {
                match self {
                    $(Self::$code => ($name, Severity::$severity, DedupKey::$dedup_key),)*
                }
            }

            /// Returns the remedy of a problem that has no better one.
            pub fn remedy(self, deployment: Deployment) -> &'static str {
                match self {
                    $(Self::$code => Wording::text_for($remedy, deployment),)*
                }
            }
        }
    };
}

impl Code {
    /// Returns the code with this name, or `None` if this version has none.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Returns the name in JSON and in metrics.
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the severity of all problems with this code.
    pub const fn severity(self) -> Severity {
        self.row().1
    }

    /// Returns the place in a list. Greater harm to clients comes first, and a cause before its consequences.
    pub(super) const fn rank(self) -> u8 {
        match self {
            // A port is dead, and the problem names the cause.
            Self::ServiceTasksFail
            | Self::PortClosed
            | Self::DnsServerIgnoresClients
            | Self::ListenAddressWrong
            | Self::PortNotServed
            | Self::ClientAddressUnavailable
            | Self::AddressFailed
            | Self::TargetPortWrong => 0,
            // A node is broken or cut off, which may take tasks with it.
            Self::NodeRemoved
            | Self::NodeRefused
            | Self::NodeIsolated
            | Self::MemberDown
            | Self::SwarmNodeWithoutAgent
            | Self::OverlayFailed
            | Self::RelayFailed
            | Self::EncryptionExcludesNode
            | Self::OverlayPacketsLost
            | Self::TaskFailed => 1,
            Self::ServiceOutOfRotation
            | Self::ServiceOnLastResort
            | Self::ServiceTasksUnreported => 2,
            // Some clients fail, or get in although they should not.
            Self::NodeSilent
            | Self::SwarmManagersWithoutAgent
            | Self::OverlayChecksumsWrong
            | Self::OverlayLargePacketsLost
            | Self::DockerPairCutOff
            | Self::DockerNamesUnserved
            | Self::DnsFailed
            | Self::FirewallRuleRefusesClients
            | Self::NetfilterFailed
            | Self::BansNotEnforced
            | Self::AllowListMissing
            | Self::AllowListOutdated
            | Self::RulesNotEnforced
            | Self::RestrictionNotEnforced => 3,
            // These are the symptoms of the above.
            Self::ClientsFail | Self::PortTestFails => 4,
            _ => u8::MAX,
        }
    }

    pub(super) const fn dedup_key(self) -> DedupKey {
        self.row().2
    }
}

codes! {
    // The node itself.
    StateRestored = "state_restored", Error, Text, "check `portolan tasks`; this notice clears when the agent restarts";
    StateNotSaved = "state_not_saved", Error, Text, "make sure the state directory is writable and has free space";
    StateLost = "state_lost", Error, Text, "`portolan tasks` lists the tasks without a service";
    TooManyRecords = "too_many_records", Error, Text, "declare fewer services and tasks on this node";
    RecordsNotPublished = "records_not_published", Error, Text, "see the agent's log for details";
    StackNotApplied = "stack_not_applied", Error, Text, "change the stack file, or remove whatever conflicts with it";
    ReloadRefused = "reload_refused", Error, Text, "test the configuration with `portolan check`, then reload again";

    // Identities.
    NodeRemoved = "node_removed", Error, Subject, "`portolan identity` on a member lists the admitted nodes";
    AdmissionInvalid = "admission_invalid", Error, Subject, "`portolan identity` on a member lists the admitted nodes";
    NodeRefused = "node_refused", Error, Subject, Remedy::CompareIdentitiesAndKeys;
    SharedKeyRefused = "shared_key_refused", Error, Subject, "`portolan identity` on that node lists the admitted nodes";
    IdentityMoveUnfinished = "identity_move_unfinished", Error, Subject, "`portolan identity` shows who is missing";
    RemovalIncomplete = "removal_incomplete", Error, Subject, "`portolan identity` lists the admitted nodes";
    RostersDiffer = "rosters_differ", Error, Subject, "compare `portolan identity` on these nodes";
    HiddenSigner = "hidden_signer", Error, Subject, "`portolan identity` lists the key";
    SecondCluster = "second_cluster", Error, Subject, "`portolan identity` on that node shows its cluster";
    RosterNearLimit = "roster_near_limit", Warning, Text, "plan a new cluster, because a cluster cannot admit nodes beyond the limit";
    NeedsManager = "needs_manager", Error, Text, "do this on a manager";
    WorkerDistrusted = "worker_distrusted", Error, Subject, "if the node may be compromised, remove it with `docker node rm --force` or `portolan node remove`; otherwise run `portolan identity restrict on` on a manager again";
    WeightUnconfirmed = "weight_unconfirmed", Warning, Subject, "give its service the container labels `portolan.image_labels=true` and `portolan.weight=N`, with the image's weight; if the image has no weight, treat that node as compromised (docs/security.md)";
    TasksUnchecked = "tasks_unchecked", Warning, Subject, "check that `docker node ls` works on the managers, and that their agents are running";
    RestrictionIgnored = "restriction_ignored", Error, Subject, "upgrade its agent";
    RestrictionDiffers = "restriction_differs", Error, Subject, "start the agent on a signer; if this node is a signer, run `portolan identity restrict on` or `off`";
    DeclarationLost = "declaration_lost", Warning, Subject, "reapply its latest stack file on a signer";
    SignerRecovering = "signer_recovering", Error, Subject, "start the workers' agents, or remove the nodes that are gone";
    IdentityNotSaved = "identity_not_saved", Error, Text, "make sure the state directory is writable and has free space";
    SwarmAdmissionFailed = "swarm_admission_failed", Error, Text, Remedy::CheckManager;
    SwarmRosterFailed = "swarm_roster_failed", Error, Text, "check that `docker node ls` works on this manager";

    // Docker and its Swarm.
    DockerUnreachable = "docker_unreachable", Error, Text, "check that `docker info` works on this node";
    DockerTroubled = "docker_troubled", Error, Text, "read the Docker engine's log, and restart the engine if it keeps hanging";
    DockerObjectInvalid = "docker_object_invalid", Error, Text, "`docker inspect` shows the object";
    DockerServiceInvalid = "docker_service_invalid", Error, Text, "change the service's labels or ports (docs/options.md)";
    EngineNotUnderstood = "engine_not_understood", Error, Text, "upgrade Portolan, or go back to the last Docker version that worked, and report this with the output of `docker info` (docs/troubleshooting.md)";
    DockerNamesUnserved = "docker_names_unserved", Error, Text, "fix the reported cause, or load the ip_vs kernel module if Docker uses iptables (docs/edge-cases.md)";
    DockerVipsLeftToIpvs = "docker_vips_left_to_ipvs", Warning, Text, "fix the reported cause, or set docker_vips to auto";
    SwarmPortTaken = "swarm_port_taken", Error, Text, "give the agent another port";
    SwarmNodeWithoutAgent = "swarm_node_without_agent", Error, Subject, "run `portolan netcheck` on a manager for details";
    SwarmManagersWithoutAgent = "swarm_managers_without_agent", Error, Subject, "start an agent on a manager";

    // The kernel and the planes.
    OverlayFailed = "overlay_failed", Error, Text, "the agent will retry; `portolan verify` shows what is missing from the kernel";
    NetfilterFailed = "netfilter_failed", Error, Text, "check that `nft list ruleset` works on this node (docs/host.md)";
    RelayFailed = "relay_failed", Error, Text, "see the agent's log for details";
    FastPathFailed = "fast_path_failed", Error, Text, "run `portolan verify` for details; docs/limits.md lists what the fast path needs";
    UserNamespace = "user_namespace", Warning, Subject, "use a virtual machine if you need these, or set `plane` to `relay` to clear this warning (docs/host.md)";
    PortFlooded = "port_flooded", Warning, Text, "`portolan top` shows the busiest clients; ban or limit them, or spread them over more nodes (docs/clients.md)";
    FlowTableFull = "flow_table_full", Warning, Text, "shorten `idle_timeout` or `udp_idle_timeout`, or raise `fast_path_flows` (docs/portolan.toml)";
    LimitReached = "limit_reached", Warning, Text, "docs/limits.md lists the limits";
    PortNotServed = "port_not_served", Error, Text, "`portolan explain PORT` shows the port on all nodes";
    PortNotOnFastPath = "port_not_on_fast_path", Error, Text, "`portolan explain PORT` shows what serves it on each node";
    FirewallRuleRefusesClients = "firewall_rule_refuses_clients", Error, Text, "move the rule to a chain on the prerouting hook, which sees all clients (docs/host.md)";
    DeliveryRefused = "delivery_refused", Warning, Text, "fix the cause and replace the task, or set `delivery` to `overlay` if its server listens on all addresses (docs/networks.md)";
    Ipv6Unavailable = "ipv6_unavailable", Error, Text, "enable IPv6 in this node's kernel, or remove `ipv6` from the service";
    DnsFailed = "dns_failed", Error, Text, "the agent will retry; see its log for details";
    TaskFailed = "task_failed", Error, Text, "`portolan tasks` on this node shows the task";

    // What clients get.
    ClientsFail = "clients_fail", Error, Subject, "`portolan verify --ports` finds the step that fails, and `portolan trace CLIENT` follows one client";
    AnswersLost = "answers_lost", Warning, Subject, "check this node's route to the clients with `ip route get CLIENT`; forged SYNs look the same";
    PortTestFails = "port_test_fails", Error, Text, "`portolan verify --ports` tries all nodes and tasks, and docs/troubleshooting.md explains the steps";
    PortPartlyReachable = "port_partly_reachable", Warning, Text, "if the network blocks the port between nodes on purpose, this warning clears when the agent restarts";
    PortClosed = "port_closed", Error, Text, "read the application's log, or restart its tasks";
    DnsServerIgnoresClients = "dns_server_ignores_clients", Error, Subject, "remove `local-service` from dnsmasq or set Pi-hole's listening mode to ALL, and list your clients in `portolan.allow` if the node is public; in a Swarm, the label `portolan.enable=false` gives the port back to Swarm's mesh instead";
    ListenAddressWrong = "listen_address_wrong", Error, Subject, "make the server listen on all addresses (0.0.0.0); docs/networks.md explains where clients arrive";
    TaskNotListening = "task_not_listening", Warning, Text, "read the application's log, or restart the task";
    PortNeverOpened = "port_never_opened", Warning, Text, "check the target port, and that the application listens on all addresses, not only on 127.0.0.1";

    TargetPortWrong = "target_port_wrong", Warning, Subject, "publish a port that the task listens on, and make it listen on all addresses";
    HistoryNotSaved = "history_not_saved", Warning, Subject, "make sure the state directory is writable and has free space";
    CanaryIncomplete = "canary_incomplete", Warning, Text, "docs/edge-cases.md explains where a canary gets its share";
    BansNotEnforced = "bans_not_enforced", Error, Text, "the agent will retry; see its log for details";
    BansNotSaved = "bans_not_saved", Error, Text, "make sure the state directory is writable and has free space";
    BansFull = "bans_full", Warning, Text, "lift some with `portolan unban`, shorten fail2ban's `bantime`, or move long-term bans to a block list (docs/clients.md)";
    BanRefused = "ban_refused", Warning, Subject, "the agent's log lists the clients; fix the cause or add them to the jail's `ignoreip`, and run `fail2ban-client unban ADDRESS` (docs/clients.md)";
    BansDiffer = "bans_differ", Warning, Text, "compare `portolan bans` on the nodes, and run `portolan netcheck`";
    AllowListMissing = "allow_list_missing", Error, Text, "load it with `portolan allow --list NAME -f FILE`, or correct the name in `allow`";
    AllowListOutdated = "allow_list_outdated", Error, Text, "the agent will retry; run `portolan netcheck`, or load the list again with `portolan allow --list NAME -f FILE`";
    AllowListsNotSaved = "allow_lists_not_saved", Error, Text, "make sure the state directory is writable and has free space";
    AllowListsDiffer = "allow_lists_differ", Warning, Text, "compare `portolan allow` on the nodes, run `portolan netcheck`, and load any list that differs again";
    LimitsNotEnforced = "limits_not_enforced", Warning, Text, "`portolan explain SERVICE` shows what serves the port on each node (docs/clients.md)";
    RestrictionNotEnforced = "restriction_not_enforced", Warning, Text, "`portolan explain SERVICE` shows every path to its ports (docs/limits.md)";
    RestrictionsLost = "restrictions_lost", Error, Text, "check the disk with the state directory (docs/limits.md)";
    RestrictionsLapsed = "restrictions_lapsed", Warning, Subject, "check the services' logs for unwanted clients, and keep the firewall from flushing the ruleset (docs/host.md); this warning clears after an hour";
    BootUnitMissing = "boot_unit_missing", Warning, Subject, "install the unit (docs/host.md)";
    BootUnitFailed = "boot_unit_failed", Warning, Subject, "see `journalctl -b -u portolan-boot` for details; fix the cause, then restart that unit to clear this warning";
    SavedRulesetOutdated = "saved_ruleset_outdated", Warning, Text, "save the ruleset again, or delete the table `netdev portolan_overlay` from the file";
    ClientAddressUnavailable = "client_address_unavailable", Error, Text, "fix the cause, use the PROXY protocol, or remove `client_address` (docs/clients.md)";

    // Other members.
    MemberDown = "member_down", Error, Subject, "run `portolan netcheck` for details";
    MemberUnsupported = "member_unsupported", Error, Subject, "upgrade that node one release at a time, up to this version (docs/swarm.md)";
    NodeIsolated = "node_isolated", Error, Subject, "run `portolan netcheck` for details";
    NodeSilent = "node_silent", Error, Subject, "run `portolan netcheck` for details";
    AgentSilent = "agent_silent", Error, Subject, "start the agent on that node";
    JoinFailed = "join_failed", Error, Text, "run `portolan netcheck` for details";
    GossipUdpLost = "gossip_udp_lost", Error, Subject, "run `portolan netcheck` for details";
    GossipTcpLost = "gossip_tcp_lost", Error, Subject, "run `portolan netcheck` for details";
    OverlayPacketsLost = "overlay_packets_lost", Error, Subject, "run `portolan netcheck` for details";
    OverlayChecksumsWrong = "overlay_checksums_wrong", Error, Subject, "run `portolan netcheck` for details";
    OverlayLargePacketsLost = "overlay_large_packets_lost", Error, Subject, "run `portolan netcheck` for details";
    NameTaken = "name_taken", Error, Text, "rename one of the two machines";

    // Networks, addresses and services.
    IngressSubnetDiffers = "ingress_subnet_differs", Error, Text, "`portolan networks` shows the cluster's subnet";
    NetworkConflict = "network_conflict", Error, Text, "change or remove one of the two networks";
    NetworkNameShadowed = "network_name_shadowed", Warning, Subject, "give the Portolan network another name in the `portolan.networks` labels, and in the names that callers use";
    AddressShared = "address_shared", Error, Subject, "restart one of the tasks, which gives it a new address";
    SubnetOverlapsRoute = "subnet_overlaps_route", Error, Text, "`portolan networks` shows the subnets";
    EncryptionExcludesNode = "encryption_excludes_node", Error, Text, "`portolan encryption` lists the nodes";
    EncryptionUnguarded = "encryption_unguarded", Error, Text, "the agent's log shows why the kernel rejected the eBPF program";
    TunnelBypassed = "tunnel_bypassed", Error, Text, "`ip rule` lists the routing rules (docs/encryption.md)";
    TunnelMayStall = "tunnel_may_stall", Warning, Subject, "turn threaded NAPI off (docs/encryption.md)";
    NetworkNotEncrypted = "network_not_encrypted", Error, Subject, "`portolan encryption` shows the state";
    OverlayExposed = "overlay_exposed", Error, Subject, "`portolan encryption` shows the state";
    DockerNetworksExposed = "docker_networks_exposed", Warning, Subject, "`portolan encryption` lists the networks";
    DockerPairInClearText = "docker_pair_in_clear_text", Error, Text, "run `portolan status` on that node for details";
    DockerPairCutOff = "docker_pair_cut_off", Error, Text, "`portolan encryption` lists the nodes";
    DockerMtuNotLowered = "docker_mtu_not_lowered", Warning, Text, "restart the container";
    AddressFailed = "address_failed", Error, Text, "`portolan addresses` shows the holder and the candidates";
    RulesNotEnforced = "rules_not_enforced", Error, Text, "fix the cause, or remove the rules (docs/rules.md)";
    RulesMissCallers = "rules_miss_callers", Warning, Text, "run an up-to-date agent on every node; if a caller still cannot be identified, have it connect to `tasks.NAME` (docs/edge-cases.md)";
    RulesUnknown = "rules_unknown", Warning, Text, "make sure that this node and a manager have agents in the same cluster";
    RulesOutdated = "rules_outdated", Warning, Text, "`portolan problems` shows whether an agent is missing; otherwise restart the container, or recreate its service (docs/edge-cases.md)";
    RuleMatchesNobody = "rule_matches_nobody", Warning, Text, "use the name that `portolan map` shows; aliases and domains do not work";
    UdpSocketsNotMoved = "udp_sockets_not_moved", Warning, Text, "restart the senders after an update; the agent can move them only if the kernel was built with CONFIG_INET_UDP_DIAG";
    ServiceConflict = "service_conflict", Error, Text, "run `portolan explain SERVICE` for details";
    ServiceTasksFail = "service_tasks_fail", Error, Subject, "run `portolan explain SERVICE` for details";
    ServiceTasksUnreported = "service_tasks_unreported", Error, Subject, "`portolan nodes` lists the nodes with an agent";
    ServiceOnLastResort = "service_on_last_resort", Error, Subject, "start a task on a healthy node";
    ServiceOnCanary = "service_on_canary", Warning, Subject, "`portolan explain SERVICE` shows its tasks and those of its canaries";
    ServiceOutOfRotation = "service_out_of_rotation", Error, Subject, "`portolan tasks` shows the reason for each task";
}
