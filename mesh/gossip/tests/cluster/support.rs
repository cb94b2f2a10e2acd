//! Nodes for tests. Each has its own address in 127.0.0.0/8 and its own directory.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use portolan_gossip::{
    Config, Driver, DriverError, Gossip, Key, Keyring, Limits, Stats, Timing, Trust, View,
};
use portolan_model::NodeId;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The timeout of every wait.
const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) fn records(records: &[(&str, &str)]) -> BTreeMap<Bytes, Bytes> {
    let owned = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    records.iter().map(|(k, v)| (owned(k), owned(v))).collect()
}

/// The common state of a test's nodes.
pub(crate) struct Setup {
    key: Key,
    dir: tempfile::TempDir,
}

impl Setup {
    pub(crate) fn new() -> Self {
        Self { key: Key::generate().unwrap(), dir: tempfile::tempdir().unwrap() }
    }

    /// Configures a node. `host` must be unique among all tests, because they run at the same time.
    pub(crate) fn node(&self, name: &str, host: u8) -> Plan {
        let addr = format!("127.0.5.{host}:7946").parse().unwrap();
        Plan {
            config: Config {
                node: NodeId::of_name(name),
                name: name.to_owned(),
                bind: addr,
                advertise: addr,
                cluster: "test".to_owned(),
                join: Vec::new(),
                keyring: Some(Keyring::new(self.key.clone())),
                trust: Trust::default(),
                state_dir: self.dir.path().join(name),
                limits: Limits::default(),
                timing: Timing::default(),
            },
            dir: self.dir.path().to_owned(),
        }
    }
}

pub(crate) struct Plan {
    config: Config,
    dir: PathBuf,
}

impl Plan {
    pub(crate) fn addr(&self) -> SocketAddr {
        self.config.advertise
    }

    pub(crate) fn joining(self, nodes: &[&Node]) -> Self {
        let seeds: Vec<_> = nodes.iter().map(|node| node.addr).collect();
        self.seeds(&seeds)
    }

    pub(crate) fn seeds(mut self, seeds: &[SocketAddr]) -> Self {
        self.config.join = seeds.to_vec();
        self
    }

    pub(crate) fn keys(mut self, keyring: Option<Keyring>) -> Self {
        self.config.keyring = keyring;
        self
    }

    pub(crate) fn trust(mut self, trust: Trust) -> Self {
        self.config.trust = trust;
        self
    }

    pub(crate) fn cluster(mut self, cluster: &str) -> Self {
        cluster.clone_into(&mut self.config.cluster);
        self
    }

    pub(crate) fn advertise(mut self, addr: SocketAddr) -> Self {
        self.config.advertise = addr;
        self
    }

    pub(crate) fn fresh_disk(mut self) -> Self {
        self.config.state_dir = self.dir.join(format!("{}-fresh", self.config.name));
        self
    }

    pub(crate) fn boot(self, boot: u64) -> Self {
        fs::create_dir_all(&self.config.state_dir).unwrap();
        fs::write(self.config.state_dir.join("gossip.boot"), boot.to_string()).unwrap();
        self
    }

    pub(crate) async fn start(self) -> Node {
        let (id, addr) = (self.config.node, self.config.advertise);
        let (gossip, driver) = Gossip::start(self.config).await.unwrap();
        Node::run(id, addr, gossip, driver)
    }

    /// Starts a node that answers each question with the same bytes.
    pub(crate) async fn start_echo(self) -> Node {
        let (id, addr) = (self.config.node, self.config.advertise);
        let (gossip, mut driver) = Gossip::start(self.config).await.unwrap();
        let mut questions = driver.questions();
        let mut node = Node::run(id, addr, gossip, driver);
        node.tasks.spawn(async move {
            while let Some(question) = questions.recv().await {
                let bytes = question.bytes.clone();
                question.answer(bytes);
            }
            Ok(())
        });
        node
    }
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) gossip: Gossip,
    tasks: JoinSet<Result<(), DriverError>>,
}

impl Node {
    fn run(id: NodeId, addr: SocketAddr, gossip: Gossip, driver: Driver) -> Self {
        let mut tasks = JoinSet::new();
        tasks.spawn(driver.run(CancellationToken::new()));
        Self { id, addr, gossip, tasks }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.gossip.view().borrow().clone()
    }

    /// Stops the node without notice to the others, like a crash.
    pub(crate) async fn kill(mut self) {
        self.tasks.shutdown().await;
    }

    /// Waits until the driver ends, and returns its result.
    pub(crate) async fn ended(mut self) -> Result<(), DriverError> {
        let end = tokio::time::timeout(PATIENCE, self.tasks.join_next());
        end.await.expect("the driver ends").unwrap().unwrap()
    }

    pub(crate) async fn until(&self, what: &str, condition: impl Fn(&View) -> bool) {
        let mut views = self.gossip.view();
        let wait = views.wait_for(|view| condition(view));
        let met = tokio::time::timeout(PATIENCE, wait).await.is_ok();
        assert!(met, "waited for {what} in vain; view {:#?}", self.view());
    }

    pub(crate) async fn until_stats(&self, what: &str, condition: impl Fn(&Stats) -> bool) {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            let stats = self.gossip.stats().await;
            if condition(&stats) {
                return;
            }
            let now = tokio::time::Instant::now();
            assert!(now < deadline, "waited for {what} in vain: {stats:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until this node shows exactly these records of `owner`.
    pub(crate) async fn sees(&self, owner: &Node, wanted: &[(&str, &str)]) {
        let wanted = records(wanted);
        let what = format!("{wanted:?} of {}", owner.addr);
        self.until(&what, |view| {
            let owner = view.owners.get(&owner.id);
            owner.is_some_and(|owner| owner.visible && owner.records.iter().eq(&wanted))
        })
        .await;
    }
}
