//! Compares the kernel with the desired state, and changes nothing.

use super::wanted;
use crate::{
    OverlayError,
    error::Doing,
    names::{self, Role},
    netlink::{Kind, Link, Netlink},
    networks::{
        desired::Desired,
        links::{self, Settings},
        objects::Objects,
    },
};

/// Returns the differences, worded for the user.
pub(crate) fn compare(
    netlink: &mut Netlink,
    settings: Settings,
    desired: &Desired,
) -> Result<Vec<String>, OverlayError> {
    let present = netlink.links().doing("list", || "links".into())?;
    let bridges = desired.networks.keys().map(|vni| names::bridge(*vni));
    let mut names: Vec<String> = bridges.collect();
    if !names.is_empty() {
        names.push(names::VXLAN.to_owned());
    }
    let of_link = |name: &String| match present.iter().find(|link| link.name == *name) {
        Some(link) => wrong_link(link, settings),
        None => Some(format!("link {name} is missing")),
    };
    let mut differences: Vec<String> = names.iter().filter_map(of_link).collect();
    let actual = Objects::dump(netlink, &present)?.0;
    let wanted = wanted(&present, settings, desired).0;
    for (key, (_, object)) in &wanted {
        match actual.get(key) {
            None => differences.push(format!("{key} is missing")),
            Some((_, found)) if found != object => differences.push(format!("{key} was changed")),
            Some(_) => {}
        }
    }
    let in_use = links::in_use(&present);
    let extra = actual.iter().filter(|(key, (vni, _))| {
        // A network that is no longer wanted stays while tasks are on it.
        let stays = in_use.contains(vni) && !desired.networks.contains_key(vni);
        !wanted.contains_key(key) && !stays
    });
    differences.extend(extra.map(|(key, _)| format!("{key} does not belong to any network")));
    Ok(differences)
}

fn wrong_link(link: &Link, settings: Settings) -> Option<String> {
    let name = &link.name;
    let port = Kind::Vxlan { port: settings.port, external: true };
    if names::role(name) == Some(Role::Vxlan) && link.kind != port {
        Some(format!("link {name} is not a VXLAN link with UDP port {}", settings.port))
    } else if !link.up {
        Some(format!("link {name} is down"))
    } else if link.mtu != settings.mtu {
        Some(format!("link {name} has MTU {} instead of {}", link.mtu, settings.mtu))
    } else {
        None
    }
}
