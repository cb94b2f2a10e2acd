//! Tests of the configuration: three sources go in, and a configuration or all errors come out.

use std::{cell::Cell, collections::BTreeMap, io, net::IpAddr, path::Path};

use portolan_docker::LabelSource;
use proptest::prelude::*;

use super::*;

/// A machine with one address and two files.
struct Fake {
    addresses: Vec<(String, IpAddr)>,
    /// The number of waits after which DHCP has assigned the address 10.0.0.5. With `None`, nobody waits.
    dhcp_after: Option<u32>,
    waits: Cell<u32>,
    in_swarm: Option<IpAddr>,
    files: BTreeMap<&'static str, (String, u32)>,
}

impl Default for Fake {
    fn default() -> Self {
        let key = "07".repeat(32);
        Self {
            addresses: vec![
                ("lo".into(), [127, 0, 0, 1].into()),
                ("eth0".into(), [10, 0, 0, 5].into()),
            ],
            dhcp_after: None,
            waits: Cell::new(0),
            in_swarm: None,
            files: [
                ("/key", (key.clone(), 0o600)),
                ("/open", (key, 0o644)),
                ("/bad", ("secret".into(), 0o600)),
            ]
            .into(),
        }
    }
}

impl Machine for Fake {
    fn host_name(&self) -> Option<String> {
        Some("host1".into())
    }

    fn addresses(&self) -> Vec<(String, IpAddr)> {
        let leased = self.dhcp_after.is_some_and(|waits| self.waits.get() >= waits);
        let lease = leased.then(|| ("eth0".to_owned(), [10, 0, 0, 5].into()));
        self.addresses.iter().cloned().chain(lease).collect()
    }

    fn awaits_network(&self) -> bool {
        self.waits.set(self.waits.get() + 1);
        self.dhcp_after.is_some()
    }

    fn has_just_booted(&self) -> bool {
        true
    }

    fn swarm_address(&self, engine: &Path) -> Option<IpAddr> {
        self.in_swarm.filter(|_| self.exists(engine))
    }

    fn exists(&self, path: &Path) -> bool {
        path.to_str().is_some_and(|path| self.files.contains_key(path))
    }

    fn read(&self, file: &Path) -> io::Result<(String, u32)> {
        let found = file.to_str().and_then(|file| self.files.get(file));
        found.cloned().ok_or(io::ErrorKind::NotFound.into())
    }
}

fn from(
    toml: &str,
    env: &[(&str, &str)],
    flags: &[(ConfigKey, &str)],
) -> Result<Config, Vec<String>> {
    let env = env.iter().map(|&(k, v)| (k.to_owned(), v.to_owned()));
    let mut layer = Layer::default();
    for &(key, value) in flags {
        layer.set_flag(key, value);
    }
    resolve([parse_toml(toml, "p.toml"), parse_env(env), layer], &Fake::default())
        .map_err(|problems| problems.iter().map(ToString::to_string).collect())
}

fn problems(toml: &str) -> Vec<String> {
    from(toml, &[], &[]).expect_err("it is wrong")
}

#[test]
fn the_documented_file_holds_every_key_with_its_default() {
    let text = include_str!("../../../docs/portolan.toml");
    let layer = parse_toml(text, "docs/portolan.toml");
    assert!(layer.is_sound(), "{:?}", layer.problems);
    for key in ConfigKey::ALL {
        let commented = text.lines().any(|line| {
            line.strip_prefix("# ")
                .and_then(|line| line.strip_prefix(key.name()))
                .is_some_and(|rest| rest.starts_with(" = "))
        });
        assert!(layer.entries.contains_key(&key) != commented, "{}", key.name());
    }
    let mut key = Layer::default();
    key.set_flag(ConfigKey::KeyFile, "/key");
    let documented = resolve([layer, key.clone()], &Fake::default()).expect("it is sound");
    let default = resolve([key], &Fake::default()).expect("it is sound");
    assert_eq!(documented, default);
}

#[test]
fn an_address_and_a_key_are_enough() {
    let config = from("", &[], &[(ConfigKey::KeyFile, "/key")]).expect("it is enough");
    assert_eq!(config.name, "host1");
    assert_eq!(config.advertise, IpAddr::from([10, 0, 0, 5]));
    assert_eq!(config.gossip_port, 7946);
    assert!(config.dns_upstream.is_empty(), "resolv.conf is read when it is needed");
    assert_eq!(config.socket, Path::new(DEFAULT_SOCKET));
}

#[test]
fn flags_go_over_the_environment_and_that_over_the_file() {
    let toml = "name = 'file'\ncluster = 'file'\nlog = 'warn'\nkey_file = '/key'\njoin = ['10.0.0.1', '10.0.0.2']";
    let env = [
        ("PORTOLAN_NAME", "env"),
        ("PORTOLAN_CLUSTER", "env"),
        ("PORTOLAN_JOIN", "10.0.0.3, node2:99"),
        ("PORTOLAN_LOG", ""),
        ("PORTOLAN_BINARY", "/x"),
    ];
    let config = from(toml, &env, &[(ConfigKey::Name, "flag")]).expect("it is sound");
    assert_eq!((config.name.as_str(), config.cluster.as_str()), ("flag", "env"));
    assert_eq!(config.log, "warn", "an empty variable is none");
    let join = [Seed::Address(([10, 0, 0, 3], 7946).into()), Seed::Name("node2".into(), 99)];
    assert_eq!(config.join, join, "a list replaces a list");
}

#[test]
fn members_take_the_gossip_port_unless_they_have_their_own() {
    let toml = "key_file = '/key'\ngossip_port = 99\njoin = ['fd00::1', '[fd00::2]', '[fd00::3]:1', 'node2', '10.0.0.2:99']";
    let config = from(toml, &[], &[]).expect("it is sound");
    let address = |text: &str| Seed::Address(text.parse().expect("an address"));
    let expected = [
        address("[fd00::1]:99"),
        address("[fd00::2]:99"),
        address("[fd00::3]:1"),
        Seed::Name("node2".into(), 99),
        address("10.0.0.2:99"),
    ];
    assert_eq!(config.join, expected);
}

#[test]
fn all_problems_come_at_once_each_with_its_place_and_remedy() {
    let toml = "data_path_prot = 4789\n\ngossip_port = 70000\nhttp = 7947\njoin = [\n  '10.0.0.1:x',\n  'nowhere',\n]\nplane = 'ebfp'\nbpf_dir = 'pins'\n";
    let env = [("PORTOLAN_HTTP", "127.0.0.1"), ("PORTOLAN_ADVERTIZE", "10.0.0.5")];
    let flags = [(ConfigKey::Log, "inof"), (ConfigKey::MaxConnections, "-1")];
    let found = from(toml, &env, &flags).expect_err("it is wrong");
    assert_eq!(
        found,
        [
            "p.toml:1: unknown key 'data_path_prot'; did you mean data_path_port?",
            "p.toml:4: http: the value has the wrong type, integer; write text in quotes: http = \"...\"",
            "PORTOLAN_ADVERTIZE: no such variable; did you mean PORTOLAN_ADVERTISE?",
            "p.toml:3: gossip_port: '70000' is not a port; give a number from 1 to 65535",
            "p.toml:6: join: '10.0.0.1:x' is not the address or name of a member; give an address or a \
             name, with the port if it is not the default: 10.0.0.5, node2:7946",
            "PORTOLAN_HTTP: '127.0.0.1' is not an address with a port; add the port: 127.0.0.1:7947",
            "p.toml:9: plane: 'ebfp' is not a plane; did you mean ebpf?",
            "p.toml:10: bpf_dir: 'pins' is not an absolute path below /; give the full path, such as \
             /sys/fs/bpf/portolan",
            "--log: 'inof' is not a log level; did you mean info?",
            "--max-connections: '-1' is not a valid limit; give a whole number, at least 1",
            "key_file: not set, but other machines can reach 10.0.0.5, and without a key any of them could \
             join; give --new-cluster on the first node and --join-token on the others, or create a key with \
             `portolan keygen FILE`, copy it to every node and name it with \
             --key-file, or allow gossip without a key with --insecure",
        ]
    );
}

#[test]
fn gossip_in_the_clear_has_to_be_asked_for() {
    assert!(from("", &[], &[]).is_err());
    assert!(from("insecure = true", &[], &[]).is_ok_and(|config| config.insecure));
    assert!(from("", &[("PORTOLAN_INSECURE", "1")], &[]).is_ok());
    assert!(from("advertise = '127.0.0.1'", &[], &[]).is_ok());
    let found = problems("insecure = 'yes'");
    assert!(found[0].contains("write true or false"), "{found:?}");
}

#[test]
fn the_key_file_is_a_key_file_and_closed_to_others() {
    let found = problems("key_file = '/open'");
    assert_eq!(
        found,
        [
            "p.toml:1: key_file: every user on this machine can access /open (mode 644); run `chmod 600 /open`"
        ]
    );
    assert!(problems("key_file = '/gone'")[0].ends_with("create it with `portolan keygen /gone`"));
    let bad = problems("key_file = '/bad'");
    assert!(bad[0].starts_with("p.toml:1: key_file: /bad: line 1: not a key; "), "{bad:?}");
    assert!(!bad[0].contains("secret"), "a mistyped key is still a secret");
}

#[test]
fn an_address_is_chosen_only_if_there_is_one() {
    let resolve_with = |addresses: &[(&str, &str)]| {
        let machine = Fake {
            addresses: addresses
                .iter()
                .map(|&(n, ip)| (n.into(), ip.parse().expect("an address")))
                .collect(),
            ..Fake::default()
        };
        let mut flags = Layer::default();
        flags.set_flag(ConfigKey::KeyFile, "/key");
        resolve([flags], &machine)
    };
    let two = resolve_with(&[("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")]);
    assert_eq!(
        two.expect_err("two")[0].to_string(),
        "advertise: not set, and this machine has several addresses: 10.0.0.5 (eth0), 10.1.0.5 (eth1); \
         use --advertise to give the address that other nodes can reach"
    );
    let none = resolve_with(&[("lo", "127.0.0.1"), ("eth0", "169.254.1.1")]);
    assert!(none.expect_err("none")[0].message.contains("no address"));
    let both = resolve_with(&[("eth0", "10.0.0.5"), ("eth0", "2001:db8::5")]);
    assert_eq!(both.expect("both").advertise, IpAddr::from([10, 0, 0, 5]));
    let moving = resolve_with(&[("eth0", "10.0.0.5"), ("eth0", "10.0.0.100")]);
    assert_eq!(moving.expect("moving").advertise, IpAddr::from([10, 0, 0, 5]));
    let public = resolve_with(&[("eth0", "203.0.113.5"), ("eth0", "10.0.0.5")]);
    assert!(public.is_err(), "the overlay must not use the internet unasked");
    let only = resolve_with(&[("eth0", "2001:db8::5")]);
    assert!(only.expect("only").advertise.is_ipv6());
}

#[test]
fn an_ipv4_address_from_dhcp_is_worth_a_few_seconds() {
    let advertised = |addresses: Vec<(String, IpAddr)>, dhcp_after| {
        let machine = Fake { addresses, dhcp_after: Some(dhcp_after), ..Fake::default() };
        let mut flags = Layer::default();
        flags.set_flag(ConfigKey::KeyFile, "/key");
        resolve([flags], &machine).expect("it is enough").advertise
    };
    let ipv6 = ("eth0".to_owned(), "2001:db8::5".parse().expect("an address"));
    let ipv4 = IpAddr::from([10, 0, 0, 5]);
    assert_eq!(advertised(vec![ipv6.clone()], 3), ipv4);
    assert_eq!(advertised(vec![], 100), ipv4);
    assert_eq!(advertised(vec![ipv6.clone()], 100), ipv6.1);
}

#[test]
fn of_several_addresses_the_one_is_advertised_that_the_swarm_knows() {
    let resolve_with = |socket: &'static str, docker: &str, in_swarm: [u8; 4]| {
        let mut machine = Fake { in_swarm: Some(in_swarm.into()), ..Fake::default() };
        let second = ("eth1".to_owned(), [10, 1, 0, 5].into());
        machine.addresses.push(second);
        machine.files.insert(socket, (String::new(), 0o600));
        let mut flags = Layer::default();
        flags.set_flag(ConfigKey::KeyFile, "/key");
        flags.set_flag(ConfigKey::Docker, docker);
        resolve([flags], &machine).map(|config| config.advertise)
    };
    let second = IpAddr::from([10, 1, 0, 5]);
    assert_eq!(resolve_with("/d.sock", "/d.sock", [10, 1, 0, 5]), Ok(second));
    assert_eq!(resolve_with(DEFAULT_DOCKER, "auto", [10, 1, 0, 5]), Ok(second));
    for (socket, docker, in_swarm) in [
        ("/other.sock", "/d.sock", [10, 1, 0, 5]),
        (DEFAULT_DOCKER, "off", [10, 1, 0, 5]),
        // Not an address of this machine.
        (DEFAULT_DOCKER, "auto", [192, 0, 2, 1]),
    ] {
        let refused = resolve_with(socket, docker, in_swarm).expect_err("several");
        assert!(refused[0].message.contains("several"), "{refused:?}");
    }
}

#[test]
fn addresses_that_name_no_node_are_refused() {
    for wrong in
        ["0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "fe80::1", "10.0.0.5:1", "n1", ""]
    {
        let found = problems(&format!("key_file = '/key'\nadvertise = '{wrong}'"));
        assert!(found[0].starts_with("p.toml:2: advertise: "), "{found:?}");
    }
}

#[test]
fn the_ingress_subnet_is_one_that_a_network_can_have() {
    let config = from("insecure = true\ningress_subnet = '10.96.0.0/16'", &[], &[]);
    let subnet = config.expect("it is sound").ingress_subnet;
    assert_eq!(subnet, "10.96.0.0/16".parse().ok());
    let found = problems("insecure = true\ningress_subnet = '10.96.0.1/16'");
    assert_eq!(
        found,
        [
            "p.toml:2: ingress_subnet: 10.96.0.1/16 is a host address, not a network; write 10.96.0.0/16"
        ]
    );
}

#[test]
fn ports_may_not_meet() {
    let found = problems("key_file = '/key'\ngossip_port = 4789\nhttp = '0.0.0.0:4789'");
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("data_path_port: port 4789/udp is already used by gossip_port"));
    assert!(found[1].starts_with("p.toml:3: http: port 4789/tcp is already used by gossip_port"));
}

#[test]
fn broken_toml_names_its_lines() {
    let found = problems("insecure = true\nname = \ncluster = 'a\n");
    assert!(found[0].starts_with("p.toml:2: "), "{found:?}");
    assert!(found.iter().any(|p| p.starts_with("p.toml:3: ")), "{found:?}");
    let twice = problems("insecure = true\ninsecure = false");
    assert!(twice[0].starts_with("p.toml:2: duplicate key"), "{twice:?}");
}

#[test]
fn numbers_keep_their_radix() {
    let config = from("insecure = true\ngossip_port = 0x1f40", &[], &[]).expect("it is sound");
    assert_eq!(config.gossip_port, 8000);
}

#[test]
fn sockets_and_names_have_their_lengths() {
    let long = "x".repeat(108);
    let found = problems(&format!("insecure = true\nsocket = '/{long}'\nname = '{long}'"));
    assert!(found[0].contains("is longer than 63 characters"), "{found:?}");
    assert!(found[1].contains("limited to 107"), "{found:?}");
    let lines = problems("insecure = true\ncluster = \"a\\nb\"");
    assert!(!lines[0].contains('\n'), "{lines:?}");
}

proptest! {
    #[test]
    fn no_text_breaks_the_reader(text in "\\PC{0,200}", key in 0..ConfigKey::ALL.len(), value in any::<String>()) {
        let name = ConfigKey::ALL[key].name();
        for toml in [text.clone(), format!("{name} = {text}"), format!("{name} = '{text}'\n[{text}]")] {
            let layer = parse_toml(&toml, "p.toml");
            if let Err(problems) = resolve([layer], &Fake::default()) {
                prop_assert!(problems.iter().all(|p| !p.remedy.is_empty() && !p.to_string().contains('\n')));
            }
        }
        let mut flags = Layer::default();
        flags.set_flag(ConfigKey::ALL[key], value.clone());
        let env = parse_env([(ConfigKey::ALL[key].variable(), value)]);
        let _ = resolve([env, flags], &Fake::default());
    }
}

#[test]
fn profiles_for_firewalls_name_the_default_ports() {
    let ufw = include_str!("../../../deploy/ufw/portolan");
    let firewalld = [
        include_str!("../../../deploy/firewalld/portolan.xml"),
        include_str!("../../../deploy/firewalld/portolan-docker.xml"),
    ];
    let profiles = ["[Portolan]", "[Portolan Docker]"];
    for ((docker, profile), service) in ["false", "true"].into_iter().zip(profiles).zip(firewalld) {
        let toml = format!("key_file = '/key'\ndocker = {docker}");
        let config = from(&toml, &[], &[]).expect("it is sound");
        let (gossip, overlay) = (config.gossip_port, config.data_path_port);
        let tunnel = config.wireguard_port;
        let section = ufw.split("\n\n").find(|section| section.starts_with(profile));
        let ports = format!("\nports={gossip}/tcp|{gossip},{tunnel},{overlay}/udp");
        assert!(section.is_some_and(|section| section.trim_end().ends_with(&ports)), "{profile}");
        let ports = [("tcp", gossip), ("udp", gossip), ("udp", overlay), ("udp", tunnel)];
        let ports = ports
            .map(|(protocol, port)| format!("  <port protocol=\"{protocol}\" port=\"{port}\"/>"));
        let named = service.lines().filter(|line| line.contains("<port "));
        assert!(named.eq(ports.iter().map(String::as_str)), "{service}");
    }
}

#[test]
fn beside_docker_the_ports_of_a_swarm_are_left_to_it() {
    let ports = |toml: &str, there: &'static str| {
        let mut machine = Fake::default();
        machine.files.insert(there.to_owned().leak(), (String::new(), 0o660));
        let toml = format!("key_file = '/key'\n{toml}");
        let config = resolve([parse_toml(&toml, "p.toml")], &machine).expect("it is sound");
        (config.gossip_port, config.data_path_port)
    };
    let (alone, beside) = ((7946, 4789), (7948, 4799));
    assert_eq!(ports("", "/run/other.sock"), alone);
    assert_eq!(ports("", "/var/run/docker.sock"), beside);
    // The engine has not started yet.
    assert_eq!(ports("", "/var/lib/docker/swarm"), beside);
    assert_eq!(ports("docker = '/run/other.sock'", "/run/other.sock"), beside);
    assert_eq!(ports("docker = false", "/var/run/docker.sock"), alone);
    assert_eq!(ports("gossip_port = 7000", "/var/run/docker.sock"), (7000, 4799));
    let found = problems("key_file = '/key'\ndocker = 'tcp://10.0.0.1:2375'");
    assert!(found[0].contains("is not the path of a unix socket"), "{found:?}");
}

#[test]
fn the_labels_that_count_are_chosen_by_a_word() {
    let key = (ConfigKey::KeyFile, "/key");
    let labels =
        |word| from("", &[("PORTOLAN_LABELS", word)], &[key]).map(|config| config.labels.source);
    assert_eq!(labels("off"), Ok(LabelSource::Off));
    assert_eq!(labels("images"), Ok(LabelSource::Images));
    assert_eq!(
        labels("image"),
        Err(vec![
            "PORTOLAN_LABELS: 'image' is not a source of labels; did you mean images?".to_owned()
        ])
    );
}

#[test]
fn ignored_labels_must_exist() {
    let ignored = |list: &str| {
        from(&format!("ignored_labels = {list}"), &[], &[(ConfigKey::KeyFile, "/key")])
            .map(|config| config.labels.ignored)
    };
    let names = ["publish".to_owned(), "idle_timeout".to_owned()];
    assert_eq!(ignored("['portolan.publish', 'idle-timeout']"), Ok(names.into()));
    let message = "is not a label; did you mean publish?";
    assert!(ignored("['publsh']").is_err_and(|told| told[0].ends_with(message)));
}
