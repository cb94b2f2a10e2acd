//! The services that the agents take over: all, or those that `--only` has named.

use anyhow::{Result, ensure};
use portolan_docker::{
    DesiredState, ONLY_ALL, ONLY_LABEL,
    observed::{Observed, SwarmService},
};
use portolan_model::Service;

use crate::{args::InstallArgs, spec::Spec};

/// Returns the value of [`ONLY_LABEL`] after an installation. Without an option the last choice stays.
pub(super) fn label(args: &InstallArgs, installed: Option<&Spec>) -> Option<String> {
    let before = installed.and_then(Spec::selection);
    match args.only.as_slice() {
        [] if args.all => installed.map(|_| ONLY_ALL.to_owned()),
        [] => before.map(str::to_owned),
        names => Some(names.join(",")),
    }
}

/// Fails if `--only` names a service that does not exist.
pub(super) fn check(args: &InstallArgs, observed: &Observed) -> Result<()> {
    let unknown =
        args.only.iter().filter(|name| !observed.services.iter().any(|it| it.name == **name));
    let unknown: Vec<&str> = unknown.map(String::as_str).collect();
    ensure!(
        unknown.is_empty(),
        "there is no service {}; `docker service ls` lists the names, and you can give future services the label portolan.enable=true; the Swarm is unchanged",
        unknown.join(", ")
    );
    Ok(())
}

/// Changes the observed services as if the agents' service had a label.
pub(super) fn assume(observed: &mut Observed, label: Option<&str>) {
    observed.services.retain(|it| it.name != crate::spec::SERVICE);
    let spec = serde_json::json!({"ID": "agents", "Spec": {"Name": crate::spec::SERVICE, "Labels": {ONLY_LABEL: label}}});
    observed
        .services
        .extend(label.and_then(|_| portolan_docker::observed::read::<SwarmService>(spec).ok()));
}

/// Names the services that the agents serve before a change of the choice, and not after it.
pub(super) fn given_back(before: &DesiredState, after: &DesiredState) -> Vec<String> {
    // A service with rules stays declared, without its ports and addresses.
    let is_kept = |old: &Service| {
        let mut declared = after.services.iter().map(|it| &it.service);
        declared
            .any(|new| new.id == old.id && new.ports == old.ports && new.floating == old.floating)
    };
    let gone = before.services.iter().filter(|old| !is_kept(&old.service));
    gone.map(|it| {
        let addresses = it.service.floating.iter().flat_map(|floating| &floating.ips);
        let addresses: String = addresses
            .map(|ip| {
                format!("; its floating address {ip} is removed, unless something else declares it")
            })
            .collect();
        format!(
            "service {} goes back to Docker and loses the features that need Portolan to serve it{addresses}",
            it.service.name
        )
    })
    .collect()
}

/// Returns a sentence on a choice that leaves services to Docker.
pub(super) fn describe(label: Option<&str>) -> Option<String> {
    let names = label.filter(|it| *it != ONLY_ALL)?.replace(',', ", ");
    Some(format!(
        "Portolan serves only {names}, and services with the label portolan.enable=true. `portolan swarm install --all` takes over the rest."
    ))
}
