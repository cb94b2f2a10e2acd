//! Looks up names in the zones.

use std::{iter, net::IpAddr};

use super::{Entry, Found, Rotation, Scope, Zone, Zones};
use crate::ports;
use hickory_server::proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{A, AAAA, PTR, SRV},
};

/// A question, and the data that all answers to it share.
struct Asked<'a> {
    name: &'a Name,
    /// The name under which the zones have the answer.
    key: &'a Name,
    /// The address, if this is a reverse lookup.
    address: Option<IpAddr>,
    qtype: RecordType,
    rotation: &'a Rotation,
    synced: bool,
    task_ttl: u32,
}

impl Scope<'_> {
    /// Looks up a name for the client.
    pub(crate) fn lookup(&self, name: &Name, qtype: RecordType, rotation: &Rotation) -> Found {
        let own = self.in_own_project(name);
        let asked = Asked {
            name,
            key: own.as_ref().unwrap_or(name),
            address: host_address(name),
            qtype,
            rotation,
            synced: self.zones.synced && !self.incomplete,
            task_ttl: self.zones.ttls.task,
        };
        let found = self.networks.iter().find_map(|zone| zone.lookup(&asked));
        if !(tells_addresses(qtype) || has_answers(found.as_ref()) || self.is_named_here(&asked)) {
            return Found::Foreign;
        }
        if let Some(found) = found {
            return found;
        }
        // If the client cannot see any network, forward its queries for names with a single label
        // too.
        let expects = !self.networks.is_empty() || self.incomplete;
        let ours = (expects && name.iter().len() == 1)
            || asked.address.is_some_and(|ip| self.zones.is_mesh_address(ip))
            || (!asked.synced && self.may_turn_out_ours(name));
        if ours { asked.absent() } else { Found::Foreign }
    }

    /// Returns true if no other server can have more records of the name. A service can have a
    /// public name as an alias. Then the public servers still answer queries for its other records
    /// and for its parent domains.
    fn is_named_here(&self, asked: &Asked<'_>) -> bool {
        let (name, mut networks) = (asked.name, self.networks.iter());
        if asked.address.is_some_and(|ip| self.zones.is_mesh_address(ip)) {
            return true;
        }
        if asked.qtype.is_dnssec() {
            // The DNSSEC records of a network's own name belong to the root, because the name may
            // be a public domain too, such as `app`.
            return networks.any(|zone| zone.origin.zone_of(name) && zone.origin != *name);
        }
        let unknown = !asked.synced && (name.iter().len() == 1 || self.may_turn_out_ours(name));
        unknown || networks.any(|zone| zone.has_named(name))
    }

    /// Returns true if one of the client's networks has a service or a task of this name.
    pub(crate) fn knows(&self, name: &Name) -> bool {
        let own = self.in_own_project(name);
        let name = own.as_ref().unwrap_or(name);
        self.networks.iter().any(|zone| {
            zone.names.contains_key(name)
                || zone.relative(name).is_some_and(|name| zone.names.contains_key(&name))
        })
    }

    /// Returns the name of the network that contains a name, or else the root.
    pub(crate) fn apex(&self, name: &Name) -> Name {
        let mut origins = self.networks.iter().map(|zone| &zone.origin);
        let covering = origins.find(|origin| origin.zone_of(name));
        covering.cloned().unwrap_or_else(Name::root)
    }

    /// Returns the name of the first network. The names in the SOA record are below it.
    pub(crate) fn origin(&self) -> Name {
        let first = self.networks.first();
        first.map_or_else(Name::root, |zone| zone.origin.clone())
    }

    /// Returns the time for which clients may cache a negative answer, in seconds.
    pub(crate) fn negative_ttl(&self) -> u32 {
        self.zones.ttls.task
    }

    fn may_turn_out_ours(&self, name: &Name) -> bool {
        if self.incomplete {
            let mut all = self.zones.networks.values();
            return all.any(|zone| zone.may_turn_out_ours(name));
        }
        let mut networks = self.networks.iter();
        networks.any(|zone| zone.may_turn_out_ours(name))
    }
}

impl Zones {
    /// Returns true if a name may belong to a service for a client on other networks, or once a new container is known.
    pub(crate) fn may_have(&self, name: &Name) -> bool {
        let has = |zone: &Zone| zone.names.contains_key(name) || zone.may_turn_out_ours(name);
        name.iter().len() == 1 || self.networks.values().any(has)
    }

    fn is_mesh_address(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.subnets.iter().any(|subnet| subnet.contains(ip)),
            IpAddr::V6(_) => false,
        }
    }
}

impl Asked<'_> {
    fn absent(&self) -> Found {
        if self.synced { Found::NoName } else { Found::NotKnownYet }
    }

    fn is_for(&self, record_type: RecordType) -> bool {
        self.qtype == record_type || self.qtype == RecordType::ANY
    }
}

impl Zone {
    /// Returns `None` if the name is unknown on this network.
    fn lookup(&self, asked: &Asked<'_>) -> Option<Found> {
        if let Some(pointer) = asked.address.and_then(|ip| self.pointers.get(&ip)) {
            return Some(pointers(asked, &pointer.names));
        }
        let relative = self.relative(asked.key);
        let spellings = || iter::once(asked.key).chain(&relative);
        if let Some(entry) = spellings().find_map(|name| self.names.get(name)) {
            return Some(entry.records(asked));
        }
        if let Some(found) = spellings().find_map(|name| self.ports(asked, name)) {
            return Some(found);
        }
        let exists = *asked.name == self.origin || spellings().any(|n| self.tops.contains_key(n));
        exists.then(Found::nothing)
    }

    /// Returns true for names below the network's own name or below a service's name, and for the
    /// names of tasks.
    fn has_named(&self, name: &Name) -> bool {
        self.origin.zone_of(name)
            || self.names.contains_key(&name.trim_to(1))
            || self.names.get(name).is_some_and(|entry| entry.services.is_empty())
    }

    /// Looks up `_80._tcp.web`, and `_tcp.web`, which exists without records.
    fn ports(&self, asked: &Asked<'_>, name: &Name) -> Option<Found> {
        let labels: Vec<&[u8]> = name.iter().collect();
        let (port, protocol, service) = match labels.as_slice() {
            [first, rest @ ..] if ports::protocol(first).is_some() => {
                return self.named(rest).map(|_| Found::nothing());
            }
            [port, second, rest @ ..] => (port, ports::protocol(second)?, rest),
            _ => return None,
        };
        let entry = self.named(service)?;
        let offered: Vec<_> = entry
            .services
            .iter()
            .filter_map(|offer| {
                let port = ports::number(port)?;
                let port = ports::target(&offer.service.ports, protocol, port)?;
                Some((port, offer))
            })
            .collect();
        if offered.is_empty() {
            return Some(asked.absent());
        }
        if !asked.is_for(RecordType::SRV) {
            return Some(Found::nothing());
        }
        let targets = || {
            offered.iter().flat_map(|(port, offer)| {
                offer.targets.iter().map(move |target| {
                    let own = target.ports.as_ref();
                    let own = own
                        .and_then(|own| ports::in_task(&offer.service.ports, own, protocol, *port));
                    (own.unwrap_or(*port), target)
                })
            })
        };
        Some(Found::Records {
            answers: targets()
                .map(|(port, target)| {
                    let data = SRV::new(0, target.weight, port, target.name.clone());
                    Record::from_rdata(asked.name.clone(), asked.task_ttl, RData::SRV(data))
                })
                .collect(),
            additionals: targets()
                .map(|(_, target)| address(&target.name, asked.task_ttl, target.ip))
                .collect(),
        })
    }

    /// Returns the entry of a service by the labels of its name.
    fn named(&self, labels: &[&[u8]]) -> Option<&Entry> {
        let name = Name::from_labels(labels.iter().copied()).ok()?;
        let entry = self.names.get(&name)?;
        (!entry.services.is_empty()).then_some(&**entry)
    }

    /// Removes the network's own name from the end of a name.
    pub(super) fn relative(&self, name: &Name) -> Option<Name> {
        let labels = name.iter().len().checked_sub(self.origin.iter().len())?;
        if labels == 0 || !self.origin.zone_of(name) {
            return None;
        }
        Name::from_labels(name.iter().take(labels)).ok()
    }

    /// Returns true if an unknown name may turn out to exist here once all sources have reported.
    fn may_turn_out_ours(&self, name: &Name) -> bool {
        let mut leading = name.iter().take(2);
        self.origin.zone_of(name)
            || leading.any(|label| {
                label.eq_ignore_ascii_case(b"tasks") || ports::protocol(label).is_some()
            })
    }
}

impl Entry {
    fn records(&self, asked: &Asked<'_>) -> Found {
        if self.addresses.is_empty() && !asked.synced {
            return Found::NotKnownYet;
        }
        // A single RRset is a sufficient answer to ANY (RFC 8482, section 4.1).
        let any_is_v6 = self.addresses.first().is_some_and(IpAddr::is_ipv6);
        let wanted = |ip: &&IpAddr| match asked.qtype {
            RecordType::A => ip.is_ipv4(),
            RecordType::AAAA => ip.is_ipv6(),
            RecordType::ANY => ip.is_ipv6() == any_is_v6,
            _ => false,
        };
        let mut answers: Vec<Record> = self
            .addresses
            .iter()
            .filter(wanted)
            .map(|ip| address(asked.name, self.ttl, *ip))
            .collect();
        if answers.len() > 1 {
            let turn = asked.rotation.next(asked.name) % answers.len();
            answers.rotate_left(turn);
        }
        Found::Records { answers, additionals: Vec::new() }
    }
}

/// Returns true for types that clients use to find addresses. Answers of other servers would bypass
/// the mesh.
const fn tells_addresses(qtype: RecordType) -> bool {
    use RecordType::{A, AAAA, ANY, CNAME, HTTPS, SVCB};
    matches!(qtype, A | AAAA | ANY | CNAME | HTTPS | SVCB)
}

fn has_answers(found: Option<&Found>) -> bool {
    matches!(found, Some(Found::Records { answers, .. }) if !answers.is_empty())
}

fn pointers<'a>(asked: &Asked<'_>, names: impl IntoIterator<Item = &'a Name>) -> Found {
    if !asked.is_for(RecordType::PTR) {
        return Found::nothing();
    }
    let record = |name: &Name| {
        let data = RData::PTR(PTR(name.clone()));
        Record::from_rdata(asked.name.clone(), asked.task_ttl, data)
    };
    Found::Records { answers: names.into_iter().map(record).collect(), additionals: Vec::new() }
}

fn address(owner: &Name, ttl: u32, ip: IpAddr) -> Record {
    let data = match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    };
    Record::from_rdata(owner.clone(), ttl, data)
}

/// Returns the address in a name of `in-addr.arpa` or `ip6.arpa`. The name must stand for a single
/// address.
fn host_address(name: &Name) -> Option<IpAddr> {
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}
