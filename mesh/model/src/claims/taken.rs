//! The ports, names and virtual addresses that services have. A stack file with thousands of services looks each of
//! them up here, and not in all other services.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashMap},
    net::Ipv4Addr,
    sync::Arc,
};

use imbl::OrdMap;

use crate::{NetworkName, PortHolders, PublishedPort, Service, ServiceId, ServiceView, Snapshot};

/// The values that the services of a snapshot have taken, and those of later declarations.
#[derive(Debug)]
pub struct Taken {
    services: OrdMap<ServiceId, ServiceView>,
    /// The later declarations that came before the index, each with the one that it replaces.
    replacements: Vec<(Option<Arc<Service>>, Service)>,
    /// It is built at the first lookup, because most changes choose no value.
    index: OnceCell<Index>,
}

#[derive(Debug, Default)]
struct Index {
    /// All declared ports.
    declared: PortHolders<ServiceId>,
    /// The ports that are published, with the names of their services. Services that are only repeated give up theirs.
    held: PortHolders<(ServiceId, String)>,
    /// The names of the same services, by network and name in lower case.
    names: HashMap<(NetworkName, String), BTreeMap<ServiceId, String>>,
    vips: HashMap<(NetworkName, Ipv4Addr), Vec<ServiceId>>,
}

impl Taken {
    /// Collects the values of all services.
    pub fn new(snapshot: &Snapshot) -> Self {
        Self {
            services: snapshot.services.clone(),
            replacements: Vec::new(),
            index: OnceCell::new(),
        }
    }

    /// Replaces the values of a service by those of its new declaration.
    pub fn replace(&mut self, old: Option<&ServiceView>, new: &Service) {
        let old = old.map(|view| &view.service);
        match self.index.get_mut() {
            Some(index) => index.replace(old, new),
            None => self.replacements.push((old.cloned(), new.clone())),
        }
    }

    /// Returns the name of another service that keeps this one from publishing a port.
    pub fn port_holder(&self, service: &ServiceId, port: PublishedPort) -> Option<&str> {
        let mut others = self.index().held.conflicting(port);
        let found = others.find(|(other, (id, _))| id != service && port.excludes(other));
        found.map(|(_, (_, name))| name.as_str())
    }

    /// Returns the name of another service that DNS cannot tell from this one, with their common network.
    pub fn namesake<'a>(&'a self, service: &'a Service) -> Option<(&'a str, &'a NetworkName)> {
        service.networks.iter().find_map(|place| {
            let alike =
                self.index().names.get(&(place.name.clone(), service.name.to_ascii_lowercase()))?;
            let (_, name) = alike.iter().find(|(id, _)| **id != service.id)?;
            Some((name.as_str(), &place.name))
        })
    }

    pub(super) fn has_port(&self, except: &ServiceId, port: PublishedPort) -> bool {
        self.index().declared.conflicting(port).any(|(_, id)| id != except)
    }

    pub(super) fn has_vip(&self, except: &ServiceId, network: &NetworkName, vip: Ipv4Addr) -> bool {
        let holders = self.index().vips.get(&(network.clone(), vip));
        holders.into_iter().flatten().any(|id| id != except)
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| {
            let mut index = Index::default();
            for view in self.services.values() {
                index.add_claims(&view.service);
                if !view.declared_by.is_empty() {
                    index.add_rights(&view.service, &view.ports);
                }
            }
            for (old, new) in &self.replacements {
                index.replace(old.as_ref(), new);
            }
            index
        })
    }
}

impl Index {
    fn replace(&mut self, old: Option<&Arc<Service>>, new: &Service) {
        if let Some(service) = old {
            let id = &service.id;
            self.declared.remove(id, &service.ports);
            self.held.remove(&(id.clone(), service.name.clone()), &service.ports);
            for place in &service.networks {
                let name = (place.name.clone(), service.name.to_ascii_lowercase());
                self.names.entry(name).or_default().remove(id);
                if let Some(vip) = place.vip {
                    self.vips
                        .entry((place.name.clone(), vip))
                        .or_default()
                        .retain(|other| other != id);
                }
            }
        }
        self.add_claims(new);
        self.add_rights(new, &new.ports);
    }

    fn add_claims(&mut self, service: &Service) {
        self.declared.add(&service.id, &service.ports);
        for place in &service.networks {
            if let Some(vip) = place.vip {
                self.vips.entry((place.name.clone(), vip)).or_default().push(service.id.clone());
            }
        }
    }

    fn add_rights(&mut self, service: &Service, ports: &[PublishedPort]) {
        self.held.add(&(service.id.clone(), service.name.clone()), ports);
        for place in &service.networks {
            let name = (place.name.clone(), service.name.to_ascii_lowercase());
            self.names.entry(name).or_default().insert(service.id.clone(), service.name.clone());
        }
    }
}
