//! The commands and the state that the handle and the driver share.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use portolan_model::NodeId;
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use super::Tunnel;
use crate::{config::Limits, encryption::Secrets, keyring::Keyring, stats::Stats, view::View};

/// A request from the handle to the driver.
#[derive(Debug)]
pub(crate) enum Command {
    Join(Vec<SocketAddr>),
    Leave(oneshot::Sender<()>),
    Pause(Duration, oneshot::Sender<()>),
    Keys(Keyring),
    Secrets(oneshot::Sender<Secrets>),
    Tunnel(Tunnel),
    StreamAddress(NodeId, SocketAddr, oneshot::Sender<SocketAddr>),
    Greet(SocketAddr),
    LastHeard(NodeId, oneshot::Sender<Option<Duration>>),
    Stats(oneshot::Sender<Stats>),
}

/// The state that the handle and the driver share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) failures: watch::Receiver<crate::Failures>,
    pub(crate) commands: mpsc::Sender<Command>,
    /// Lets one change of the keys happen at a time.
    pub(crate) key_changes: Arc<Mutex<()>>,
    pub(crate) records: watch::Sender<Option<BTreeMap<Bytes, Bytes>>>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) rejected: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) local: SocketAddr,
}
