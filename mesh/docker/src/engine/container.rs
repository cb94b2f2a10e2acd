//! Inspects containers, and adds the facts that their labels cannot prove.
//!
//! Anyone who may run containers can set any label, and Docker adds the labels of the image to
//! those of the container. So this module asks the engine who started the container, and which
//! labels its image has.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::{Map, Value, json};

use super::{Client, EngineError, http};

/// The number of images at which the cache is cleared.
const MAX_IMAGES: usize = 1000;

/// The labels of images by the images' ids. An image never changes.
#[derive(Debug, Clone, Default)]
pub(super) struct ImageLabels(Arc<Mutex<BTreeMap<String, Value>>>);

impl ImageLabels {
    fn get(&self, image: &str) -> Option<Value> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(image).cloned()
    }

    fn insert(&self, image: &str, labels: Value) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_IMAGES {
            known.clear();
        }
        known.insert(image.to_owned(), labels);
    }
}

impl Client {
    /// Inspects a container, and adds keys to the engine's answer:
    /// - `OfSwarm`: true if the Swarm started the container;
    /// - `OfPodman`: true if the engine is Podman;
    /// - `ImageLabels`: the relevant labels of its image, or null if the engine does not know them,
    ///   for example because the image was removed;
    /// - `PodMembers`: the containers of its pod, if it is a labelled container of Podman.
    ///
    /// # Errors
    /// One of the requests failed. The container must not be judged without its answer.
    pub(crate) async fn container(&self, id: &str) -> Result<Value, EngineError> {
        let path = format!("/containers/{id}/json");
        let mut container = match self.get(&path).await {
            // Podman answers with 500 for a container that it removes at this moment.
            Err(EngineError::Refused { path, status: 500, message })
                if self.is_podman && self.is_gone(id).await =>
            {
                return Err(EngineError::Refused { path, status: 404, message });
            }
            answer => answer?,
        };
        let labels = container.pointer("/Config/Labels");
        let claims_task = labels.is_some_and(|labels| labels.get(crate::TASK_LABEL).is_some());
        let of_swarm = claims_task && self.is_of_swarm(id).await?;
        if claims_task && !of_swarm {
            // If the task was removed between the two requests, its labels look forged. Then this
            // request fails.
            container = self.get(&path).await?;
        }
        let image = container.get("Image").and_then(Value::as_str);
        let image_labels = self.image_labels(image.unwrap_or_default()).await?;
        let labels = container.pointer("/Config/Labels").and_then(Value::as_object);
        let is_labelled = labels.is_some_and(|it| it.keys().any(|name| crate::concerns_us(name)));
        let pod =
            if self.is_podman && is_labelled { self.pod_members(id).await? } else { Value::Null };
        if let Some(keys) = container.as_object_mut() {
            keys.insert("PodMembers".to_owned(), pod);
            keys.insert("OfPodman".to_owned(), self.is_podman.into());
            keys.insert("OfSwarm".to_owned(), of_swarm.into());
            keys.insert("ImageLabels".to_owned(), image_labels);
        }
        Ok(container)
    }

    /// Lists the containers of Compose and those with `portolan.publish`, with the stopped ones. A container may appear twice.
    pub(crate) async fn compose_containers(&self) -> Result<Value, EngineError> {
        let mut all = Vec::new();
        // The engine would require both labels in one filter.
        for label in [crate::compose::PROJECT_LABEL, "portolan.publish"] {
            let filters = json!({ "label": [label] }).to_string();
            let path = format!("/containers/json?all=true&filters={}", http::escape(&filters));
            match self.get(&path).await? {
                Value::Array(list) => all.extend(list),
                other => return Ok(other),
            }
        }
        Ok(Value::Array(all))
    }

    /// Returns true if the engine confirms that a container does not run.
    async fn is_gone(&self, id: &str) -> bool {
        let filters = json!({ "id": [id] }).to_string();
        let found = self.get(&format!("/containers/json?filters={}", http::escape(&filters))).await;
        found.is_ok_and(|found| found.as_array().is_some_and(Vec::is_empty))
    }

    /// Returns true if the engine created the container for its Swarm. The engine stores this fact
    /// itself, and users cannot set it.
    async fn is_of_swarm(&self, id: &str) -> Result<bool, EngineError> {
        let filters = json!({ "id": [id], "is-task": ["true"] }).to_string();
        let path = format!("/containers/json?all=true&filters={}", http::escape(&filters));
        let found = self.get(&path).await?;
        Ok(found.as_array().is_some_and(|found| !found.is_empty()))
    }

    /// Returns all containers of a container's pod, or null without one. Only Podman's own API knows pods.
    async fn pod_members(&self, id: &str) -> Result<Value, EngineError> {
        let path = |filters: Value| {
            format!(
                "/libpod/containers/json?all=true&filters={}",
                http::escape(&filters.to_string())
            )
        };
        let own = self.get(&path(json!({ "id": [id] }))).await?;
        match own.pointer("/0/Pod").and_then(Value::as_str).filter(|pod| !pod.is_empty()) {
            Some(pod) => self.get(&path(json!({ "pod": [pod] }))).await,
            None => Ok(Value::Null),
        }
    }

    async fn image_labels(&self, image: &str) -> Result<Value, EngineError> {
        // Podman 5 runs the container that holds a pod's network without an image.
        if image == "sha256:" {
            return Ok(Value::Object(Map::new()));
        }
        if image.is_empty() {
            return Ok(Value::Null);
        }
        if let Some(labels) = self.images.get(image) {
            return Ok(labels);
        }
        let answer = match self.get(&format!("/images/{image}/json")).await {
            Ok(answer) => answer,
            Err(EngineError::Refused { .. }) => return Ok(Value::Null),
            Err(error) => return Err(error),
        };
        let labels = answer.pointer("/Config/Labels").and_then(Value::as_object);
        let ours = labels.into_iter().flatten();
        let ours = ours.filter(|(name, _)| {
            crate::concerns_us(name)
                || name.starts_with(crate::COMPOSE_PREFIX)
                || *name == crate::NOMAD_LABEL
        });
        let ours: Map<String, Value> = ours.map(|(n, v)| (n.clone(), v.clone())).collect();
        self.images.insert(image, Value::Object(ours.clone()));
        Ok(Value::Object(ours))
    }
}
