//! The containers that do not run. They are only listed, and never inspected.

use std::collections::BTreeSet;

use portolan_model::{Service, ServiceId};
use portolan_provider::Labels;
use serde_json::Value;

use crate::{
    NAME_LABEL,
    compose::{PROJECT_LABEL, SERVICE_LABEL},
};

/// Returns the services in the engine's list of containers that have a default name and publish a port at a loopback address.
/// The list calls a container running for a moment after its end, so the state does not count.
pub(crate) fn loopback_services(list: &[Value]) -> BTreeSet<ServiceId> {
    list.iter().filter_map(loopback_service).collect()
}

fn loopback_service(container: &Value) -> Option<ServiceId> {
    let labels = container.get("Labels")?.as_object()?;
    if labels.contains_key(NAME_LABEL) {
        return None;
    }
    let label = |name| labels.get(name)?.as_str();
    let name = match label(PROJECT_LABEL).zip(label(SERVICE_LABEL)) {
        Some((project, service)) => format!("{project}_{service}"),
        None => container.pointer("/Names/0")?.as_str()?.trim_start_matches('/').to_owned(),
    };

    let mut service = Service::new(name.parse().ok()?);
    let texts = labels.iter().filter_map(|(name, text)| Some((name.as_str(), text.as_str()?)));
    Labels::apply(texts, "", &mut service);
    has_loopback_port(&service).then_some(service.id)
}

pub(crate) fn has_loopback_port(service: &Service) -> bool {
    service.ports.iter().any(|port| port.address.is_some_and(|ip| ip.is_loopback()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_default_names_with_a_loopback_port_count() {
        let local = "127.0.0.1:6379:6379";
        let list = [
            json!({"Names": ["/redis"], "Labels": {"portolan.publish": local}}),
            json!({"Labels": {"portolan.publish": local, PROJECT_LABEL: "shop", SERVICE_LABEL: "db"}}),
            json!({"Names": ["/public"], "Labels": {"portolan.publish": "6379:6379"}}),
            json!({"Names": ["/named"], "Labels": {"portolan.publish": local, NAME_LABEL: "cache"}}),
        ];
        let found = loopback_services(&list);
        assert!(found.iter().map(ServiceId::as_str).eq(["redis", "shop_db"]), "{found:?}");
    }
}
