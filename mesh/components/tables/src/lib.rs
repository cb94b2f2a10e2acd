//! Keeps Portolan's tables of nftables in force, on the node and in its containers.
//!
//! The other components only write their tables. `portolan_netfilter::Keeper` notices what another program changes, and restores it.

use std::sync::Arc;

use anyhow::Context as _;
use base::Tasks;
use portolan_api::{Code, Problem};
use portolan_netfilter::Keeper;
use tokio::task::block_in_place;

/// The handle to this component.
#[derive(Debug, Clone)]
pub struct Tables(Arc<Keeper>);

impl Tables {
    /// Adds the component's task. `report` gets the text of an event for each restored table.
    pub fn new(report: impl Fn(String) + Send + 'static, tasks: &mut Tasks) -> Self {
        let keeper = Arc::new(Keeper::of_node());
        let tables = Self(Arc::clone(&keeper));
        let ends = tasks.ends();
        tasks.add("the nftables table keeper", async move {
            keeper.start(report).context("cannot start a thread")?;
            ends.cancelled().await;
            Ok(())
        });
        tables
    }

    /// Returns a problem for each table that cannot be checked or restored.
    pub fn problems(&self) -> Vec<Problem> {
        let failures = self.0.failures().into_iter();
        failures.map(|failure| Problem::of_node(Code::NetfilterFailed, failure)).collect()
    }

    /// Compares every table and all its elements with what was written. Blocks, beside long block lists for seconds.
    pub fn differences(&self) -> Vec<String> {
        block_in_place(|| self.0.differences())
    }

    /// Ends all restoring. Call this before tables are removed.
    pub fn stop(&self) {
        block_in_place(|| self.0.stop());
    }
}
