//! Reads the options `canary_of` and `share`. If one of them is wrong, the service is no canary.

use portolan_model::{Canary, Service, ServiceId};

use crate::{cursor::At, diagnostic::quoted};

/// Reads both from all options of a service.
pub(crate) fn read(options: &At<'_>, service: &mut Service) {
    if !options.is_map() {
        return;
    }
    let fields = options.fields();
    let field = |name: &str| fields.iter().find(|it| it.name == name);
    match (field("canary_of"), field("share")) {
        (None, None) => {}
        (Some(of), None) => {
            of.error("the canary has no share", "add `share`, such as 10%, or 0% for a standby");
        }
        (None, Some(share)) => {
            share.error("only a canary has a share", "add `canary_of` with the name of a service");
        }
        (Some(of), Some(share)) => {
            let name = of.value.parse(str::parse::<ServiceId>);
            let both = name.zip(percent(&share.value));
            service.canary = both.map(|(name, share)| Canary { of: name.to_string(), share });
        }
    }
}

/// Reads a share. It needs its sign, because `1` might mean all.
fn percent(at: &At<'_>) -> Option<u8> {
    let text = at.plain_text().unwrap_or_default();
    let number = text.strip_suffix('%').and_then(|it| it.trim_end().parse().ok());
    let share = number.filter(|it| *it <= 100).or((text == "0").then_some(0));
    if share.is_none() {
        at.error(
            format!("{} is not a valid share", quoted(&text)),
            "write a whole number from 0% to 100%, such as 10%",
        );
    }
    share
}
