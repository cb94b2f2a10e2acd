//! The agents' service and the jobs, in the form of the engine's API. Both derive from deploy/portolan-stack.yml.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use portolan_config::swarm_service::{NODE_ROOT, NODE_USR, VERSION_LABEL};
use portolan_docker::{ONLY_LABEL, ONLY_SINCE_LABEL};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    image::Image,
    json::{items, text},
};

const STACK_FILE: &str = include_str!("../../../deploy/portolan-stack.yml");

/// The names that `docker stack deploy -c deploy/portolan-stack.yml portolan` gives.
pub(super) const STACK: &str = "portolan";
pub(super) const SERVICE: &str = portolan_config::swarm_service::SERVICE;
pub(super) const SECRET: &str = "portolan_key";
pub(super) const VOLUME: &str = "portolan_state";

/// The labels that `docker stack deploy` sets.
const STACK_LABEL: &str = "com.docker.stack.namespace";
const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The label of the jobs. No label begins with `portolan.`, because the agents read those.
pub(super) const JOB_LABEL: &str = "org.portolan.job";
/// The label with the ids of the nodes that failed their check. It tells their constraints from the operator's.
const EXCLUDED_LABEL: &str = "org.portolan.excluded";
/// The label of an installation whose agents get identities. It lets a later run finish an installation that failed.
const IDENTITIES_LABEL: &str = "org.portolan.identities";
/// The label that says whether an installation is to be encrypted. It lets a later run try again.
const ENCRYPTION_LABEL: &str = "org.portolan.encryption";
/// The label that makes Swarm replace the agents if an image changes and keeps its name.
const BUILD_LABEL: &str = "org.portolan.build";

/// The name of a dry run's job.
pub(super) const DRY_RUN: &str = "preview";
/// The variable by which a step keeps running after its answer.
pub(super) const LINGER: &str = "LINGER_AFTER_ANSWER";

/// The specification of the agents' service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Spec(pub(super) Value);

impl Spec {
    /// Returns the service with an image. An installed service keeps its key and the operator's settings, and gains the
    /// variables, mounts, capabilities and constraints that it lacks.
    pub(super) fn new(installed: Option<&Value>, image: &Image) -> Result<Self> {
        let shipped = shipped()?;
        let mut spec = Self(installed.unwrap_or(&shipped).clone());
        for node in spec.label(EXCLUDED_LABEL).to_owned().split_terminator(',') {
            spec.retain(CONSTRAINTS, |constraint| *constraint != exclusion(node));
        }
        spec.set(&format!("/Labels/{EXCLUDED_LABEL}"), None);
        let variable = |item: &Value| text(item, "").split('=').next().map(str::to_owned);
        let word = |item: &Value| Some(text(item, "").replace(' ', "").replace("CAP_", ""));
        spec.complete(&shipped, ENV, variable);
        spec.complete(&shipped, MOUNTS, |mount| Some(text(mount, "/Target").to_owned()));
        spec.complete(&shipped, CAPABILITIES, word);
        spec.complete(&shipped, CONSTRAINTS, word);
        // SELinux keeps a labelled container from the engine's socket and the node's files. A stack file cannot say this.
        if !spec.0.pointer(SELINUX).is_some_and(Value::is_object) {
            spec.set(SELINUX, Some(json!({"Disable": true})));
        }
        // These are the platforms of the old image. The check of the nodes replaces them.
        spec.set("/TaskTemplate/Placement/Platforms", None);
        spec.set(IMAGE, Some(json!(image.reference)));
        spec.set(&format!("/Labels/{IMAGE_LABEL}"), Some(json!(image.name)));
        spec.set(
            &format!("{CONTAINER}/Labels/{BUILD_LABEL}"),
            image.build.clone().map(Value::from),
        );
        Ok(spec)
    }

    /// Returns the image as the operator named it.
    pub(super) fn image_name(&self) -> &str {
        let (named, reference) = (self.label(IMAGE_LABEL), self.image());
        // `docker service update --image` does not change the label.
        if !named.is_empty() && reference.starts_with(named) { named } else { reference }
    }

    /// Returns the image as the nodes look it up.
    pub(super) fn image(&self) -> &str {
        text(&self.0, IMAGE)
    }

    /// Returns the version of the agents, or an empty string if they were deployed by hand.
    pub(super) fn version(&self) -> &str {
        self.label(VERSION_LABEL)
    }

    pub(super) fn set_version(&mut self, version: &str) {
        self.set(&format!("/Labels/{VERSION_LABEL}"), Some(json!(version)));
    }

    pub(super) fn wants_identities(&self) -> bool {
        self.label(IDENTITIES_LABEL) == "true"
    }

    pub(super) fn set_wants_identities(&mut self, wants: bool) {
        self.set(&format!("/Labels/{IDENTITIES_LABEL}"), wants.then(|| json!("true")));
    }

    /// Returns `None` for an installation by hand or of 0.2.
    pub(super) fn wants_encryption(&self) -> Option<bool> {
        self.label(ENCRYPTION_LABEL).parse().ok()
    }

    pub(super) fn set_wants_encryption(&mut self, wants: bool) {
        self.set(&format!("/Labels/{ENCRYPTION_LABEL}"), Some(json!(wants.to_string())));
    }

    /// Lets the agents serve Docker's virtual addresses beside IPVS, keep the addresses of IPv6 clients, hold clients, and
    /// isolate all tasks on `ingress`. The stack file lacks this, because an upgrade gains its variables.
    pub(super) fn set_new_defaults(&mut self) {
        self.push(ENV, json!("PORTOLAN_DOCKER_VIPS=always"));
        self.push(ENV, json!("PORTOLAN_IPV6_CLIENTS=auto"));
        self.push(ENV, json!("PORTOLAN_HOLD=30s"));
        self.push(ENV, json!("PORTOLAN_INGRESS_CALLS=deny"));
    }

    /// Returns the names of the only services that the agents take over, as their label has them.
    pub(super) fn selection(&self) -> Option<&str> {
        Some(self.label(ONLY_LABEL)).filter(|it| !it.is_empty())
    }

    pub(super) fn set_selection(&mut self, label: Option<String>) {
        self.set(&format!("/Labels/{ONLY_LABEL}"), label.map(Value::from));
    }

    pub(super) fn set_selection_since(&mut self, index: u64) {
        self.set(&format!("/Labels/{ONLY_SINCE_LABEL}"), Some(json!(index.to_string())));
    }

    /// Returns the value of the variable `PORTOLAN_NAME`.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        let prefix = format!("PORTOLAN_{name}=");
        items(&self.0, ENV).iter().find_map(|it| text(it, "").strip_prefix(&prefix))
    }

    /// Returns true if the Swarm would not replace the agents for another specification.
    pub(super) fn has_same_tasks(&self, other: &Self) -> bool {
        self.0.get("TaskTemplate") == other.0.get("TaskTemplate")
    }

    /// Returns true if the agents are named after their hosts.
    pub(super) fn uses_host_names(&self) -> bool {
        self.variable("NAME").is_none()
    }

    /// Lets the agents run a program of their nodes for floating addresses. An empty path takes that away.
    pub(super) fn set_address_command(&mut self, path: &str) {
        const VARIABLE: &str = "PORTOLAN_ADDRESS_COMMAND=";
        self.retain(ENV, |variable| !text(variable, "").starts_with(VARIABLE));
        self.retain(MOUNTS, |mount| text(mount, "/Target") != NODE_ROOT);
        self.retain(CAPABILITIES, |name| name != "CAP_SYS_CHROOT");
        if !path.is_empty() {
            self.push(ENV, json!(format!("{VARIABLE}{path}")));
            self.push(MOUNTS, json!({"Type": "bind", "Source": "/", "Target": NODE_ROOT}));
            self.push(CAPABILITIES, json!("CAP_SYS_CHROOT"));
        }
    }

    /// Keeps the agents off some nodes. Swarm would try for ever to start them there, and an update would stop there.
    pub(super) fn exclude(&mut self, nodes: &[&str]) {
        for node in nodes {
            self.push(CONSTRAINTS, exclusion(node));
        }
        let label = (!nodes.is_empty()).then(|| json!(nodes.join(",")));
        self.set(&format!("/Labels/{EXCLUDED_LABEL}"), label);
    }

    /// Gives a new service the id of the secret with its key.
    pub(super) fn set_secret(&mut self, id: &str) {
        let secrets = self.0.pointer_mut(&format!("{CONTAINER}/Secrets/0"));
        if let Some(secret) = secrets.and_then(Value::as_object_mut) {
            secret.insert("SecretID".to_owned(), json!(id));
        }
    }

    /// Removes the operator's constraints, so that jobs also reach nodes that had an agent before.
    pub(super) fn place_everywhere(&mut self) -> Result<()> {
        self.set(CONSTRAINTS, shipped()?.pointer(CONSTRAINTS).cloned());
        Ok(())
    }

    /// Makes jobs leave no container behind. Docker 20.10 keeps those of real jobs (moby/moby#42789), so they become global services
    /// whose steps keep running until they are removed.
    pub(super) fn let_jobs_linger(&mut self) {
        self.push(ENV, json!(format!("{LINGER}=1")));
    }

    /// Makes jobs run on one node only.
    pub(super) fn place_on(&mut self, node: &str) {
        self.set(CONSTRAINTS, Some(json!([format!("node.id == {node}")])));
    }

    /// Returns a job that runs `portolan swarm node STEP` once on each node, in a container like the agent's.
    pub(super) fn job(&self, step: &str, options: &[String]) -> Value {
        let mut job = Self(json!({
            "Name": format!("{STACK}_{step}"),
            "Labels": {JOB_LABEL: step},
            "Mode": {"GlobalJob": {}},
            "TaskTemplate": {
                "Networks": [{"Target": "host"}],
                "RestartPolicy": {"Condition": "none"},
                // The engine's default driver may be unable to read logs.
                "LogDriver": {"Name": "json-file"},
            },
        }));
        let inherited = [IMAGE, ENV, MOUNTS, CAPABILITIES, CONSTRAINTS].map(str::to_owned);
        let more =
            ["CapabilityDrop", "Configs", "Privileges"].map(|it| format!("{CONTAINER}/{it}"));
        for path in inherited.iter().chain(&more) {
            job.set(path, self.0.pointer(path).cloned());
        }
        if items(&self.0, ENV).iter().any(|it| text(it, "").starts_with(LINGER)) {
            job.set("/Mode", Some(json!({"Global": {}})));
            job.set("/Name", Some(json!(format!("{STACK}_{DRY_RUN}"))));
            job.set("/Labels", Some(json!({JOB_LABEL: DRY_RUN})));
        }
        // A job needs no key, and must not create the volume or keep it in use.
        job.retain(ENV, |variable| !text(variable, "").starts_with("PORTOLAN_KEY_FILE="));
        job.retain(MOUNTS, |mount| {
            text(mount, "/Source") != VOLUME && text(mount, "/Target") != NODE_ROOT
        });
        job.push(MOUNTS, json!({"Type": "bind", "Source": "/usr", "Target": NODE_USR}));
        let words = ["swarm", "node", step].into_iter().chain(options.iter().map(String::as_str));
        job.set(&format!("{CONTAINER}/Args"), Some(words.collect()));
        job.set(&format!("{CONTAINER}/StopSignal"), Some(json!("SIGKILL")));
        job.0
    }

    /// Returns a job whose container needs nothing but the image. Without the engine's socket, its step fails at once.
    pub(super) fn bare_job(&self) -> Value {
        let mut job = Self(self.job("check", &[]));
        job.set(
            CONTAINER,
            Some(json!({"Image": self.image(), "Args": ["swarm", "node", "check"]})),
        );
        job.set("/TaskTemplate/Networks", None);
        // See `let_jobs_linger`.
        job.set("/Mode", Some(json!({"Global": {}})));
        job.0
    }

    /// Returns the command that does the work of the job `clean` on one node.
    pub(super) fn clean_command(&self) -> String {
        let job = self.job("clean", &[]);
        let capabilities = "--cap-add NET_ADMIN --cap-add SYS_ADMIN --security-opt label=disable";
        let variables = items(&job, ENV).iter().map(|variable| text(variable, ""));
        let variables = variables.filter(|variable| variable.starts_with("PORTOLAN_BPF_DIR="));
        let mounts = items(&job, MOUNTS).iter().filter_map(|mount| {
            let (source, target) = (text(mount, "/Source"), text(mount, "/Target"));
            match mount.get("ReadOnly") {
                None => Some(format!(" -v {source}:{target}")),
                // The step needs the node's nft.
                Some(_) => (source == "/usr").then(|| format!(" -v {source}:{target}:ro")),
            }
        });
        let options = variables.map(|variable| format!(" -e {variable}")).chain(mounts);
        let (options, image) = (options.collect::<String>(), self.image_name());
        format!("docker run --rm --network host {capabilities}{options} {image} swarm node clean")
    }

    fn label(&self, name: &str) -> &str {
        text(&self.0, &format!("/Labels/{name}"))
    }

    /// Adds the items of a list in `shipped` whose keys this service's list lacks.
    fn complete(&mut self, shipped: &Value, list: &str, key: impl Fn(&Value) -> Option<String>) {
        for item in items(shipped, list) {
            if !items(&self.0, list).iter().any(|own| key(own) == key(item)) {
                self.push(list, item.clone());
            }
        }
    }

    fn push(&mut self, list: &str, item: Value) {
        let longer = items(&self.0, list).iter().cloned().chain([item]).collect();
        self.set(list, Some(longer));
    }

    fn retain(&mut self, list: &str, keep: impl Fn(&Value) -> bool) {
        let kept = items(&self.0, list).iter().filter(|item| keep(item)).cloned().collect();
        self.set(list, Some(kept));
    }

    /// Sets or removes the value at a JSON pointer. Creates the objects on the way to a new value.
    fn set(&mut self, pointer: &str, value: Option<Value>) {
        let Some((parents, name)) = pointer.rsplit_once('/') else { return };
        let Some(value) = value else {
            if let Some(parent) = self.0.pointer_mut(parents).and_then(Value::as_object_mut) {
                parent.remove(name);
            }
            return;
        };
        if !self.0.pointer(parents).is_some_and(Value::is_object) {
            self.set(parents, Some(json!({})));
        }
        if let Some(parent) = self.0.pointer_mut(parents).and_then(Value::as_object_mut) {
            parent.insert(name.to_owned(), value);
        }
    }
}

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";
const ENV: &str = "/TaskTemplate/ContainerSpec/Env";
const MOUNTS: &str = "/TaskTemplate/ContainerSpec/Mounts";
const CAPABILITIES: &str = "/TaskTemplate/ContainerSpec/CapabilityAdd";
const SELINUX: &str = "/TaskTemplate/ContainerSpec/Privileges/SELinuxContext";
const CONSTRAINTS: &str = "/TaskTemplate/Placement/Constraints";

fn exclusion(node: &str) -> Value {
    json!(format!("node.id != {node}"))
}

/// The service of the stack file. A key that this module does not translate fails its tests.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Agent {
    image: String,
    command: Vec<String>,
    environment: BTreeMap<String, String>,
    networks: [String; 1],
    cap_drop: Vec<String>,
    cap_add: Vec<String>,
    secrets: [Value; 1],
    volumes: Vec<Value>,
    stop_signal: String,
    stop_grace_period: String,
    deploy: Deploy,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Deploy {
    mode: Mode,
    placement: Placement,
    update_config: Update,
    restart_policy: Restart,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Global,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Placement {
    constraints: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Update {
    order: String,
    parallelism: u32,
    delay: String,
    failure_action: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Restart {
    delay: String,
}

/// Translates the stack file as `docker stack deploy` does.
fn shipped() -> Result<Value> {
    let file: Value = serde_saphyr::from_str(STACK_FILE)?;
    let agent = Agent::deserialize(file.pointer("/services/agent").context("no service agent")?)?;
    let Deploy { mode: Mode::Global, placement, update_config: update, restart_policy: restart } =
        agent.deploy;
    let nanoseconds =
        |time: &str| portolan_provider::parse_duration(time).map(|ms| u64::from(ms) * 1_000_000);
    let ([network], [secret]) = (agent.networks, agent.secrets);
    let variables = agent.environment.iter().map(|(name, value)| format!("{name}={value}"));
    let mut capabilities: Vec<_> = agent.cap_add.iter().map(|name| format!("CAP_{name}")).collect();
    capabilities.sort();
    Ok(json!({
        "Name": SERVICE,
        "Labels": {STACK_LABEL: STACK},
        "Mode": {"Global": {}},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": agent.image,
                "Labels": {STACK_LABEL: STACK},
                "Args": agent.command,
                "Env": variables.collect::<Vec<_>>(),
                "CapabilityAdd": capabilities,
                "CapabilityDrop": agent.cap_drop,
                "Mounts": agent.volumes.iter().map(mount).collect::<Vec<_>>(),
                "Secrets": [{
                    "SecretName": SECRET,
                    "File": {"Name": text(&secret, "/target"), "UID": "0", "GID": "0", "Mode": 0o400},
                }],
                "StopSignal": agent.stop_signal,
                "StopGracePeriod": nanoseconds(&agent.stop_grace_period)?,
            },
            "Networks": [{"Target": network}],
            "Placement": {"Constraints": placement.constraints},
            "RestartPolicy": {"Condition": "any", "Delay": nanoseconds(&restart.delay)?},
        },
        "UpdateConfig": {
            "Order": update.order,
            "Parallelism": update.parallelism,
            "Delay": nanoseconds(&update.delay)?,
            "FailureAction": update.failure_action,
        },
    }))
}

/// Translates a named volume in the short syntax, or a bind mount in the long one.
fn mount(volume: &Value) -> Value {
    if let Some((name, target)) = text(volume, "").split_once(':') {
        return json!({
            "Type": "volume",
            "Source": format!("{STACK}_{name}"),
            "Target": target,
            "VolumeOptions": {"Labels": {STACK_LABEL: STACK}},
        });
    }
    let mut mount = Spec(json!({}));
    for (to, from) in [
        ("/Type", "/type"),
        ("/Source", "/source"),
        ("/Target", "/target"),
        ("/ReadOnly", "/read_only"),
        ("/BindOptions/Propagation", "/bind/propagation"),
    ] {
        mount.set(to, volume.pointer(from).cloned());
    }
    mount.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(name: &str) -> Image {
        Image { name: name.into(), reference: name.into(), ..Image::default() }
    }

    #[test]
    fn the_stack_file_has_the_names_that_the_commands_use() {
        let spec = Spec::new(None, &image("portolan:1")).unwrap();
        assert_eq!(text(&spec.0, &format!("{MOUNTS}/0/Source")), VOLUME);
        assert!(STACK_FILE.contains(&format!("name: {SECRET}\n")));
        assert!(STACK_FILE.contains("mode: 0400\n"));
        let job = spec.job("check", &[]).to_string();
        assert!(!job.contains(VOLUME) && !job.contains(SECRET), "{job}");
    }

    #[test]
    fn an_upgrade_keeps_the_key_and_the_operators_settings() {
        let by_hand = json!({"Name": SERVICE, "TaskTemplate": {
            "ContainerSpec": {
                "Image": "portolan:1",
                "Env": ["PORTOLAN_HTTP=0.0.0.0:7947"],
                "Secrets": [{"SecretName": "portolan_key_3"}],
                "Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/var/lib/portolan"}],
            },
            "Placement": {"Constraints": ["node.id != mine"]},
        }});
        let mut spec = Spec::new(Some(&by_hand), &image("portolan:2")).unwrap();
        assert_eq!(spec.image_name(), "portolan:2");
        assert_eq!(
            items(&spec.0, ENV),
            ["PORTOLAN_HTTP=0.0.0.0:7947", "PORTOLAN_BPF_DIR=/host/bpf/portolan"]
        );
        let all = spec.0.to_string();
        assert!(all.contains("portolan_key_3") && !all.contains(VOLUME), "{all}");
        assert!(all.contains(r#""Target":"/host/bpf""#), "{all}");

        // The next run checks an excluded node again, and changes nothing else.
        let before = spec.clone();
        spec.exclude(&["a", "b"]);
        assert_eq!(items(&spec.0, CONSTRAINTS).len(), 4);
        assert_eq!(Spec::new(Some(&spec.0), &image("portolan:2")).unwrap(), before);
    }
}
