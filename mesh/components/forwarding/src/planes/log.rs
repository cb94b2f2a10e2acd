//! Logs the status of the planes. Each failure is logged once when it begins and once when it ends,
//! however often the planes try again in between.

use std::collections::BTreeMap;

use portolan_plane::Frontend;

use super::PlanesStatus;

type Failures<'a> = BTreeMap<&'a Frontend, &'a String>;

pub(super) fn changes(before: Option<&PlanesStatus>, now: &PlanesStatus) {
    let over = |of: fn(&PlanesStatus) -> Failures<'_>, what| {
        failures(&before.map(of).unwrap_or_default(), &of(now), what);
    };
    over(of_relay, "cannot serve these ports; trying again");
    over(of_fast, "the relay serves these ports, because the fast path cannot; trying again");
    if before.is_some_and(|before| before.fast.serves) != now.fast.serves {
        let reason = now.fast.reason.as_deref();
        if now.fast.serves {
            tracing::info!(problem = reason, "the fast path is serving");
        } else {
            tracing::info!(reason, "the fast path is not serving");
        }
    }
}

fn of_relay(status: &PlanesStatus) -> Failures<'_> {
    let relay = &status.relay;
    relay.failures.iter().chain(&relay.unsupported).collect()
}

fn of_fast(status: &PlanesStatus) -> Failures<'_> {
    status.fast.status.failures.iter().collect()
}

fn failures(before: &Failures<'_>, now: &Failures<'_>, what: &str) {
    let mut news: BTreeMap<&String, Vec<&Frontend>> = BTreeMap::new();
    for (frontend, error) in now {
        if before.get(frontend) != Some(error) {
            news.entry(error).or_default().push(frontend);
        }
    }
    // Thousands of ports may fail for the same reason. It is logged once.
    for (error, frontends) in news {
        tracing::warn!(frontends = summary(&frontends), error, "{what}");
    }
    let over = before.keys().filter(|frontend| !now.contains_key(*frontend));
    let over: Vec<&Frontend> = over.copied().collect();
    if !over.is_empty() {
        tracing::info!(frontends = summary(&over), "these ports have recovered");
    }
}

/// Formats a sorted list of frontends as a short text.
pub(crate) fn summary(frontends: &[&Frontend]) -> String {
    match frontends {
        [] => String::new(),
        [only] => only.to_string(),
        [first, .., last] => format!("{} ports from {first} to {last}", frontends.len()),
    }
}
