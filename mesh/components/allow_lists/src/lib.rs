//! The cluster's named allow lists, which services refer to as `@NAME`.
//!
//! Every node has the index of all lists (`index.rs`) and their entries, and stores both (`store.rs`). A command sends the new index
//! to all members (`commands.rs`, `exchange.rs`), and `sync.rs` repairs what one of them has missed. `contents.rs` fetches the
//! entries. This component passes the lists to the planes, and offers them to the packet filter for the engine's ports.
//!
//! A list that a node lacks allows nobody there. Nothing is shared with the bans' ledger, files or requests,
//! so that no agent can take an allow list for a block list.

mod commands;
mod contents;
mod exchange;
mod index;
mod report;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod users;

use std::{net::IpAddr, path::Path, time::Instant};

use base::{Inputs, Tasks, publish};
use forwarding::{Forwarding, planes::PlaneHandle};
use ipnetwork::IpNetwork;
use peers::Peers;
use portolan_api::Unanswered;
use portolan_gossip::Member;
use sandboxes::{Inventory, Sandboxes};
use tokio::sync::watch;

use report::Progress;
use store::{State, Store};

pub use contents::AllowListPageRequest;
pub use exchange::AllowListsRequest;
pub use portolan_plane::AllowLists;
pub use store::UnsavedAllowLists;
pub use sync::DIGEST_KEY;
pub use users::AllowListUsersRequest;

/// The name of the component's tasks.
pub const TASK: &str = "the allow lists";

/// The handle to this component.
#[derive(Clone)]
pub struct NamedLists {
    inputs: Inputs,
    peers: Peers,
    plane: PlaneHandle,
    inventory: watch::Receiver<Inventory>,
    state: watch::Sender<State>,
    lists: watch::Sender<AllowLists>,
    digest: watch::Sender<String>,
    progress: watch::Sender<Progress>,
    started: Instant,
}

impl NamedLists {
    /// Reads the stored lists, and adds the component's tasks. Lists that the last agent left `unsaved` replace them.
    pub fn new(
        inputs: &Inputs,
        peers: &Peers,
        sandboxes: &Sandboxes,
        forwarding: &Forwarding,
        unsaved: Option<UnsavedAllowLists>,
        tasks: &mut Tasks,
    ) -> Self {
        let (store, state, errors) = Store::open(&inputs.config.state_dir);
        let state = unsaved.map_or(state, UnsavedAllowLists::into_state);
        for error in &errors {
            tracing::warn!("{error}");
        }
        let lost_index = errors.into_iter().next().filter(|_| state.index.is_empty());
        // The planes must have the lists before their first snapshot, or a restart would refuse allowed clients.
        forwarding.plane.set_allow_lists(state.lists());

        let lists = Self {
            inputs: inputs.clone(),
            peers: peers.clone(),
            plane: forwarding.plane.clone(),
            inventory: sandboxes.inventory.clone(),
            lists: watch::Sender::new(state.lists()),
            digest: watch::Sender::new(state.index.digest()),
            state: watch::Sender::new(state),
            progress: watch::Sender::new(Progress { lost_index, ..Progress::default() }),
            started: Instant::now(),
        };
        tasks.add_endless(TASK, lists.clone().save(store));
        tasks.add_endless(TASK, lists.clone().fetch_contents());
        tasks.add_endless(TASK, lists.clone().follow_members());
        lists
    }

    /// Returns the lists to apply. The channel has the stored ones from the start.
    pub fn lists(&self) -> watch::Receiver<AllowLists> {
        self.lists.subscribe()
    }

    /// Reports that the packet filter for the engine's ports has applied a value of [`Self::lists`], or why it has not. Commands
    /// wait for this, so call it for every value, even if no port uses a list.
    pub fn confirm_filter(&self, applied: AllowLists, result: Result<(), String>) {
        self.progress.send_modify(|progress| progress.filtered = Some((applied, result)));
    }

    /// Returns the value that the node has to publish under [`DIGEST_KEY`], unless it is empty.
    pub fn digest(&self) -> watch::Receiver<String> {
        self.digest.subscribe()
    }

    /// Returns a function that returns the lists unless the disk has them. It works after the tasks have ended.
    pub fn unsaved(&self) -> impl FnOnce() -> Option<UnsavedAllowLists> + use<> {
        let (state, progress) = (self.state.subscribe(), self.progress.subscribe());
        move || {
            let state = state.borrow().clone();
            let is_saved = progress.borrow().saved == Some((state.revision, Ok(())));
            (!is_saved).then(|| UnsavedAllowLists::of(&state))
        }
    }

    /// Returns true if a member may have later lists than the planes of this node.
    pub fn may_lag(&self) -> bool {
        let state = self.state();
        let differing = self.differing_members(&state.index.digest());
        state.lacking().next().is_some() || differing.iter().any(|(.., digest)| !digest.is_empty())
    }

    /// Returns the narrowest entry of a list that contains a client.
    pub fn entry_of(&self, list: &str, client: IpAddr) -> Option<IpNetwork> {
        self.state().held.get(list)?.entry_of(client.to_canonical())
    }

    fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Changes the state, and passes the result on while it is locked, so that an earlier one cannot overtake it.
    fn change(&self, change: &mut dyn FnMut(&mut State)) {
        self.state.send_if_modified(|state| {
            let before = state.revision;
            change(state);

            let lists = state.lists();
            if *self.lists.borrow() != lists {
                self.plane.set_allow_lists(lists.clone());
                self.lists.send_replace(lists);
            }
            publish(&self.digest, state.index.digest());
            state.revision != before
        });
    }

    /// Returns the other members that may answer, and the nodes that are down.
    fn members(&self) -> (Vec<Member>, Vec<Unanswered>) {
        let view = self.inputs.view();
        let others = view.remaining().filter(|(id, _)| *id != view.me);
        let (active, down): (Vec<Member>, Vec<Member>) =
            others.map(|(_, member)| member.clone()).partition(|member| member.state.is_active());

        let down = down
            .iter()
            .map(|member| (member.name.clone(), format!("member {} is down", member.name)));
        let down = down.chain(self.peers.forgotten());
        (active, down.map(|(node, reason)| Unanswered { node, reason }).collect())
    }
}

/// Reads the lists that the last agent has stored. Leaves out those that cannot be read, and returns the errors. Blocks.
pub fn stored(state_dir: &Path) -> (AllowLists, Vec<String>) {
    let (_, state, errors) = Store::open(state_dir);
    (state.lists(), errors)
}

/// Removes the component's files. Call this after [`TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    store::remove(state_dir)
}
