//! Canaries: services that lend their tasks to another service, the *primary*, and get a share of its new connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Problem, PublishedPort, Service, ServiceId, ServiceView};

/// The greatest factor by which shares are multiplied, so that weights stay below 65,536.
const MAX_SCALE: u64 = 600;

/// A service's wish to take connections of another one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Canary {
    /// The primary's name, with or without that of the stack.
    #[n(0)]
    pub of: String,
    /// The share of new connections, in percent.
    #[n(1)]
    pub share: u8,
}

/// The valid links between a service and its canaries, or between a canary and its primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CanaryLinks {
    /// The service's canaries, each with its share in percent.
    pub canaries: Vec<(ServiceId, u8)>,
    /// The service to which this one lends its tasks.
    pub primary: Option<Arc<Service>>,
}

/// A task that can take a new connection now.
#[derive(Debug, Clone, Copy)]
pub struct SideTask<N> {
    /// The place of the task's service in [`CanaryLinks::canaries`], or `None` for the primary.
    pub side: Option<usize>,
    /// The task's distance. Only the nearest tasks get connections, so each distance is shared out by itself.
    pub distance: N,
    /// The task's weight among those of its service.
    pub weight: u16,
}

impl CanaryLinks {
    /// Returns a weight for each candidate, by which each service gets its share however many tasks it has.
    ///
    /// The primary takes the share of a canary without candidates. Without the primary, the canaries take all.
    pub fn weights<N: Ord + Copy>(&self, candidates: &[SideTask<N>]) -> Vec<u16> {
        let sides: BTreeSet<Option<usize>> = candidates.iter().map(|it| it.side).collect();
        let asked = |side: Option<usize>| {
            side.and_then(|at| self.canaries.get(at)).map_or(0, |(_, share)| u64::from(*share))
        };
        let lent: u64 = sides.iter().copied().map(asked).sum();
        let share = |side: Option<usize>| match side {
            None => 100_u64.saturating_sub(lent),
            Some(_) if lent == 0 && !sides.contains(&None) => 1,
            Some(_) => asked(side),
        };
        let mut totals: BTreeMap<(N, Option<usize>), u64> = BTreeMap::new();
        for it in candidates {
            *totals.entry((it.distance, it.side)).or_default() += u64::from(it.weight);
        }
        let scale = totals
            .values()
            .fold(1, |all, total| (all * total / gcd(all, *total)).clamp(1, MAX_SCALE));
        let weights = candidates.iter().map(|it| {
            let total = totals.get(&(it.distance, it.side)).copied().unwrap_or(1).max(1);
            match share(it.side) * u64::from(it.weight) {
                0 => 0,
                part => (part * scale / total).max(1),
            }
        });
        let weights: Vec<u64> = weights.collect();
        let divisor = weights.iter().copied().fold(0, gcd).max(1);
        weights.into_iter().map(|it| u16::try_from(it / divisor).unwrap_or(u16::MAX)).collect()
    }

    /// Returns the published ports of the primary, at whose targets a canary's tasks get clients too.
    pub fn borrowed_ports(&self) -> &[PublishedPort] {
        self.primary.as_ref().map_or(&[], |it| &it.ports)
    }
}

/// Links each canary with its primary. A canary that cannot be linked gets a problem, and its primary stays as it is.
pub(crate) fn link(services: &mut BTreeMap<ServiceId, ServiceView>) {
    let mut asked: BTreeMap<ServiceId, Vec<(ServiceId, u8)>> = BTreeMap::new();
    let mut faults: Vec<(ServiceId, String)> = Vec::new();
    for (id, view) in services.iter() {
        let Some(canary) = &view.service.canary else { continue };
        match primary_of(&view.service, canary, services) {
            Ok(primary) => asked.entry(primary).or_default().push((id.clone(), canary.share)),
            Err(fault) => faults.push((id.clone(), fault)),
        }
    }
    for (id, canaries) in asked {
        let Some(primary) = services.get_mut(&id) else { continue };
        let service = Arc::clone(&primary.service);
        let total: u32 = canaries.iter().map(|(_, share)| u32::from(*share)).sum();
        if total > 100 {
            let fault = format!(
                "the canaries of {} ask for {total}% in total; lower their `share`",
                service.name
            );
            faults.extend(canaries.into_iter().map(|(id, _)| (id, fault.clone())));
            continue;
        }
        primary.links.canaries.clone_from(&canaries);
        for (id, _) in canaries {
            if let Some(canary) = services.get_mut(&id) {
                canary.links.primary = Some(Arc::clone(&service));
            }
        }
    }
    for (id, fault) in faults {
        if let Some(view) = services.get_mut(&id) {
            view.problems.push(Problem(format!("it gets no connections as a canary: {fault}")));
        }
    }
}

/// Finds a canary's primary. In a stack, a name leads only to services of stacks. Otherwise the removal of `shop_web` would hand the
/// canary to an unrelated `web`.
fn primary_of(
    own: &Service,
    canary: &Canary,
    services: &BTreeMap<ServiceId, ServiceView>,
) -> Result<ServiceId, String> {
    let named = |name: &String| {
        let all = services.values().map(|view| &view.service).filter(|it| it.name == *name);
        all.min_by_key(|it| (!it.is_of_swarm(), it.created_ms))
    };
    let in_stack = own.stack.as_ref().map(|stack| format!("{stack}_{}", canary.of));
    let name = &canary.of;
    let by_full_name = || named(name).filter(|it| own.stack.is_none() || it.stack.is_some());
    let Some(primary) = in_stack.as_ref().and_then(named).or_else(by_full_name) else {
        let place =
            own.stack.as_ref().map(|stack| format!(" in stack {stack}")).unwrap_or_default();
        return Err(format!(
            "there is no service {name}{place} in `portolan services`; a service that is left to Docker needs the label portolan.enable=true"
        ));
    };
    let callers =
        |it: &Service| it.rules.clone().and_then(|rules| Some((rules.from?, rules.audit)));
    if primary.id == own.id {
        Err("`canary_of` names the service itself; name another one".to_owned())
    } else if primary.canary.is_some() {
        Err(format!("{name} is a canary itself; name the service that has the ports"))
    } else if primary.is_of_swarm() && own.is_of_labels() {
        Err(format!(
            "{name} is a Swarm service, which a container's label cannot join; create a service for the canary"
        ))
    } else if callers(primary).is_some_and(|listed| Some(listed) != callers(own)) {
        Err(format!(
            "its caller rules differ from those of {name}; give it exactly the same `from` and `policy`"
        ))
    } else if !own.restrictions().is_none() && own.restrictions() != primary.restrictions() {
        Err(format!(
            "its own `allow`, limits and `client_address` would not be enforced on the ports of {name}; remove them, or give both services the same settings"
        ))
    } else {
        Ok(primary.id.clone())
    }
}

const fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(shares: &[u8], tasks: &[(Option<usize>, u8)]) -> Vec<u16> {
        let canaries = shares.iter().map(|share| ("next".parse().unwrap(), *share)).collect();
        let tasks = tasks.iter().map(|(side, distance)| SideTask {
            side: *side,
            distance: *distance,
            weight: 1,
        });
        CanaryLinks { canaries, primary: None }.weights(&tasks.collect::<Vec<_>>())
    }

    #[test]
    fn each_side_gets_its_share_whatever_its_number_of_tasks() {
        let (web, next) = ((None, 0), (Some(0), 0));
        assert_eq!(weights(&[10], &[web, web, web, next]), [3, 3, 3, 1]);
        assert_eq!(weights(&[50], &[web, next, next]), [2, 1, 1]);
        assert_eq!(weights(&[100], &[web, next]), [0, 1]);
        assert_eq!(weights(&[0], &[web, next]), [1, 0]);
        assert_eq!(
            weights(&[20], &[web, next, (None, 1), (None, 1), (Some(0), 1)]),
            [4, 1, 2, 2, 1]
        );
    }

    #[test]
    fn either_side_takes_all_while_the_other_has_no_task() {
        assert_eq!(weights(&[100], &[(None, 0)]), [1]);
        assert_eq!(weights(&[0], &[(Some(0), 0)]), [1]);
        assert_eq!(weights(&[25, 50], &[(None, 0), (Some(0), 0)]), [3, 1]);
    }

    #[test]
    fn a_wrong_canary_leaves_its_primary_as_it_was() {
        let linked = |canaries: &[(&str, &str, u8)]| {
            let all = canaries.iter().map(|(name, of, share)| {
                (*name, Some(Canary { of: (*of).to_owned(), share: *share }))
            });
            let views = all.chain([("shop_web", None)]).map(|(name, canary)| {
                let service = Service {
                    canary,
                    stack: Some("shop".into()),
                    ..Service::new(name.parse().unwrap())
                };
                (service.id.clone(), ServiceView::unserved(Arc::new(service), [].into()))
            });
            let mut views = views.collect();
            link(&mut views);
            let problems = views.values().flat_map(|it| &it.problems).map(ToString::to_string);
            (
                views.values().map(|it| it.links.canaries.len()).sum::<usize>(),
                problems.collect::<String>(),
            )
        };
        assert_eq!(linked(&[("a", "web", 40), ("b", "shop_web", 60)]), (2, String::new()));
        for (canaries, count, fault) in [
            (&[("a", "wbe", 1)][..], 0, "no service wbe"),
            (&[("a", "a", 1)], 0, "itself"),
            (&[("a", "web", 1), ("b", "a", 1)], 1, "a is a canary itself"),
            (&[("a", "web", 41), ("b", "web", 60)], 0, "101%"),
        ] {
            let (links, problems) = linked(canaries);
            assert!(links == count && problems.contains(fault), "{problems}");
        }
    }

    #[test]
    fn a_canary_joins_no_namesake_and_opens_nothing() {
        let fault = |own: Service| {
            let web = Arc::new(Service::new("web".parse().unwrap()));
            let services = [(web.id.clone(), ServiceView::unserved(web, [].into()))].into();
            primary_of(&own, &Canary { of: "web".into(), share: 1 }, &services).err()
        };
        let next = || Service::new("next".parse().unwrap());
        assert_eq!(fault(next()), None);
        assert!(
            fault(Service { stack: Some("shop".into()), ..next() })
                .unwrap()
                .contains("in stack shop")
        );
        let allow = vec!["192.0.2.1/32".parse().unwrap()];
        assert!(fault(Service { allow, ..next() }).unwrap().contains("`allow`"));
    }
}
