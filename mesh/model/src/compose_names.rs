//! The short names of Compose's services, which several projects may use on one network.

use std::collections::{BTreeMap, BTreeSet};

use crate::{NetworkName, Service, Snapshot};

/// The short names in a snapshot, in lower case.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ComposeNames {
    /// For each network and name, the projects that have a service `PROJECT_NAME` there.
    projects: BTreeMap<NetworkName, BTreeMap<String, BTreeSet<String>>>,
    /// For each project and name, the full name of the project's own service, even if that has been removed.
    services: BTreeMap<String, BTreeMap<String, String>>,
}

impl ComposeNames {
    /// Collects the names.
    pub fn of(snapshot: &Snapshot) -> Self {
        let mut names = Self::default();
        for service in snapshot.removed_services.values() {
            names.add_own(service);
        }
        for view in snapshot.services.values() {
            names.add_own(&view.service);
            let Some((project, short)) = view.service.compose_name() else { continue };
            for network in &view.service.networks {
                let on_network = names.projects.entry(network.name.clone()).or_default();
                on_network
                    .entry(short.to_ascii_lowercase())
                    .or_default()
                    .insert(project.to_owned());
            }
        }
        names
    }

    /// Returns true if a service adds to the names.
    pub fn has_names_of(service: &Service) -> bool {
        service.stack.is_some() && service.is_of_labels()
    }

    /// Returns true if a name leads to a service of another project on a network.
    pub fn is_used_by_others(&self, network: &NetworkName, name: &str, project: &str) -> bool {
        let projects = self.projects.get(network).and_then(|names| names.get(name));
        projects.into_iter().flatten().any(|other| other != project)
    }

    /// Returns the full name of a project's own service.
    pub fn own_service(&self, project: &str, name: &str) -> Option<&str> {
        self.services.get(project)?.get(name).map(String::as_str)
    }

    /// Describes a name that leads a caller to the services of several projects, with the remedy.
    pub fn ambiguity_for(&self, caller: &Service) -> Option<String> {
        let is_own = |name: &str| {
            caller.stack.as_ref().is_some_and(|project| self.own_service(project, name).is_some())
        };
        caller.networks.iter().find_map(|network| {
            let mut names = self.projects.get(&network.name)?.iter();
            let (name, projects) = names.find(|(name, all)| all.len() > 1 && !is_own(name))?;
            let services: Vec<String> = projects.iter().map(|it| format!("{it}_{name}")).collect();
            Some(format!(
                "on its network {}, the name {name} resolves to services in several projects ({}); call them by these full names, or give each project its own network",
                network.name,
                services.join(", ")
            ))
        })
    }

    fn add_own(&mut self, service: &Service) {
        let Some(project) = service.stack.as_ref().filter(|_| service.is_of_labels()) else {
            return;
        };
        let aliases = service.networks.iter().flat_map(|network| &network.aliases);
        let names = aliases.map(String::as_str).chain(service.compose_name().map(|it| it.1));
        let names = names.chain([service.name.as_str()]);
        let own = self.services.entry(project.clone()).or_default();
        own.extend(names.map(|name| (name.to_ascii_lowercase(), service.name.clone())));
    }
}
