//! Selects the part of the map that the status page shows.

use std::collections::{BTreeMap, BTreeSet};

use portolan_api::{ClusterMap, MapRow, Unanswered};
use portolan_model::{Directory, Rules, Snapshot};
use serde::{Deserialize, Serialize};

use crate::layout::{CallGraph, Drawing, LayoutCache, Vertex};

/// The calls that a reader wants to see.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Only the calls from and to this service or container.
    service: Option<String>,
    /// Only the calls from and to this stack.
    stack: Option<String>,
    /// Also the calls of services and containers that no longer exist. Failing calls are always shown.
    removed: bool,
}

/// A part of the map, with its drawing.
#[derive(Debug, Serialize)]
pub struct MapView {
    rows: Vec<MapRow>,
    missing: Vec<Unanswered>,
    /// The services and containers in the selection that no longer exist, even if their rows are left out.
    removed: BTreeSet<String>,
    /// All stacks of the cluster.
    stacks: BTreeSet<String>,
    /// The rules of the selected service, one entry for each way in which its containers differ. `None` stands for no rules.
    rules: Vec<Option<Rules>>,
    /// The drawing, or the reason why there is none.
    drawing: Result<Drawing, String>,
}

impl MapView {
    /// Selects the rows and draws them. Blocks for up to a few seconds.
    pub fn new(
        map: ClusterMap,
        snapshot: &Snapshot,
        selection: &Selection,
        layouts: &mut LayoutCache,
    ) -> Self {
        let directory = Directory::of(snapshot);
        let stacks: BTreeMap<&str, Option<&String>> =
            directory.workloads().iter().map(|it| (it.name(), it.project.as_ref())).collect();
        let stack_of = |name: &str| stacks.get(name).copied().flatten();
        let is_selected = |name: &String| {
            selection.service.as_ref().is_none_or(|it| it == name)
                && selection.stack.as_ref().is_none_or(|it| Some(it) == stack_of(name))
        };
        let mut rows = map.rows;
        rows.retain(|row| is_selected(&row.from) || is_selected(&row.to));
        let names = rows.iter().flat_map(|row| [&row.from, &row.to]);
        let removed: BTreeSet<String> = names
            .filter(|name| !is_placeholder(name) && !stacks.contains_key(name.as_str()))
            .cloned()
            .collect();
        rows.retain(|row| {
            selection.removed
                || row.failing
                || !(removed.contains(&row.from) || removed.contains(&row.to))
        });
        // These may be the addresses of clients.
        for row in &mut rows {
            row.outside.clear();
        }

        let vertex = |name: &String, is_destination: bool| Vertex {
            stack: stack_of(name).cloned(),
            name: name.clone(),
            is_sink: is_destination && is_placeholder(name),
        };
        let graph: CallGraph =
            rows.iter().map(|row| [vertex(&row.from, false), vertex(&row.to, true)]).collect();
        Self {
            rows,
            missing: map.missing,
            removed,
            stacks: stacks.into_values().flatten().cloned().collect(),
            rules: selection
                .service
                .as_ref()
                .map(|name| rules_of(&directory, name))
                .unwrap_or_default(),
            drawing: layouts.draw(graph),
        }
    }
}

fn is_placeholder(name: &str) -> bool {
    [MapRow::OUTSIDE, MapRow::UNKNOWN, MapRow::OTHER].contains(&name)
}

/// Returns the distinct rules of a service's containers, or its declared rules if it has no container.
fn rules_of(directory: &Directory, name: &str) -> Vec<Option<Rules>> {
    let named = directory.workloads().iter().filter(|it| it.name() == name);
    let (running, declared): (Vec<_>, Vec<_>) = named.partition(|it| it.place.is_some());
    let mut all = Vec::new();
    for workload in if running.is_empty() { declared } else { running } {
        let rules = workload.rules.clone().filter(Rules::restricts);
        if !all.contains(&rules) {
            all.push(rules);
        }
    }
    all
}
