//! Reads and checks stack files. `portolan check` does that, and checks the configuration.

use std::{
    fmt::Write as _,
    io::{self, Read},
    net::Ipv4Addr,
    path::Path,
};

use portolan_api::Code;
use portolan_command::{
    Host, configuration::configuration, failure::Failure, machine::ThisMachine, output::print,
    table::shorten,
};
use portolan_config::DEFAULT_DNS_ADDRESS;
use portolan_model::Deployment;
use portolan_provider::{FileLabels, ShadowedNetwork, Stack, proxy_advice, slow_update_warnings};

use crate::args::CheckArgs;

const LISTED_SERVICES: usize = 5;

/// Checks stack files, and the configuration if one is given or there are no stack files.
pub(crate) fn check(host: &Host, socket: Option<String>, args: CheckArgs) -> Result<(), Failure> {
    let mut wrong = Vec::new();
    let mut good = String::new();
    let mut stacks = args.stacks;
    let mut dns_server = DEFAULT_DNS_ADDRESS;
    if args.sources.is_given() || stacks.is_empty() {
        match configuration(socket, args.sources, ThisMachine::default()) {
            Ok(config) => {
                let _ = writeln!(
                    good,
                    "configuration: ok, node {} at {}",
                    config.name, config.advertise
                );
                if let Some(warning) = (host.user_namespace_warning)(&config) {
                    let _ = writeln!(good, "warning: {warning} ({})", warning.code);
                }
                stacks.extend(config.stacks);
                dns_server = config.dns_address.unwrap_or(dns_server);
            }
            Err(failure) => wrong.extend(failure.lines()),
        }
    }
    for stack in &stacks {
        match report(stack, args.strict, dns_server) {
            Ok(line) => good.push_str(&line),
            Err(failure) => wrong.extend(failure.lines()),
        }
    }
    print(&good)?;
    if wrong.is_empty() { Ok(()) } else { Err(Failure::Input(wrong)) }
}

/// Checks that a stack file can be applied.
pub fn stack_file(file: &Path) -> Result<(), Failure> {
    let (text, source) = read_stack(file)?;
    parse(&text, &source).map(drop)
}

fn parse(text: &str, source: &str) -> Result<Stack, Failure> {
    portolan_provider::parse(text, source, None)
        .map_err(|wrong| Failure::Input(wrong.iter().map(ToString::to_string).collect()))
}

/// Checks a stack file and its labels. Returns a line that counts its services, networks and tasks, and the warnings.
fn report(file: &Path, is_strict: bool, dns_server: Ipv4Addr) -> Result<String, Failure> {
    let (text, source) = read_stack(file)?;
    let stack = parse(&text, &source)?;
    let FileLabels { mistakes, keys: label_keys, .. } = FileLabels::check(&text, &source, &stack);
    if is_strict && !mistakes.is_empty() {
        return Err(Failure::Input(mistakes.iter().map(ToString::to_string).collect()));
    }
    let mut line = format!(
        "{source}: ok, services {}, networks {}, tasks {}",
        stack.services.len(),
        stack.networks.len(),
        stack.tasks.len()
    );
    if !label_keys.is_empty() {
        line.push_str("; Portolan's labels take effect when Docker deploys the file");
    }
    let ignored = stack.ignored.iter().map(String::as_str);
    let ignored: Vec<&str> = ignored.filter(|key| !label_keys.contains(key)).collect();
    if !ignored.is_empty() {
        // Under Docker, some of these matter to Portolan too, such as `healthcheck`.
        let _ = write!(line, "; keys ignored by `portolan apply`: {}", ignored.join(", "));
    }
    for warning in stack.warnings.iter().chain(&slow_update_warnings(&text, &stack)) {
        let _ = write!(line, "\n{source}: warning: {warning}");
    }
    for ShadowedNetwork { network, services } in ShadowedNetwork::find(&text, &stack, dns_server) {
        let code = Code::NetworkNameShadowed;
        let _ = write!(
            line,
            "\n{source}: warning: services {} share both a Docker network and a Portolan network named {network}, so Docker \
             resolves NAME.{network} itself and those calls bypass Portolan; {} ({})",
            shorten(&services, LISTED_SERVICES),
            code.remedy(Deployment::Process),
            code.name()
        );
    }
    for advice in proxy_advice(&text, &stack, dns_server) {
        let _ = write!(line, "\n{source}: advice: {}", advice.text);
    }
    for service in stack.services.iter().filter(|it| it.allow.is_empty()) {
        if let Some(address) = service.ports.iter().find_map(|port| port.address) {
            let _ = write!(
                line,
                "\n{source}: warning: service {} publishes a port only at {address}, but `docker stack deploy` drops that \
                 address and publishes the port on all networks; on a Swarm, restrict it with the label portolan.allow",
                service.name
            );
        }
    }
    let lists = stack.services.iter().flat_map(|service| &service.allow_lists);
    for list in lists.collect::<std::collections::BTreeSet<_>>() {
        let _ = write!(
            line,
            "\n{source}: advice: @{list} allows nobody unless it is loaded with `portolan allow --list {list} -f FILE`"
        );
    }
    for mistake in mistakes {
        let _ = write!(line, "\nwarning: {mistake}");
    }
    line.push('\n');
    Ok(line)
}

/// Reads a stack file, or standard input for `-`. Returns its text and its name for messages.
pub(crate) fn read_stack(file: &Path) -> Result<(String, String), Failure> {
    if file == Path::new("-") {
        let mut text = String::new();
        let read = io::stdin().read_to_string(&mut text);
        return read.map(|_| (text, "stdin".to_owned())).map_err(|error| {
            let remedy = portolan_config::remedy(&error, "specify the file's path");
            Failure::input(format!("stdin: {error}; {remedy}"))
        });
    }
    let source = file.display().to_string();
    std::fs::read_to_string(file)
        .map_err(|error| {
            let reason = portolan_config::reason(&error);
            let remedy = portolan_config::remedy(&error, "specify the path to a stack file");
            Failure::input(format!("{source}: cannot be read: {reason}; {remedy}"))
        })
        .map(|text| (text, source))
}
