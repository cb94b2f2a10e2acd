//! Reads the options by which a service declares floating addresses.

use portolan_model::{AddressMode, AddressOptions, Service, ServiceId, parse_floating, parse_link};

use crate::cursor::{At, Field};

/// The maximum number of addresses of one service. Its record has room for no more.
const MAX_ADDRESSES: usize = 16;

/// Reads `address`, or an option whose name begins with `address_`.
pub(super) fn read(option: &Field<'_>, service: &mut Service) {
    let (at, floating) = (&option.value, service.floating.get_or_insert_default());
    let options = &mut floating.options;
    match option.name {
        "address" => {
            floating.ips = one_or_more(at, (MAX_ADDRESSES, "192.0.2.100"), parse_floating);
            floating.ips.sort();
            floating.ips.dedup();
        }
        "address_mode" => options.mode = at.choice(&AddressMode::WORDS).unwrap_or(options.mode),
        "address_link" => options.link = at.parse(parse_link),
        // An invalid value may mean "yes", so expose no other ports.
        "address_exclusive" => options.exclusive = at.flag().unwrap_or(true),
        _ => {
            let limit = (AddressOptions::MAX_NODES, "a node name");
            let names = one_or_more(at, limit, str::parse::<ServiceId>);
            options.nodes = names.iter().map(|name| name.as_str().to_owned()).collect();
        }
    }
}

/// Reports settings of an address that the options do not name, and drops them.
pub(crate) fn finish(options: &At<'_>, service: &mut Service) {
    if service.floating.take_if(|floating| floating.ips.is_empty()).is_none() {
        return;
    }
    let fields = options.fields();
    if fields.iter().all(|field| field.name != "address")
        && let Some(field) = fields.iter().find(|field| field.name.starts_with("address_"))
    {
        field.error("there is no address for it to apply to", "add `address`, or remove it");
    }
}

/// Parses a single value, or a list of at most `most` values.
fn one_or_more<T, E: portolan_model::Explain>(
    at: &At<'_>,
    (most, example): (usize, &str),
    parse: impl Fn(&str) -> Result<T, E>,
) -> Vec<T> {
    if !at.is_list() {
        return at.parse(parse).into_iter().collect();
    }
    let items = at.items();
    if items.is_empty() || items.len() > most {
        let count = items.len();
        at.error(
            format!("it has {count} entries"),
            format!("write 1 to {most}, such as {example}"),
        );
        return Vec::new();
    }
    items.iter().filter_map(|item| item.parse(&parse)).collect()
}
