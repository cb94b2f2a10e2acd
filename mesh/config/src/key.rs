//! The configuration keys: one table for the file, the environment, the flags and the help.

use std::net::Ipv4Addr;

/// The default socket of the admin API.
pub const DEFAULT_SOCKET: &str = "/run/portolan/portolan.sock";

/// The default socket of a Docker engine.
pub const DEFAULT_DOCKER: &str = "/var/run/docker.sock";

/// The default directory of the fast path's pins.
pub const DEFAULT_BPF_DIR: &str = "/sys/fs/bpf/portolan";

/// The default number of the fast path's established flows.
pub const DEFAULT_FLOWS: u32 = 262_144;

/// The default address of the DNS server for containers. It is link-local (RFC 3927), and no common
/// software uses it, unlike 169.254.169.254.
pub const DEFAULT_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 53);

/// The type of a key's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// A string.
    Text,
    /// A whole number.
    Number,
    /// `true` or `false`. A flag without a value stands for `true`.
    Switch,
    /// `true`, `false` or a string. A flag without a value stands for `true`.
    TextOrSwitch,
    /// A list of strings. Commas separate them in the environment and in flags.
    List,
}

/// The description of a key.
pub(crate) struct Spec {
    name: &'static str,
    /// The type of the value.
    pub(crate) shape: Shape,
    /// The placeholder for the value in the help: `PORT`.
    pub(crate) placeholder: &'static str,
    /// The help, which is one line and includes the default.
    pub(crate) help: &'static str,
}

/// Defines [`ConfigKey`] from a table with the fields of [`Spec`].
macro_rules! keys {
    ($($key:ident: $name:literal, $shape:ident, $placeholder:literal, $help:literal;)+) => {
        /// A configuration key. Its name in the file is [`ConfigKey::name`], in the environment
        /// [`ConfigKey::variable`] and on the command line [`ConfigKey::flag`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ConfigKey {
            $(#[doc = concat!("The key `", $name, "`.")] $key,)+
        }

        impl ConfigKey {
            /// Every key, in the order of the help.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$key),+];

            pub(crate) const fn spec(self) -> Spec {
                match self {
                    $(Self::$key => Spec {
                        name: $name,
                        shape: Shape::$shape,
                        placeholder: $placeholder,
                        help: $help,
                    },)+
                }
            }
        }
    };
}

keys! {
    Name: "name", Text, "NAME",
        "The node's name, unique in the cluster [default: the host name]";
    Advertise: "advertise", Text, "IP",
        "The address that other nodes use to reach this one [default: its only global address, IPv4 first]";
    PublicAddress: "public_address", Text, "IP",
        "This node's external address behind 1:1 NAT; other nodes connect to it instead [default: none]";
    Zone: "zone", Text, "NAME",
        "The node's zone, for services that prefer nearby tasks [default: its zone label in a Swarm]";
    GossipPort: "gossip_port", Number, "PORT",
        "UDP and TCP port for gossip [default: 7946, or 7948 alongside Docker]";
    Join: "join", List, "HOST[:PORT],...",
        "Members to join, by address or name; none for the first node";
    JoinToken: "join_token", Text, "TOKEN",
        "Join with a token from `portolan join-token`, which also gives the cluster's name, ports and first member";
    NewCluster: "new_cluster", Switch, "BOOL",
        "Create a cluster in which each node has its own key, unless this node already belongs to one";
    KeyFile: "key_file", Text, "FILE",
        "File with the gossip keys, one per line; other users must not be able to access it (see `portolan keygen`)";
    Insecure: "insecure", Switch, "BOOL",
        "Allow gossip without a key: anyone who reaches the port can join";
    Cluster: "cluster", Text, "NAME",
        "The cluster's name; nodes from other clusters are rejected [default: portolan]";
    StateDir: "state_dir", Text, "DIR",
        "Directory for persistent state [default: /var/lib/portolan]";
    Socket: "socket", Text, "PATH",
        "The agent's admin socket [default: /run/portolan/portolan.sock]";
    Http: "http", Text, "IP:PORT",
        "Listen address for metrics, health checks and the status page [default: 127.0.0.1:7947]";
    HttpShowClients: "http_show_clients", Switch, "BOOL",
        "Show client addresses on the status page to every browser, not only on loopback [default: false]";
    DataPathPort: "data_path_port", Number, "PORT",
        "UDP port for the overlay, the same on all nodes [default: 4789, or 4799 alongside Docker]";
    WireguardPort: "wireguard_port", Number, "PORT",
        "WireGuard's UDP port, for `portolan encryption on` [default: 7949]";
    IngressSubnet: "ingress_subnet", Text, "IP/BITS",
        "Subnet of the ingress network in a new cluster [default: 10.208.0.0/12, or another that no node uses]";
    IngressCalls: "ingress_calls", Text, "allow|deny",
        "Whether this node's tasks may call and be called over the ingress network [default: deny for Swarm tasks, otherwise allow]";
    AddressCommand: "address_command", Text, "FILE",
        "Program that routes a command-mode floating address to this node; it is called with the address and the node's name";
    Stack: "stack", List, "FILE",
        "Stack file to apply at startup; can be repeated";
    Docker: "docker", TextOrSwitch, "PATH",
        "Watch the Docker engine at this socket [default: /var/run/docker.sock, if it exists]";
    DockerVips: "docker_vips", Text, "WHEN",
        "When to serve the virtual addresses of Docker's overlay networks: auto (if Docker cannot) or always [default: auto]";
    Ipv6Clients: "ipv6_clients", Text, "WHEN",
        "Which tasks see the addresses of IPv6 clients: declared (services with `ipv6: true`) or auto (also tasks that listen on [::]) [default: declared]";
    Hold: "hold", Text, "TIME",
        "How long new TCP clients wait after a service loses its last task, unless the service sets the `hold` option [default: 0]";
    Labels: "labels", Text, "SOURCE",
        "Sources of portolan.* labels: containers, images (includes containers) or off [default: containers]";
    IgnoredLabels: "ignored_labels", List, "LABEL,...",
        "Labels that containers may not set, such as publish,networks,weight";
    Plane: "plane", Text, "PLANE",
        "What forwards connections: auto, ebpf (the fast path) or relay (a proxy) [default: auto]";
    BpfDir: "bpf_dir", Text, "DIR",
        "Directory for the fast path's pinned programs and maps [default: /sys/fs/bpf/portolan]";
    FastPathFlows: "fast_path_flows", Number, "N",
        "Maximum number of established flows in the fast path [default: 262144]";
    DirectServerReturn: "direct_server_return", Switch, "BOOL",
        "Send tasks' replies directly to the client, not through the node it connected to [default: false]";
    PortTests: "port_tests", Switch, "BOOL",
        "Test the published TCP ports and their tasks in the background, with SYNs that open no connection [default: true]";
    TaskMetrics: "task_metrics", Switch, "BOOL",
        "Export per-task traffic metrics; if false, export only per-port totals [default: true]";
    Map: "map", Switch, "BOOL",
        "Count container connections for `portolan map` [default: true]";
    DnsUpstream: "dns_upstream", List, "IP[:PORT],...",
        "DNS servers for names outside Portolan [default: those in /etc/resolv.conf]";
    DnsPort: "dns_port", Number, "PORT",
        "DNS port on the gateway addresses [default: 53]";
    DnsAddress: "dns_address", Text, "IP|none",
        "Address of this node's DNS server for containers, for `docker run --dns` [default: 169.254.77.53]";
    LogFormat: "log_format", Text, "FORMAT",
        "Log format: text or json [default: text]";
    Log: "log", Text, "FILTER",
        "Log level, or directives such as info,portolan_gossip=debug [default: info]";
    MaxConnections: "max_connections", Number, "N",
        "Maximum concurrent TCP connections in the relay, and the same number of UDP flows; any more are refused [default: 100000]";
}

impl ConfigKey {
    /// Returns the key's name in the file: `data_path_port`.
    pub const fn name(self) -> &'static str {
        self.spec().name
    }

    /// Returns the key's environment variable: `PORTOLAN_DATA_PATH_PORT`.
    pub fn variable(self) -> String {
        format!("PORTOLAN_{}", self.name().to_ascii_uppercase())
    }

    /// Returns the key's flag: `--data-path-port`.
    pub fn flag(self) -> String {
        format!("--{}", self.name().replace('_', "-"))
    }
}
