//! The labels by which Compose names its containers.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::observed::Container;

pub(crate) const PROJECT_LABEL: &str = "com.docker.compose.project";
pub(crate) const SERVICE_LABEL: &str = "com.docker.compose.service";
pub(crate) const NUMBER_LABEL: &str = "com.docker.compose.container-number";
const IMAGE_LABEL: &str = "com.docker.compose.image";

impl Container {
    /// Returns the project and the service in the labels.
    pub(crate) fn compose_service(&self) -> Option<(String, String)> {
        let label = |name| self.labels.get(name).filter(|text| !text.is_empty()).cloned();
        label(PROJECT_LABEL).zip(label(SERVICE_LABEL))
    }

    /// Returns true if the labels of Compose cannot come from the image. An image knows neither its own id nor the name of
    /// its container.
    pub(crate) fn proves_compose(&self) -> bool {
        let named = self.compose_service().zip(self.labels.get(NUMBER_LABEL));
        named.is_some_and(|((project, service), number)| {
            let has_name = |joint| self.name == [&*project, &service, number].join(joint);
            has_name("-")
                || has_name("_")
                || !self.image_id.is_empty() && self.labels.get(IMAGE_LABEL) == Some(&self.image_id)
        })
    }
}

/// Returns the projects and services in the engine's list of containers.
pub(crate) fn services(list: &[Value]) -> BTreeSet<(String, String)> {
    let services = list.iter().filter_map(|container| {
        let label = |name| Some(container.get("Labels")?.get(name)?.as_str()?.to_owned());
        label(PROJECT_LABEL).zip(label(SERVICE_LABEL))
    });
    services.collect()
}

/// Returns the projects in the same list that have a container which is about to start.
pub(crate) fn starting_projects(list: &[Value]) -> BTreeSet<String> {
    let starting = list.iter().filter(|container| {
        container.get("State").is_some_and(|it| it == "created" || it == "restarting")
    });
    starting
        .filter_map(|it| Some(it.get("Labels")?.get(PROJECT_LABEL)?.as_str()?.to_owned()))
        .collect()
}
