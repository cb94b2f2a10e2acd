//! Reports ports in flood mode, and a nearly full flow table.

use std::collections::BTreeMap;

use portolan_api::{Code, Problem, Subject};
use portolan_ebpf::EbpfPlane;
use portolan_plane::{Frontend, Planes};
use portolan_relay::Relay;

const FLOODED: &str =
    "was in flood mode in the last 20 s, so failed connections may not be retried on another task";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overload {
    /// The frontends in flood mode, with the names of their services.
    pub flooded: BTreeMap<Frontend, String>,
    is_table_full: bool,
}

impl Overload {
    /// Reads the fast path. Returns true if anything has changed. After an error the last state stays.
    pub(crate) fn update(&mut self, planes: &mut Planes<Relay, EbpfPlane>) -> bool {
        let Ok(flooded) = planes.fast_path_mut().map(EbpfPlane::flooded).transpose() else {
            return false;
        };
        let named = flooded.into_iter().flatten().filter_map(|frontend| {
            let name = planes.desired_state().get(&frontend)?.service_name.clone();
            Some((frontend, name))
        });
        let now = Self {
            flooded: named.collect(),
            is_table_full: planes.fast_path().is_some_and(EbpfPlane::was_nearly_full),
        };
        std::mem::replace(self, now) != *self
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        let flooded = self.flooded.iter().map(|(frontend, name)| {
            let observed = format!("{frontend} {FLOODED}");
            Problem::new(Code::PortFlooded, Subject::service(name), observed)
        });
        let full = "the fast path's table of established flows was nearly full in the last minute, and additional connections may break";
        flooded.chain(self.is_table_full.then(|| Problem::of_node(Code::FlowTableFull, full)))
    }
}
