//! Combines the sources into a configuration, or reports all errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use portolan_docker::{LabelPolicy, LabelSource};
use portolan_model::PlaneChoice;

use super::{
    Config, ConfigProblem, DockerChoice, LogFormat, VipChoice,
    identity::{ClusterSettings, IDENTITY_FILE},
    key::{
        ConfigKey, DEFAULT_BPF_DIR, DEFAULT_DNS_ADDRESS, DEFAULT_DOCKER, DEFAULT_FLOWS,
        DEFAULT_SOCKET,
    },
    layer::{Entry, Fault, Layer, Origin, Value},
    machine::{Machine, check_key_file, reason},
    value::{self, Seed},
};

/// Combines the sources, of which later ones override earlier ones. Adds the defaults and checks
/// everything.
///
/// # Errors
/// All errors, in the order of the sources and then of the keys.
pub fn resolve(
    layers: impl IntoIterator<Item = Layer>,
    machine: &impl Machine,
) -> Result<Config, Vec<ConfigProblem>> {
    let mut reader = Reader::default();
    for layer in layers {
        reader.entries.extend(layer.entries);
        reader.problems.extend(layer.problems);
    }
    let config = reader.config(machine);
    reader.check(&config, machine.exists(&config.state_dir.join(IDENTITY_FILE)));
    if reader.problems.is_empty() { Ok(config) } else { Err(reader.problems) }
}

/// A directory that exists once the node has been in a Swarm, even before its engine has started.
const SWARM_STATE: &str = "/var/lib/docker/swarm";
/// The number of times that a machine with only IPv6 addresses waits for an IPv4 address, for a second each.
const WAITS_FOR_IPV4: u32 = 5;

/// The default ports of a node.
struct Ports {
    gossip: u16,
    data_path: u16,
}

impl Ports {
    /// Chooses the ports. Swarm uses 7946 and 4789 for its own gossip and overlay. A node with
    /// Docker may join a Swarm later, so it gets other ports too.
    fn beside(docker: &DockerChoice, machine: &impl Machine) -> Self {
        let there = match docker {
            DockerChoice::At(_) => true,
            DockerChoice::Auto => [DEFAULT_DOCKER, SWARM_STATE]
                .into_iter()
                .any(|path| machine.exists(Path::new(path))),
            DockerChoice::Off => false,
        };
        if there {
            Self { gossip: 7948, data_path: 4799 }
        } else {
            Self { gossip: 7946, data_path: 4789 }
        }
    }
}

#[derive(Default)]
struct Reader {
    entries: BTreeMap<ConfigKey, Entry>,
    problems: Vec<ConfigProblem>,
    /// The keys with a wrong value. The configuration has a placeholder instead.
    wrong: BTreeSet<ConfigKey>,
}

impl Reader {
    /// Reads all keys, even after an error, so that all errors are reported together.
    fn config(&mut self, machine: &impl Machine) -> Config {
        let name = self.name(machine);
        let dns_address =
            self.one(ConfigKey::DnsAddress, Some(DEFAULT_DNS_ADDRESS), value::node_address);
        let docker = self.one(ConfigKey::Docker, DockerChoice::Auto, value::docker);
        let advertise = self.advertise(machine, dns_address, docker.socket());
        let state_dir = self.one(ConfigKey::StateDir, "/var/lib/portolan".into(), value::path);
        let join_token = self.one(ConfigKey::JoinToken, None, |text| value::token(text).map(Some));
        let given = join_token.as_ref().map(ClusterSettings::of_token);
        let (ports, cluster, seeds) =
            match given.or_else(|| ClusterSettings::stored(machine, &state_dir)) {
                Some(it) => (
                    Ports { gossip: it.gossip_port, data_path: it.data_path_port },
                    it.cluster,
                    it.join,
                ),
                None => (Ports::beside(&docker, machine), "portolan".to_owned(), Vec::new()),
            };
        let gossip_port = self.one(ConfigKey::GossipPort, ports.gossip, value::port);
        Config {
            name,
            advertise,
            public_address: self
                .one(ConfigKey::PublicAddress, None, |text| value::unicast(text).map(Some))
                .filter(|public| *public != advertise),
            zone: self.one(ConfigKey::Zone, None, |text| value::name(text).map(Some)),
            gossip_port,
            join: self.join(gossip_port, seeds),
            join_token,
            new_cluster: self.one(ConfigKey::NewCluster, false, value::switch),
            key_file: self.one(ConfigKey::KeyFile, None, |text| {
                let file = value::path(text)?;
                check_key_file(machine, &file)?;
                Ok(Some(file))
            }),
            insecure: self.one(ConfigKey::Insecure, false, value::switch),
            cluster: self.one(ConfigKey::Cluster, cluster, value::name),
            state_dir,
            socket: self.one(ConfigKey::Socket, DEFAULT_SOCKET.into(), value::socket),
            http: self.one(ConfigKey::Http, ([127, 0, 0, 1], 7947).into(), value::listen),
            http_show_clients: self.one(ConfigKey::HttpShowClients, false, value::switch),
            data_path_port: self.one(ConfigKey::DataPathPort, ports.data_path, value::port),
            wireguard_port: self.one(ConfigKey::WireguardPort, 7949, value::port),
            ingress_subnet: self
                .one(ConfigKey::IngressSubnet, None, |text| value::subnet(text).map(Some)),
            ingress_calls: self
                .one(ConfigKey::IngressCalls, None, |text| value::ingress_calls(text).map(Some)),
            address_command: self
                .one(ConfigKey::AddressCommand, None, |text| value::absolute(text).map(Some)),
            stacks: self.stacks(machine),
            docker,
            auto_ipv6: self.one(ConfigKey::Ipv6Clients, false, value::ipv6_clients),
            hold_ms: self.one(ConfigKey::Hold, 0, value::hold),
            docker_vips: self.one(ConfigKey::DockerVips, VipChoice::Auto, value::docker_vips),
            labels: LabelPolicy {
                source: self.one(ConfigKey::Labels, LabelSource::default(), value::labels),
                ignored: self.many(ConfigKey::IgnoredLabels, value::label),
            },
            plane: self.one(ConfigKey::Plane, PlaneChoice::Auto, value::plane),
            bpf_dir: self.one(ConfigKey::BpfDir, DEFAULT_BPF_DIR.into(), value::absolute),
            fast_path_flows: self.one(ConfigKey::FastPathFlows, DEFAULT_FLOWS, value::flows),
            direct_server_return: self.one(ConfigKey::DirectServerReturn, false, value::switch),
            map: self.one(ConfigKey::Map, true, value::switch),
            task_metrics: self.one(ConfigKey::TaskMetrics, true, value::switch),
            port_tests: self.one(ConfigKey::PortTests, true, value::switch),
            dns_upstream: self.many(ConfigKey::DnsUpstream, value::resolver),
            dns_port: self.one(ConfigKey::DnsPort, 53, value::port),
            dns_address,
            log_format: self.one(ConfigKey::LogFormat, LogFormat::Text, value::log_format),
            log: self.one(ConfigKey::Log, "info".into(), value::log),
            max_connections: self.one(ConfigKey::MaxConnections, 100_000, value::limit),
        }
    }

    /// Reports values that do not fit together.
    fn check(&mut self, config: &Config, has_identity: bool) {
        use ConfigKey::{Advertise, DataPathPort, DnsAddress, GossipPort, Http, Insecure, KeyFile};
        let &Config { advertise, gossip_port, data_path_port, http, .. } = config;
        let other_port = "choose another port for one of them";
        if config.new_cluster && (config.join_token.is_some() || config.key_file.is_some()) {
            self.conflict(
                &[ConfigKey::NewCluster],
                "a node with a join token or a key file already belongs to a cluster".to_owned(),
                "give only one of them, and use `portolan identity on` for a cluster with a shared key",
            );
        }
        let has_identity = has_identity || config.new_cluster || config.join_token.is_some();
        if config.key_file.is_none()
            && !has_identity
            && !config.insecure
            && !advertise.is_loopback()
        {
            self.conflict(
                &[KeyFile, Advertise, Insecure, ConfigKey::JoinToken, ConfigKey::NewCluster],
                format!(
                    "not set, but other machines can reach {advertise}, and without a key any of them \
                     could join"
                ),
                "give --new-cluster on the first node and --join-token on the others, or create a key with \
                 `portolan keygen FILE`, copy it to every node and name it with --key-file, or allow gossip without a key with --insecure",
            );
        }
        if let Some(public) = config.public_address
            && public.is_ipv4() != advertise.is_ipv4()
        {
            self.conflict(
                &[ConfigKey::PublicAddress, Advertise],
                format!(
                    "{public} and the advertised address {advertise} are of different IP versions"
                ),
                "give the address that the router translates into the advertised one",
            );
        }
        if gossip_port == data_path_port {
            let message = format!("port {data_path_port}/udp is already used by gossip_port");
            self.conflict(&[DataPathPort, GossipPort], message, other_port);
        }
        if config.dns_address.is_some_and(|address| advertise == address) {
            self.conflict(
                &[DnsAddress, Advertise],
                format!("{advertise} is already used by advertise"),
                "give an address that no machine uses, such as 169.254.77.53, or none",
            );
        }
        if gossip_port == http.port() && (http.ip().is_unspecified() || advertise == http.ip()) {
            let message = format!("port {gossip_port}/tcp is already used by gossip_port");
            self.conflict(&[Http, GossipPort, Advertise], message, other_port);
        }
    }

    /// Reports the first of these keys, because the values do not fit together. If one of them is wrong by itself, that
    /// is reported already.
    fn conflict(&mut self, keys: &[ConfigKey], message: String, remedy: &str) {
        if let Some(first) = keys.first()
            && !keys.iter().any(|key| self.wrong.contains(key))
        {
            self.report(*first, Fault::new(message, remedy));
        }
    }

    fn name(&mut self, machine: &impl Machine) -> String {
        if self.entries.contains_key(&ConfigKey::Name) {
            return self.one(ConfigKey::Name, String::new(), value::name);
        }
        let host = machine.host_name().unwrap_or_default();
        value::name(&host).unwrap_or_else(|fault| {
            let message = format!("not set, and the host name is not valid: {}", fault.message);
            self.report(ConfigKey::Name, Fault::new(message, "choose a name with --name"));
            host
        })
    }

    /// Returns the address for other nodes. The default is the machine's only address, or an IPv4 address if there are
    /// both kinds. At boot, DHCP may need a few seconds for it. If there are several, it is the one that the Docker engine at the socket `engine` has in its Swarm,
    /// or the first one of the only interface. `besides` is an address to ignore, because an agent has added it to this
    /// machine.
    fn advertise(
        &mut self,
        machine: &impl Machine,
        besides: Option<Ipv4Addr>,
        engine: Option<&Path>,
    ) -> IpAddr {
        let placeholder = IpAddr::from([127, 0, 0, 1]);
        if self.entries.contains_key(&ConfigKey::Advertise) {
            return self.one(ConfigKey::Advertise, placeholder, value::unicast);
        }
        let own = |(_, ip): &(String, IpAddr)| {
            is_global(*ip) && besides.is_none_or(|besides| *ip != besides)
        };
        let mut waits = 0..WAITS_FOR_IPV4;
        let candidates = loop {
            let addresses = machine.addresses().into_iter();
            let candidates: Vec<_> = addresses.filter(own).collect();
            let may_change = if candidates.is_empty() {
                true
            } else {
                candidates.iter().all(|(_, ip)| ip.is_ipv6())
                    && machine.has_just_booted()
                    && waits.next().is_some()
            };
            if !may_change || !machine.awaits_network() {
                break candidates;
            }
        };
        // The overlay uses IPv4.
        let by_ipv4: Vec<_> = candidates.iter().filter(|(_, ip)| ip.is_ipv4()).collect();
        let preferred = if by_ipv4.is_empty() { candidates.iter().collect() } else { by_ipv4 };
        if let [(_, only)] = preferred.as_slice() {
            return *only;
        }
        let engine = engine.filter(|socket| machine.exists(socket));
        let in_swarm = engine.and_then(|socket| machine.swarm_address(socket));
        // Behind NAT, the Swarm may know the node by an address of another machine. It cannot be
        // bound here.
        if let Some(address) = in_swarm
            && candidates.iter().any(|(_, ip)| *ip == address)
        {
            return address;
        }
        // Further addresses of one interface serve other purposes, such as one that moves between machines. Some clouds
        // also add a public address to a private one. The user has to choose then, because the overlay may not be encrypted.
        if let [(interface, first), others @ ..] = preferred.as_slice()
            && others
                .iter()
                .all(|(other, ip)| other == interface && is_private(*ip) == is_private(*first))
        {
            return *first;
        }
        let message = if candidates.is_empty() {
            "not set, and this machine has no address that other nodes could reach".to_owned()
        } else {
            let shown: Vec<_> =
                candidates.iter().map(|(interface, ip)| format!("{ip} ({interface})")).collect();
            format!("not set, and this machine has several addresses: {}", shown.join(", "))
        };
        let remedy = "use --advertise to give the address that other nodes can reach";
        self.report(ConfigKey::Advertise, Fault::new(message, remedy));
        placeholder
    }

    fn join(&mut self, default_port: u16, more: Vec<SocketAddr>) -> Vec<Seed> {
        let mut seeds = self.many(ConfigKey::Join, |text| value::seed(text, default_port));
        seeds.extend(more.into_iter().map(Seed::Address));
        let mut seen = Vec::new();
        seeds.retain(|seed| {
            let new = !seen.contains(seed);
            seen.push(seed.clone());
            new
        });
        seeds
    }

    fn stacks(&mut self, machine: &impl Machine) -> Vec<PathBuf> {
        self.many(ConfigKey::Stack, |text| {
            let file = value::path(text)?;
            machine.read(&file).map_err(|error| {
                Fault::new(
                    format!("{text} cannot be read: {}", reason(&error)),
                    "give the path of a stack file",
                )
            })?;
            Ok(file)
        })
    }

    /// Reports an error in the value of a key.
    fn report(&mut self, key: ConfigKey, fault: Fault) {
        self.wrong.insert(key);
        let origin = self.entries.get(&key).map_or(&Origin::Default, |entry| &entry.origin);
        self.problems.push(fault.at(origin.place(key)));
    }

    /// Returns the single value of a key. Returns `default` if there is none, or if it is wrong.
    fn one<T>(
        &mut self,
        key: ConfigKey,
        default: T,
        parse: impl Fn(&str) -> Result<T, Fault>,
    ) -> T {
        self.many(key, parse).pop().unwrap_or(default)
    }

    /// Returns all values of a key. Reports the wrong ones.
    fn many<T>(&mut self, key: ConfigKey, parse: impl Fn(&str) -> Result<T, Fault>) -> Vec<T> {
        let Self { entries, problems, wrong } = self;
        let values = entries.get(&key).map_or(&[][..], |entry| &entry.values);
        let parsed = values.iter().filter_map(|Value { text, origin }| {
            parse(text)
                .map_err(|fault| {
                    problems.push(fault.at(origin.place(key)));
                    wrong.insert(key);
                })
                .ok()
        });
        parsed.collect()
    }
}

/// Returns true for an address that the internet does not route.
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Returns true if other machines might be able to reach the address.
fn is_global(ip: IpAddr) -> bool {
    let local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    !(local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}
