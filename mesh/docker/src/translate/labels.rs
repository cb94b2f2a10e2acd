//! Decides which labels of a container count.
//!
//! Docker adds the labels of an image to those of its containers. A user who runs an image from a
//! stranger does not intend to publish a port, or to take over traffic of another service.

use std::collections::BTreeMap;

use portolan_model::{Restrictions, Service};
use portolan_provider::{Diagnostic, LABEL_PREFIX, Labels, is_rule_label};

use super::Finding;
use crate::{COMPOSE_PREFIX, SWARM_PREFIX, TASK_LABEL, compose::NUMBER_LABEL, observed::Container};

/// The label by which a container accepts or refuses the labels of its image.
const IMAGE_LABELS: &str = "portolan.image_labels";
/// The maximum number of labels that a message lists.
const NAMED: usize = 3;

/// The labels of containers that count.
///
/// The labels of Swarm services always count. A user who can create a service can publish its ports
/// without labels too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelPolicy {
    /// The origin of the labels that count.
    pub source: LabelSource,
    /// Labels that never count, without their prefix: `publish`. `health` stands for all labels
    /// `portolan.health.*`.
    pub ignored: Vec<String>,
}

/// The origin of labels that count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LabelSource {
    /// No labels, except those of rules and restrictions.
    Off,
    /// Only labels that were set on the container itself.
    #[default]
    Containers,
    /// Labels of the container and of its image.
    Images,
}

/// Returns the container with only the labels that count, and the restrictions for its ports. Reports the ignored labels.
pub(super) fn judge(
    container: &Container,
    policy: &LabelPolicy,
    findings: &mut Vec<Finding>,
) -> (Container, Restrictions) {
    let is_off = policy.source == LabelSource::Off && !container.of_swarm;
    // Refusing the image's labels is always allowed.
    let may_accept = container.of_swarm || !policy.ignores(IMAGE_LABELS);
    let answer = image_labels_accepted(container).filter(|accepts| !accepts || may_accept);
    let with_image = policy.takes_image_labels(answer);
    // Keep the Swarm's labels. They are only read if the Swarm started the container.
    let counts = |name: &str, text: &str| {
        // `off` leaves the rules, and the labels by which other programs name the container.
        let is_allowed = !is_off || is_rule_label(name) || !name.starts_with(LABEL_PREFIX);
        name.starts_with(SWARM_PREFIX)
            || is_allowed && (with_image && !is_off || is_own(container, name, text))
    };
    let labels = container.labels.iter();
    let labels = labels.filter(|(name, _)| !is_image_labels(name));
    let (mut labels, mut ignored): (BTreeMap<_, _>, BTreeMap<_, _>) = labels
        .map(|(name, text)| (name.clone(), text.clone()))
        .partition(|(name, text)| counts(name, text));
    let forbidden: BTreeMap<_, _> = labels
        .extract_if(.., |name, text| {
            !container.of_swarm && policy.ignores(name) && !restricts(name, text)
        })
        .collect();
    // The user may have set the same restriction as the image. Dropping it would open a port.
    let has_option = labels.keys().any(|name| name.starts_with(LABEL_PREFIX))
        || is_off && ignored.iter().any(|(name, text)| is_own_option(container, name, text));
    if has_option {
        labels.extend(ignored.extract_if(.., |name, text| {
            restricts(name, text) && (!is_off || is_rule_label(name))
        }));
    }

    // Where labels must not make the container a task, they still restrict the ports that the engine publishes for it.
    let is_image_unknown = container.image_labels.is_none() && !container.of_swarm;
    let keeps_restrictions = is_image_unknown || is_off && (has_option || with_image);
    let restricting: BTreeMap<_, _> = ignored
        .extract_if(.., |name, text| keeps_restrictions && restricts_clients(name, text))
        .collect();
    let source = format!("container {}", container.name);
    // The declaration of the container's service reports the problems of the other labels.
    let (_, wrong) = read_restrictions(&restricting, &source);
    findings.extend(wrong.into_iter().map(|diagnostic| Finding { service: None, diagnostic }));
    let (restrictions, _) = read_restrictions(labels.iter().chain(&restricting), &source);

    let mut complain = |message: &str, remedy: &str| {
        findings.push(Finding::new(None, &source, "", message, remedy));
    };
    let ignored = named(ignored.keys().filter(|name| name.starts_with(LABEL_PREFIX)));
    let refused = labels.get("portolan.enable").is_some_and(|t| t == "false");
    if let Some(forbidden) = named(forbidden.keys()).filter(|_| !refused) {
        complain(
            &format!("labels are ignored, because this node does not allow them: {forbidden}"),
            "remove them, or change `ignored_labels` in the agent's configuration",
        );
    }
    if let Some(ignored) = ignored.filter(|_| !refused) {
        if is_off {
            complain(
                &format!("its labels are ignored, because labels are off on this node: {ignored}"),
                "declare the service in a stack file, or set `labels` in the agent's configuration",
            );
        } else if container.image_labels.is_none() {
            complain(
                &format!(
                    "its image was removed, so Portolan cannot tell which labels come from the image, and ignores these: {ignored}"
                ),
                "run it again from an image that exists; until then it keeps only a service that it already had",
            );
        } else if answer.is_none() {
            let way = if container.of_swarm {
                "update its service with `--container-label-add"
            } else {
                "run it with `--label"
            };
            complain(
                &format!("its image's labels are ignored: {ignored}"),
                &format!(
                    "{way} portolan.image_labels=true` to accept them, or with `=false` to refuse them"
                ),
            );
        }
    }
    let claims_task = container.labels.get(TASK_LABEL);
    if !container.of_swarm && claims_task.is_some_and(|id| is_own(container, TASK_LABEL, id)) {
        complain(
            "it has the labels of a Swarm task, but the Swarm did not start it; these labels are ignored",
            "run it without the com.docker.swarm.* labels",
        );
    }
    (Container { labels, ..container.clone() }, restrictions)
}

/// Returns true if a container's labels are ignored only because its image is unknown.
pub(super) fn is_unproven(container: &Container, policy: &LabelPolicy) -> bool {
    policy.source == LabelSource::Containers
        && !container.of_swarm
        && container.image_labels.is_none()
        && !container.labels.keys().any(|name| policy.ignores(name))
}

impl LabelPolicy {
    /// Returns true if the labels of an image count for a container with this [`image_labels_setting`].
    pub(crate) fn takes_image_labels(&self, setting: Option<bool>) -> bool {
        setting.unwrap_or(self.source == LabelSource::Images)
    }

    /// Returns true if the operator does not allow a label.
    fn ignores(&self, name: &str) -> bool {
        let name = name.strip_prefix(LABEL_PREFIX).and_then(|name| name.split('.').next());
        let name = name.map(|name| name.replace('-', "_"));
        // A canary takes another service's connections, as these labels could.
        let implies_canary = |it: &String| ["publish", "service", "weight"].contains(&it.as_str());
        name.is_some_and(|name| {
            self.ignored.contains(&name)
                || ["canary_of", "share"].contains(&name.as_str())
                    && self.ignored.iter().any(implies_canary)
        })
    }
}

/// Returns true if a label can only keep clients out.
fn restricts(name: &str, text: &str) -> bool {
    matches!(name, "portolan.allow" | "portolan.from" | "portolan.to")
        || (name.replace('-', "_") == "portolan.client_address" && text.trim() != "preferred")
        || (name == "portolan.enable" && text.trim() == "false")
}

/// Returns true if a label keeps clients from published ports. A misspelled or unreadable one does so too.
fn restricts_clients(name: &String, text: &String) -> bool {
    let (restrictions, _) = read_restrictions([(name, text)], "");
    !restrictions.is_none()
}

/// Returns the restrictions in some labels, and the problems of all of these labels. `source` names the container.
fn read_restrictions<'a>(
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
    source: &str,
) -> (Restrictions, Vec<Diagnostic>) {
    let Ok(id) = "restrictions".parse() else { return Default::default() };
    let mut service = Service::new(id);
    let labels = labels.into_iter().map(|(name, text)| (name.as_str(), text.as_str()));
    let read = Labels::apply(labels, source, &mut service);
    (service.restrictions(), read.wrong)
}

fn is_own_option(container: &Container, name: &str, text: &str) -> bool {
    name.starts_with(LABEL_PREFIX) && is_own(container, name, text)
}

/// Returns true if a label was set on the container itself. A label that has the same value in the
/// image cannot be distinguished, and counts as the image's.
fn is_own(container: &Container, name: &str, text: &str) -> bool {
    let Some(image) = &container.image_labels else {
        return name.starts_with(COMPOSE_PREFIX) && container.proves_compose();
    };
    let differs = |name: &str, text: &str| image.get(name).is_none_or(|of_image| of_image != text);
    // Compose sets all of its labels on every container. It also sets most of them on the images
    // that it builds, but never the container number.
    let number = container.labels.get(NUMBER_LABEL);
    let of_compose = || number.is_some_and(|number| differs(NUMBER_LABEL, number));
    differs(name, text) || (name.starts_with(COMPOSE_PREFIX) && of_compose())
}

/// Returns the container's own setting for the labels of its image. `None` if there is none.
fn image_labels_accepted(container: &Container) -> Option<bool> {
    let labels = container.labels.iter().map(|(name, text)| (name.as_str(), text.as_str()));
    image_labels_setting(labels.filter(|(name, text)| is_own(container, name, text)))
}

/// Returns the value of `portolan.image_labels` among the labels that were set on a container itself.
pub(crate) fn image_labels_setting<'a>(
    mut own: impl Iterator<Item = (&'a str, &'a str)>,
) -> Option<bool> {
    let (_, text) = own.find(|(name, _)| is_image_labels(name))?;
    text.trim().parse().ok()
}

/// Returns true for both spellings of the label, because `-` is the same as `_` in the names of
/// labels.
fn is_image_labels(name: &str) -> bool {
    name.replace('-', "_") == IMAGE_LABELS
}

/// Lists some labels for a message. Returns `None` if there are none.
fn named<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<&str> = names.map(String::as_str).collect();
    let first = names.get(..NAMED).unwrap_or(&names).join(", ");
    match names.len() {
        0 => None,
        count if count > NAMED => Some(format!("{first} and {} more", count - NAMED)),
        _ => Some(first),
    }
}
