//! The labels of images that the engine may have forgotten.
//!
//! Only its image shows which labels were set on a container itself. But an image can disappear while containers use
//! it: the containerd image store drops one as soon as `docker build` gives its name to another.

use std::collections::{BTreeMap, BTreeSet};

use portolan_provider::LABEL_PREFIX;
use serde::{Deserialize, Serialize};

use crate::{NOMAD_LABEL, compose::PROJECT_LABEL, observed::Container};

/// The number of images that are kept although no running container uses them. A stopped one may start again.
const MAX_UNUSED: usize = 256;

/// The relevant labels of the images of labelled containers, by the images' ids. An image never changes. The agent
/// saves this, so later versions must read its serialised form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownImages(Vec<(String, BTreeMap<String, String>)>);

impl KnownImages {
    /// Adds the images of all running containers, and forgets those that have been unused for the longest time.
    pub fn learn(&mut self, containers: &[Container]) {
        let is_labelled = |container: &&Container| {
            !container.image_id.is_empty()
                && container.labels.keys().any(|name| {
                    name.starts_with(LABEL_PREFIX) || name == PROJECT_LABEL || name == NOMAD_LABEL
                })
        };
        let used = containers.iter().filter(is_labelled);
        let used: BTreeSet<_> =
            used.filter_map(|it| Some((&it.image_id, it.image_labels.as_ref()?))).collect();
        self.0.retain(|(id, labels)| !used.contains(&(id, labels)));
        self.0.drain(..self.0.len().saturating_sub(MAX_UNUSED));
        self.0.extend(used.into_iter().map(|(id, labels)| (id.clone(), labels.clone())));
    }

    /// Returns true if no image is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn labels(&self, image_id: &str) -> Option<&BTreeMap<String, String>> {
        self.0.iter().rev().find(|(id, _)| id == image_id).map(|(_, labels)| labels)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observed::read;

    fn container(image: usize, label: &str) -> Container {
        let config = json!({"Labels": {label: "x"}});
        read(json!({"Id": "c", "Image": image.to_string(), "Config": config, "ImageLabels": {}}))
            .unwrap()
    }

    #[test]
    fn images_in_use_stay_and_the_oldest_others_go() {
        let mut images = KnownImages::default();
        images.learn(&[container(0, "other")]);
        assert!(images.is_empty());
        for image in 1..=MAX_UNUSED + 2 {
            images.learn(&[container(0, "portolan.service"), container(image, "portolan.service")]);
        }
        let known = ["0", "1", "2"].map(|id| images.labels(id).is_some());
        assert_eq!(known, [true, false, true]);
    }
}
