use std::{collections::BTreeMap, net::IpAddr, sync::Mutex, time::Duration};

use portolan_fixtures::{context, sandbox};
use portolan_model::{CompiledPolicy, Snapshot};
use sandboxes::{Netns, NetnsError};

use super::{enforcer::CHECK_INTERVAL, kernel::Kernel, *};

/// The last numbers of the containers' addresses.
const DB: u8 = 2;
const API: u8 = 3;
const ADMIN: u8 = 4;

#[derive(Default)]
struct FakeKernel {
    filters: Mutex<BTreeMap<u64, CompiledPolicy>>,
    /// The error of all operations.
    fault: Option<NetnsError>,
}

impl Kernel for FakeKernel {
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError> {
        self.fault.clone().map_or(Ok(self.filters.lock().unwrap().contains_key(&netns.inode)), Err)
    }

    fn set_filter(&self, netns: &Netns, policy: Option<&CompiledPolicy>) -> Result<(), NetnsError> {
        self.has_filter(netns)?;
        let mut filters = self.filters.lock().unwrap();
        filters.remove(&netns.inode);
        filters.extend(policy.map(|policy| (netns.inode, policy.clone())));
        Ok(())
    }
}

/// A node with the containers `db`, `api` and `admin`.
struct Node {
    kernel: FakeKernel,
    enforcer: Enforcer,
    snapshot: Snapshot,
    inventory: Inventory,
    status: Status,
    now: Instant,
}

impl Node {
    /// Returns a node on which only `api` may call `db`.
    fn new() -> Self {
        let now = Instant::now();
        let mut node = Self {
            kernel: FakeKernel::default(),
            enforcer: Enforcer::new(now),
            snapshot: (*context().snapshot).clone(),
            inventory: Inventory::default(),
            status: Status::new(),
            now,
        };
        node.declare(Some("api"));
        assert_eq!((node.callers(), node.problems()), (Some(vec![API]), String::new()));
        node
    }

    fn declare(&mut self, from: Option<&str>) {
        let all =
            [sandbox("db", DB, from), sandbox("api", API, None), sandbox("admin", ADMIN, None)];
        for record in all.iter().filter_map(|it| it.record.clone()) {
            self.snapshot
                .containers
                .insert((record.id.clone(), self.snapshot.me), Arc::new(record));
        }
        self.inventory = Inventory { all: Arc::new(all.into()), is_complete: true };
        self.step();
    }

    fn step(&mut self) {
        if let Some(status) =
            self.enforcer.step(&self.kernel, &self.snapshot, &self.inventory, self.now)
        {
            self.status = status;
        }
    }

    /// Lets time pass without news. The enforcer runs only if it has asked for it.
    fn wait(&mut self, time: Duration) {
        self.now += time;
        if self.enforcer.next_check().is_some_and(|at| at <= self.now) {
            self.step();
        }
    }

    /// Returns the callers that the filter of `db` allows, or `None` without a filter.
    fn callers(&self) -> Option<Vec<u8>> {
        let grants = self.kernel.filters.lock().unwrap().get(&DB.into())?.from.clone()?;
        let is_allowed = |last: &u8| {
            grants.iter().any(|it| it.known.contains(&IpAddr::from([172, 17, 0, *last])))
        };
        Some([API, ADMIN].into_iter().filter(is_allowed).collect())
    }

    fn problems(&self) -> String {
        problems(&self.snapshot, &self.status, &[], &BTreeSet::new())
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    /// Returns true if a clean-up would still visit `db`.
    fn lists_db(&self) -> bool {
        let before = [PathBuf::from(format!("/netns/{DB}"))].into();
        self.enforcer.filtered_namespaces(&self.inventory, &before) == before
    }
}

#[test]
fn a_change_that_fails_is_reported_and_tried_until_it_works() {
    let mut node = Node::new();
    node.kernel.fault = Some(NetnsError::Failed("no memory".into()));
    node.declare(Some("admin"));
    for _ in 0..3 {
        assert_eq!(node.callers(), Some(vec![API]));
        assert_eq!(node.problems(), "task db: its rules are not enforced: no memory");
        node.wait(CHECK_INTERVAL);
    }
    node.kernel.fault = None;
    node.wait(CHECK_INTERVAL);
    assert_eq!((node.callers(), node.problems()), (Some(vec![ADMIN]), String::new()));
}

#[test]
fn a_removal_that_fails_is_tried_again_and_not_forgotten() {
    let mut node = Node::new();
    node.kernel.fault = Some(NetnsError::Failed("no memory".into()));
    node.declare(None);
    assert!(node.callers().is_some() && node.lists_db());
    node.kernel.fault = None;
    node.wait(CHECK_INTERVAL);
    assert!(node.callers().is_none() && !node.lists_db());
    assert_eq!(node.enforcer.next_check(), None, "a node without rules is idle");
}

#[test]
fn a_container_that_has_ended_is_no_problem() {
    let mut node = Node::new();
    node.kernel.fault = Some(NetnsError::Ended);
    node.declare(Some("admin"));
    assert_eq!(node.problems(), "");
}

#[test]
fn a_lost_filter_returns_at_the_next_check() {
    let mut node = Node::new();
    node.kernel.filters.lock().unwrap().clear();
    node.step();
    assert_eq!(node.callers(), None, "other steps do not enter the namespaces");
    node.wait(CHECK_INTERVAL);
    assert_eq!(node.callers(), Some(vec![API]));
}

#[test]
fn a_new_agent_keeps_the_filters_until_it_knows_the_engine_and_the_cluster() {
    let mut node = Node::new();
    (node.enforcer, node.inventory) = (Enforcer::new(node.now), Inventory::default());
    node.step();
    assert!(node.callers().is_some() && node.lists_db());
    node.snapshot.synced = false;
    node.declare(None);
    assert!(node.callers().is_some());
    node.snapshot.synced = true;
    node.step();
    assert_eq!(node.callers(), None);
}

#[test]
fn a_container_that_cannot_have_a_filter_is_reported() {
    let mut node = Node::new();
    Arc::make_mut(&mut node.inventory.all)[0].record.as_mut().unwrap().has_own_kernel = true;
    node.step();
    assert!(node.problems().ends_with("a kernel of its own"));
    Arc::make_mut(&mut node.inventory.all)[0].netns = Err(NetnsError::HostNetwork);
    node.step();
    assert!(node.problems().ends_with("the node's own network"));
    Arc::make_mut(&mut node.inventory.all)[0].netns = Err(NetnsError::Failed("no memory".into()));
    node.step();
    assert!(node.problems().ends_with("no memory") && node.lists_db());
}

#[test]
fn explain_agrees_with_the_filter() {
    let node = Node::new();
    let is_allowed = |from| verdicts(&node.snapshot, from, "db:5432").unwrap()[0].allowed;
    assert!(is_allowed("api") && !is_allowed("admin"));
}
