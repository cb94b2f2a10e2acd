//! Fits remedies to the way in which the agent was deployed.
//!
//! All crates word their remedies for a process with flags, under systemd. An agent that is a service of a Swarm has
//! neither, so its texts pass [`fit`] on their way to the operator.

use std::{path::Path, sync::OnceLock};

/// The name of the agents' service in a Swarm.
pub(crate) const SERVICE: &str = "portolan_agent";

/// Paths that exist together only in a container of `deploy/portolan-stack.yml`.
const MARKS: [&str; 3] = ["/.dockerenv", "/etc/portolan.key", "/host/bpf"];

const REJOIN: &str = "let the node leave the Swarm and join it again (docs/identity.md)";
const REPAIR: &str = "run `portolan swarm install` on a manager";
const RAISE: &str =
    "raise the limit with `docker service update --ulimit-add nofile=1048576 portolan_agent`";

/// The phrases for a process, each with its replacement for a service. Longer ones come before their parts. No
/// replacement has a character that JSON escapes, because the log may be JSON.
const PHRASES: &[(&str, &str)] = &[
    ("raise the limit (LimitNOFILE=)", RAISE),
    ("raise the limit (LimitNOFILE)", RAISE),
    (
        "raise the limit on every node (LimitNOFILE= in the unit, --ulimit nofile= in Docker) and restart the agents",
        RAISE,
    ),
    (
        "restart the agent in place with `systemctl reload portolan` or SIGHUP",
        "restart the agent with `docker service update --force portolan_agent`",
    ),
    ("start Docker (`systemctl start docker`)", "start Docker"),
    (
        "start its agent, or read that agent's log",
        "Swarm runs none on a drained node, and `docker service ps --no-trunc portolan_agent` on a manager shows other causes",
    ),
    (
        "start the agent, or run `portolan leave --clean` there",
        "see `docker service ps --no-trunc portolan_agent` on a manager",
    ),
    ("; to start without state, run `portolan leave --clean`", ""),
    ("clean it with `portolan leave --clean`, or start the agent with a new --join-token", REJOIN),
    (
        "choose a signer whose `portolan identity` is right; on each node that differs from it, start the agent with a new --join-token",
        REPAIR,
    ),
    ("start the agent with a new --join-token", REPAIR),
    ("docs/identity.md says how to replace lost signers", REPAIR),
    ("if this machine was in another cluster, run `portolan leave --clean` here", REPAIR),
    ("compare `portolan identity` on both nodes", REPAIR),
    ("compare `portolan identity` and `portolan keys` with those of a member", REPAIR),
    ("`portolan status` on that node says how it gets one", REPAIR),
    (
        "`portolan status` on a manager tells more",
        "if the agents of the managers run, run `portolan swarm install` on one",
    ),
    (
        "start the agent with that --name, or if this machine is a clone, give it a new --join-token",
        "give the machine that host name again, or if it is a clone, remove its volume portolan_state",
    ),
    (
        "start this agent with a --join-token, which `portolan join-token` prints on a signer; in a Swarm, a manager's agent admits the node",
        "a manager's agent admits the node; if none does, run `portolan swarm install` on a manager",
    ),
    ("give it a --join-token", REPAIR),
    (", or admit it with a --join-token", ""),
    ("give it a name of its own (--name)", "give it a host name of its own"),
    ("give this node another --name", "give this machine another host name"),
    (
        "choose another --name",
        "choose another host name and run `portolan swarm install` on a manager",
    ),
    ("set another one with --advertise", "join the Swarm again with another --advertise-addr"),
    (
        "and set --public-address",
        "and run its agent as a unit with a public_address (docs/swarm.md)",
    ),
    ("--cluster", "PORTOLAN_CLUSTER"),
    ("--data-path-port", "PORTOLAN_DATA_PATH_PORT"),
    ("--gossip-port", "PORTOLAN_GOSSIP_PORT"),
    ("--wireguard-port", "PORTOLAN_WIREGUARD_PORT"),
    ("with --http", "with PORTOLAN_HTTP"),
];

/// The way in which an agent runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deployment {
    /// Under systemd, or by hand.
    Process,
    /// As a service of a Swarm.
    Service,
}

impl Deployment {
    /// Returns the deployment to which this process belongs.
    pub(crate) fn here() -> Self {
        static HERE: OnceLock<Deployment> = OnceLock::new();
        let is_service = || MARKS.iter().all(|mark| Path::new(mark).exists());
        *HERE.get_or_init(|| if is_service() { Self::Service } else { Self::Process })
    }

    /// Rewords the remedies in a text for this deployment.
    pub(crate) fn fit(self, mut text: String) -> String {
        if self == Self::Service {
            for (phrase, replacement) in PHRASES {
                if text.contains(phrase) {
                    text = text.replace(phrase, replacement);
                }
            }
        }
        text
    }
}

/// Rewords the remedies in a text for the deployment of this process.
pub(crate) fn fit(text: String) -> String {
    Deployment::here().fit(text)
}

/// Returns true if this machine belongs to a Swarm, or has run the agents' service. Needs no agent and no engine.
pub(crate) fn is_on_swarm() -> bool {
    let traces = ["/run/docker/swarm", "/var/lib/docker/volumes/portolan_state"];
    Deployment::here() == Deployment::Service || traces.iter().any(|path| Path::new(path).exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Collects the lines of code below a folder, without comments and tests.
    fn read_code(path: &Path, lines: &mut Vec<String>) {
        if path.file_stem().is_some_and(|name| name == "tests") {
            return;
        }
        if let Ok(entries) = fs::read_dir(path) {
            entries.for_each(|entry| read_code(&entry.unwrap().path(), lines));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = fs::read_to_string(path).unwrap();
            let code = text.lines().take_while(|line| *line != "mod tests {");
            lines.extend(code.filter(|line| !line.trim().starts_with("//")).map(str::to_owned));
        }
    }

    #[test]
    fn the_phrases_match_all_remedies_that_do_not_fit_a_service() {
        let mesh = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut lines = vec![fs::read_to_string(mesh.join("agent/src/agent.rs")).unwrap()];
        for part in
            "agent/src/agent api docker gossip identity model netfilter node overlay plane relay"
                .split(' ')
        {
            read_code(&mesh.join(part), &mut lines);
        }
        for (phrase, _) in PHRASES {
            assert!(lines.iter().any(|line| line.contains(phrase)), "no text has `{phrase}`");
        }
        for line in lines {
            let line = Deployment::Service.fit(line);
            let unfit = ["--new-cluster", "--name", "--join-token", "LimitNOFILE", "systemctl"];
            assert!(!unfit.iter().any(|word| line.contains(word)), "PHRASES lacks: {line}");
        }
    }
}
