//! Reads the options `from`, `to` and `policy`. A mistake allows nothing, and leaves the rest in force.

use portolan_model::{Rule, Rules, Service, Side};

use crate::{
    cursor::At,
    diagnostic::{Fault, quoted},
};

/// The list that allows nobody.
const NONE: &str = "none";

/// Returns the list that a key names, perhaps with a typo.
pub(crate) fn side_like(key: &str) -> Option<Side> {
    let key = key.get(..key.len().min(32))?.to_ascii_lowercase();
    let is_like = |side: &Side| {
        strsim::osa_distance(&key, side.key()) <= 1 || key.split('_').any(|it| it == side.key())
    };
    Side::ALL.into_iter().find(is_like)
}

pub(crate) fn read_policy(at: &At<'_>, service: &mut Service) {
    let audit = at.choice(&[("enforce", false), ("audit", true)]);
    service.rules.get_or_insert_default().audit = audit.unwrap_or(false);
}

/// Adds a list, or a text with commas, to one side.
pub(crate) fn read(at: &At<'_>, side: Side, service: &mut Service) {
    let Rules { from, to, .. } = service.rules.get_or_insert_default();
    let used = [&*from, &*to].into_iter().flatten().flatten().map(|it| it.len() + 1);
    let mut used: usize = used.sum();
    let list = if side == Side::From { from } else { to }.get_or_insert_default();
    let items = at.is_list().then(|| at.items());
    let mut is_empty = true;
    for item in items.as_deref().unwrap_or(std::slice::from_ref(at)) {
        if item.is_null() {
            continue;
        }
        let text = item.text();
        is_empty &= text.is_some();
        for text in
            text.iter().flat_map(|it| it.split(',')).map(str::trim).filter(|it| !it.is_empty())
        {
            is_empty = false;
            match text.parse::<Rule>().map(|rule| rule.to_string()) {
                _ if text == NONE => {}
                Ok(rule) if list.contains(&rule) => {}
                Ok(rule) if used + rule.len() > Rules::MAX_BYTES => {
                    let message = format!(
                        "the rules have more than {} characters, so {} and those after it allow nothing",
                        Rules::MAX_BYTES,
                        quoted(text)
                    );
                    return item
                        .error(message, "use patterns and ranges, such as shop_*:8000-8010");
                }
                Ok(rule) => {
                    used += rule.len() + 1;
                    list.push(rule);
                }
                Err(error) => {
                    let mut fault = Fault::of(&error);
                    fault.message = format!("{} allows nothing: {}", quoted(text), fault.message);
                    item.fault(fault);
                }
            }
        }
    }
    if is_empty {
        let remedy = format!("write `{NONE}` if you mean that, or remove `{}`", side.key());
        at.error("the list is empty, so it allows nothing", remedy);
    }
}
