//! Chooses the agents' image, and finds out where the nodes can get it.

use std::fs;

use anyhow::{Result, bail};
use portolan_command::VERSION;
use portolan_docker::{Control, EngineError};
use serde_json::Value;

use crate::{
    args::Target,
    credentials,
    image::{Image, build},
    json::{items, text},
    manager::{Manager, is_in_container},
    spec::Spec,
    version::numbers,
};

/// The image that the release workflow publishes together with this program.
const OF_RELEASE: Option<&str> = option_env!("PORTOLAN_RELEASE_IMAGE");

impl Image {
    /// Chooses the image of an installation. Gives the engine the registry's credentials if the options say so.
    ///
    /// # Errors
    /// Fails if neither a registry nor the manager has the image.
    pub(super) async fn choose(
        manager: &mut Manager,
        target: &Target,
        installed: Option<&Spec>,
    ) -> Result<Self> {
        let own = own_image(&manager.engine).await?;
        let (name, digest) = match (&target.image, &own) {
            (Some(name), _) => (name.clone(), None),
            (None, Some(own)) => own.clone(),
            (None, None) => (default_name(installed), None),
        };
        let name = with_tag(name);
        if target.with_registry_auth {
            manager.engine.set_credentials(credentials::of_image(&name).await?);
        }
        let image =
            Self { reference: name.clone(), name, is_own: own.is_some(), ..Self::default() };
        image.locate(&manager.engine, digest, installed).await
    }

    async fn locate(
        mut self,
        engine: &Control,
        digest: Option<String>,
        installed: Option<&Spec>,
    ) -> Result<Self> {
        let name = self.name.clone();
        let pinned = |digest: &str| {
            if name.contains('@') { name.clone() } else { format!("{name}@{digest}") }
        };
        // A name without a slash would be one of Docker's official images.
        if name.contains('/') {
            let wanted = digest.map_or_else(|| name.clone(), |digest| pinned(&digest));
            match engine.get::<Value>(&format!("/distribution/{wanted}/json")).await {
                Ok(found) => {
                    self.reference = pinned(text(&found, "/Descriptor/digest"));
                    let platforms = items(&found, "/Platforms").iter();
                    self.architectures =
                        platforms.map(|it| text(it, "/architecture").to_owned()).collect();
                    return Ok(self);
                }
                Err(EngineError::Refused { message, .. }) => self.registry_error = Some(message),
                Err(EngineError::Silent { .. }) => self.registry_error = Some("no answer".into()),
                Err(error) => return Err(error.into()),
            }
        }
        let local: Option<Value> = engine.find(&format!("/images/{name}/json")).await?;
        // An outage of the registry must not restart agents that already run this image.
        let current = installed.map(Spec::image).filter(|it| it.starts_with(&format!("{name}@")));
        if let Some(current) = current
            && local.as_ref().is_none_or(|local| digests(local).any(|it| current.ends_with(it)))
        {
            current.clone_into(&mut self.reference);
            return Ok(self);
        }
        let Some(local) = local else {
            match &self.registry_error {
                Some(error) => bail!(
                    "this node does not have the image {name}, and its registry says: {error}; check the name in --image, or run `docker login` and add --with-registry-auth"
                ),
                None => bail!(
                    "this node does not have the image {name}; build it with `make image`, load a release image with `docker load -i portolan-image_{}.tar`, or name one in a registry with --image",
                    std::env::consts::ARCH
                ),
            }
        };
        self.build = Some(build(&local));
        self.architectures = vec![text(&local, "/Architecture").to_owned()];
        Ok(self)
    }
}

/// Returns the image of the installation, unless this program is newer.
fn default_name(installed: Option<&Spec>) -> String {
    match (installed, OF_RELEASE.filter(|name| !name.is_empty())) {
        (Some(spec), _) if numbers(spec.version()) >= numbers(VERSION) => spec.image_name().into(),
        (_, Some(name)) => name.to_owned(),
        (_, None) => format!("portolan:{VERSION}"),
    }
}

fn with_tag(name: String) -> String {
    if name.rsplit('/').next().is_some_and(|last| last.contains(':')) {
        name
    } else {
        name + ":latest"
    }
}

/// Returns the name of this container's image, and its digest in the registry. Returns `None` outside of Portolan's image.
async fn own_image(engine: &Control) -> Result<Option<(String, Option<String>)>> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let Some(id) = container_id(&mounts).filter(|_| is_in_container()) else { return Ok(None) };
    let container: Option<Value> = engine.find(&format!("/containers/{id}/json")).await?;
    let Some(container) = container.filter(|it| text(it, "/Config/Entrypoint/0") == "portolan")
    else {
        return Ok(None);
    };
    let id = text(&container, "/Image");
    let image: Value = engine.find(&format!("/images/{id}/json")).await?.unwrap_or_default();
    let mut name = text(&container, "/Config/Image");
    // The user may have named the image by its id.
    if id.trim_start_matches("sha256:").starts_with(name.trim_start_matches("sha256:")) {
        name = items(&image, "/RepoTags").first().map_or(id, |tag| text(tag, ""));
    }
    let digest = items(&image, "/RepoDigests").iter().find_map(|pinned| {
        let (repository, digest) = text(pinned, "").split_once('@')?;
        let tag = name.strip_prefix(repository)?;
        (tag.is_empty() || tag.starts_with(':')).then(|| digest.to_owned())
    });
    Ok(Some((name.to_owned(), digest)))
}

fn digests(image: &Value) -> impl Iterator<Item = &str> {
    items(image, "/RepoDigests").iter().filter_map(|it| Some(text(it, "").split_once('@')?.1))
}

/// Finds the container's id in the source of its `/etc/hostname`.
fn container_id(mountinfo: &str) -> Option<&str> {
    mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (source, target) = (fields.next()?, fields.next()?);
        let id = source.strip_suffix("/hostname")?.rsplit('/').next()?;
        (target == "/etc/hostname" && id.len() == 64).then_some(id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_program_does_not_replace_the_installed_image() {
        let name = "example.com:5000/portolan:own".to_owned();
        let image = Image { reference: format!("{name}@sha256:00"), name, ..Image::default() };
        let mut spec = Spec::new(None, &image).unwrap();
        for (version, is_kept) in [("", false), ("0.0.9", false), (VERSION, true), ("10.0.0", true)]
        {
            spec.set_version(version);
            assert_eq!(default_name(Some(&spec)) == image.name, is_kept, "{version}");
        }
    }

    #[test]
    fn a_port_is_not_a_tag() {
        assert_eq!(with_tag("example.com:5000/p".into()), "example.com:5000/p:latest");
        assert_eq!(with_tag("p:1".into()), "p:1");
    }
}
