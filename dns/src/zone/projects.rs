//! A short name of Compose means the service of the caller's own project, if that has one.

use std::{collections::BTreeSet, net::IpAddr};

use hickory_server::proto::rr::Name;

use super::Scope;

impl<'a> Scope<'a> {
    /// Adds the client's project. `local` has the projects and services of this node's engine, with the stopped ones.
    pub(crate) fn in_project_of(
        self,
        client: IpAddr,
        local: &'a BTreeSet<(String, String)>,
    ) -> Self {
        let project = self.zones.projects.get(&client).map(|name| (name.as_str(), local));
        Self { project, ..self }
    }

    /// Returns the name to look up instead of one that would lead to another project's service. It may not exist.
    pub(super) fn in_own_project(&self, name: &Name) -> Option<Name> {
        let (project, local) = self.project?;
        let names = &self.zones.compose_names;

        self.networks.iter().find_map(|zone| {
            let relative = zone.relative(name);
            let at = relative.as_ref().unwrap_or(name).iter().len().checked_sub(1)?;
            let short = str::from_utf8(name.iter().nth(at)?).ok()?.to_ascii_lowercase();
            if !names.is_used_by_others(&zone.name, &short, project) {
                return None;
            }

            let own = names.own_service(project, &short).map(str::to_owned).or_else(|| {
                let exists =
                    local.iter().any(|it| it.0 == project && it.1.eq_ignore_ascii_case(&short));
                exists.then(|| format!("{project}_{short}"))
            })?;
            let labels = name.iter().take(at).chain(own.split('.').map(str::as_bytes));
            Name::from_labels(labels.chain(name.iter().skip(at + 1))).ok()
        })
    }
}
