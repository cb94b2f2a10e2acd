//! The state of the rules on this node, as other components and other nodes learn it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use portolan_api::Problem;
use portolan_model::{NetworkContext, Rules, TaskId};

use crate::filter::Filter;

/// The result of the enforcer's last step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    pub(crate) sandboxes: BTreeMap<TaskId, Enforcement>,
    pub(crate) problems: Vec<Problem>,
    /// The sandboxes that route packets for others.
    pub(crate) routers: BTreeSet<TaskId>,
}

/// The state of one sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Enforcement {
    /// The rules that it should have.
    pub rules: Option<Rules>,
    /// True if its service is unknown, and may have rules.
    pub is_unknown: bool,
    /// True if `from` refuses all calls to its virtual address.
    pub is_behind_ipvs: bool,
    pub network: NetworkContext,
    pub filter: Result<Filter, Obstacle>,
}

/// The reason why a sandbox has no [`Filter`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("its runtime has its own kernel")]
    OwnKernel,
    #[error(transparent)]
    Netns(sandboxes::NetnsError),
}

impl Status {
    /// Returns the files of the namespaces that have a filter.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = PathBuf> {
        self.sandboxes
            .values()
            .flat_map(|it| &it.filter)
            .filter(|it| it.exists())
            .map(|it| it.netns.at.path())
    }

    /// Returns the sandboxes that have a filter, with their rules as far as these are known.
    pub fn filtered(&self) -> BTreeMap<TaskId, Rules> {
        let all =
            self.sandboxes.iter().filter(|(_, it)| it.filter.as_ref().is_ok_and(Filter::exists));
        all.map(|(id, it)| (id.clone(), it.rules.clone().unwrap_or_default())).collect()
    }
}
