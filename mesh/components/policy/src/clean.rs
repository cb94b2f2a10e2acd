//! Removes Portolan's tables from containers, because without an agent nobody would update their addresses.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use base::cache;
use portolan_config::Config;
use portolan_docker::EngineError;
use portolan_model::with_causes;
use portolan_overlay::NetnsRef;
use sandboxes::{DockerNamespaces, NetnsError};

/// The file in the state directory that lists the namespaces with filters. No engine knows those of `portolan task add`.
pub(crate) const LIST: &str = "guarded.json";
/// The file with the remembered declarations.
pub(crate) const MEMORY: &str = "rules.json";

/// Removes all tables and the component's files. `known` are the namespaces that a running agent knows. Blocks.
///
/// # Errors
/// Returns a place in which a table may remain.
pub fn clean(config: &Config, known: BTreeSet<PathBuf>) -> Result<(), String> {
    let list = config.state_dir.join(LIST);
    let listed = cache::read::<BTreeSet<PathBuf>>(&list).map_err(|error| format!("cannot read {}, so tasks may keep their rules: {error}; restart them, and remove the file", list.display()));
    let of_engine = config.docker.socket().map_or(Ok(()), clean_engine);
    let forgotten = cache::remove(&config.state_dir.join(MEMORY));
    listed
        .and_then(remove_tables)
        .and_then(|()| cache::remove(&list))
        .and(remove_tables(known))
        .and(of_engine)
        .and(forgotten)
}

/// Removes the tables from all containers of an engine. It needs no state directory, and blocks.
///
/// # Errors
/// Returns a place in which a table may remain.
pub fn clean_engine(socket: &Path) -> Result<(), String> {
    let failed = |error: &dyn std::error::Error| {
        format!("cannot list containers to remove their rules: {}", with_causes(error))
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| failed(&error))?;
    match runtime.block_on(sandboxes::list_engine(socket)) {
        // With `live-restore`, containers run without their engine.
        Err(EngineError::Unreachable { .. }) => {
            remove_tables(DockerNamespaces::of(None).files().map_err(|error| failed(&error))?)
        }
        listed => remove_tables(listed.map_err(|error| failed(&error))?),
    }
}

fn remove_tables(namespaces: impl IntoIterator<Item = PathBuf>) -> Result<(), String> {
    let mut done = Ok(());
    for path in namespaces {
        let removed = match sandboxes::enter(&NetnsRef::Path(path.clone())) {
            Ok(inside) => inside.remove_tables().map_err(|error| error.to_string()),
            Err(NetnsError::Ended | NetnsError::HostNetwork) => Ok(()),
            Err(NetnsError::Failed(reason)) => Err(reason),
        };
        if let Err(reason) = removed {
            done = Err(format!("cannot remove the rules in {}: {reason}", path.display()));
        }
    }
    done
}
