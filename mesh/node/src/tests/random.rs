//! Random inputs for three nodes. Each refresh compares itself with one from scratch. This adds that the steps' changes
//! add up to the node's records.

use portolan_docker::{DesiredTask, Origin};
use portolan_model::{EndpointMode, Exposure, RecordKey};
use proptest::{collection::vec, prelude::*, sample::select};

use super::{
    docker::{by_labels, hear_from, known, service, task},
    *,
};

const NAMES: [&str; 4] = ["web", "db", "api", "cache"];

#[derive(Debug, Clone)]
enum Input {
    /// Applies a stack with these services and ports. The flags ask for pruning, and for `dnsrr`.
    Apply(Vec<(&'static str, u16)>, bool, bool),
    Remove(&'static str),
    AddTask(&'static str),
    RemoveTask,
    /// A manager's engine has these services, each with its version, its port, and whether a container runs here.
    Swarm(Vec<(&'static str, u64, u16, bool)>),
    /// An engine without a Swarm has containers with these labels.
    Labels(Vec<(&'static str, u16)>),
    /// A service gets the VIP of another one, as if two nodes had chosen it at once.
    CopyVip(&'static str, &'static str),
    OpenPorts(u16),
    /// The records of this node arrive. The flag is false if its agent is away.
    Hear(usize, bool),
    Forget(usize),
    Restart,
    Wait(u64),
}

fn input() -> impl Strategy<Value = Input> {
    let name = || select(&NAMES[..]);
    let port = || select(&[0, 8080, 8081, 8082][..]);
    prop_oneof![
        3 => (vec((name(), port()), 0..3), any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(services, prune, is_dnsrr)| Input::Apply(services, prune, is_dnsrr)),
        1 => name().prop_map(Input::Remove),
        2 => name().prop_map(Input::AddTask),
        1 => Just(Input::RemoveTask),
        2 => vec((name(), 1..4_u64, port(), any::<bool>()), 0..3).prop_map(Input::Swarm),
        2 => vec((name(), port()), 0..3).prop_map(Input::Labels),
        1 => (name(), name()).prop_map(|(from, to)| Input::CopyVip(from, to)),
        1 => (80..82_u16).prop_map(Input::OpenPorts),
        8 => (0..3_usize, prop::bool::weighted(0.9)).prop_map(|(from, is_alive)| Input::Hear(from, is_alive)),
        1 => (0..3_usize).prop_map(Input::Forget),
        1 => Just(Input::Restart),
        2 => select(&[1000, 31_000, 601_000, 8 * 86_400_000][..]).prop_map(Input::Wait),
    ]
}

/// Keeps the first of the items with one name, as stack files and engines do.
fn distinct<T>(items: Vec<T>, name: impl Fn(&T) -> &'static str) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.into_iter().filter(|item| seen.insert(name(item))).collect()
}

fn on_app() -> Vec<ServiceNetwork> {
    vec![ServiceNetwork { name: app(), aliases: Vec::new(), vip: None }]
}

struct World {
    nodes: [Node; 3],
    /// The sum of each node's steps.
    published: [BTreeMap<RecordKey, Record>; 3],
    now_ms: u64,
}

impl World {
    fn take(&mut self, at: usize, input: Input) {
        let now_ms = self.now_ms;
        let ids = self.nodes.each_ref().map(|node| node.identity.id);
        let node = &mut self.nodes[at];
        match input {
            Input::Apply(services, prune, is_dnsrr) => {
                let mut stack = stack(&distinct(services, |service| service.0));
                for service in stack.services.iter_mut().filter(|_| is_dnsrr) {
                    service.endpoint_mode = EndpointMode::Dnsrr;
                }
                drop(node.apply(&stack, prune, now_ms));
            }
            Input::Remove(name) => drop(node.remove(name, now_ms)),
            Input::AddTask(service) => {
                let id = format!("t{at}-{now_ms}");
                let place = TaskLocator::Netns(format!("/run/netns/{id}").into());
                drop(node.add_task(id.parse().unwrap(), service, place, None, None, None));
            }
            Input::RemoveTask => drop(node.state.tasks.pop_first()),
            Input::Swarm(services) => {
                let mut wanted = known(&[], &[]);
                for (name, version, port, runs_here) in distinct(services, |service| service.0) {
                    let mut declared = service(name, version, port);
                    declared.service.networks = on_app();
                    wanted.services.push(declared);
                    let container =
                        DesiredTask { checked: false, ..task(&format!("{name}{at}"), name) };
                    wanted.tasks.extend(runs_here.then_some(container));
                }
                hear_from(node, Some(&format!("e{at}")), wanted, now_ms);
            }
            Input::Labels(services) => {
                let mut wanted = known(&[], &[]);
                for (name, port) in distinct(services, |service| service.0) {
                    let started_ms = NOW + u64::from(port);
                    let mut declared = by_labels(name, started_ms);
                    declared.service.ports[0].published = port;
                    declared.service.networks = on_app();
                    let exposure = Some(Exposure::of(&declared.service));
                    wanted.tasks.push(DesiredTask {
                        origin: Origin::Engine,
                        labels: Some(Labelled { started_ms, exposure, ..Labelled::default() }),
                        ..task(&format!("{name}{at}"), name)
                    });
                    wanted.services.push(declared);
                    wanted.labelled_networks.insert(app());
                }
                hear_from(node, None, wanted, now_ms);
            }
            Input::CopyVip(from, to) => {
                let source = node.snapshot().find_service(from);
                let vip = source.and_then(|view| view.service.networks.first()?.vip);
                let own = node.state.services.get_mut(&to.parse::<ServiceId>().unwrap());
                if let Some(own) = own.map(Arc::make_mut) {
                    own.networks.iter_mut().for_each(|place| place.vip = vip);
                    own.spec_version += 1;
                }
            }
            Input::OpenPorts(port) => {
                for (id, (started_ms, _)) in node.tracked_runs() {
                    let reading = PortReading { started_ms, tcp: Some(vec![port]) };
                    node.observed.port_readings.insert(id, reading);
                }
            }
            Input::Hear(from, is_alive) if from != at => {
                let records = self.published[from].values().cloned();
                node.catalog().set_owner(ids[from], is_alive, records);
            }
            Input::Forget(other) if other != at => drop(node.catalog().remove_owner(&ids[other])),
            Input::Hear(..) | Input::Forget(_) => {}
            Input::Restart => {
                *node = Node::new(node.identity.clone(), node.settings.clone(), node.state.clone());
                node.set_synced(now_ms);
                self.published[at].clear();
            }
            Input::Wait(ms) => self.now_ms += ms,
        }
        self.now_ms += 1;
    }

    fn step(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        for id in node.wanted_attachments().keys() {
            node.set_attached(id, AttachState::Attached);
        }
        for (key, record) in node.step(self.now_ms, |_| None).records {
            match record {
                Some(record) => self.published[at].insert(key, record),
                None => self.published[at].remove(&key),
            };
        }

        let all = node.records(self.now_ms).into_iter().map(|record| (record.key(), record));
        assert_eq!(self.published[at], all.collect());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_change_is_missed(inputs in vec((0..3_usize, input()), 1..60)) {
        let mut nodes = [node("n1"), node("n2"), node("n3")];
        for node in &mut nodes {
            node.settings.hold_ms = 30_000;
        }
        exchange(&mut nodes, NOW);

        let mut world = World { nodes, published: Default::default(), now_ms: NOW };
        (0..3).for_each(|at| world.step(at));
        for (at, input) in inputs {
            world.take(at, input);
            world.step(at);
        }
    }
}
