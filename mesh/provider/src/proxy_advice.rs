//! Advice on what an application behind a reverse proxy needs, so that its updates lose no requests. A hold cannot help there,
//! because Docker forgets the name of a service without tasks.

use serde::{Deserialize, Serialize};

/// The target ports by which a service looks like a reverse proxy.
const WEB_PORTS: [u16; 2] = [80, 443];

/// The parts of a Swarm's service that matter here, from a stack file or from Docker.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Deployed {
    /// The service's name.
    pub name: String,
    /// The labels of the service, not of its containers.
    pub labels: Vec<(String, String)>,
    /// Its networks, by any key that the other services use too.
    pub networks: Vec<String>,
    /// The target ports of its published ports.
    pub targets: Vec<u16>,
    /// True if its tasks are meant to end.
    pub is_job: bool,
    /// True for `endpoint_mode: dnsrr`.
    pub is_dnsrr: bool,
    /// True if an update stops all tasks before it starts new ones.
    pub stops_all_tasks: bool,
    /// True if the old task may leave no room for the new one, because of a host-mode port or a limit of replicas per node.
    pub may_lack_room: bool,
    /// True if two tasks at once could write to the same files.
    pub has_writable_volume: bool,
}

/// A service behind a proxy. Managers send this to workers, so later versions must read its serialised form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BehindProxy {
    /// The proxy, if only a shared network suggests that it calls the service.
    suspected_proxy: Option<String>,
    stops_all_tasks: bool,
    /// True if `start-first` could corrupt data, or never finish.
    must_stop_first: bool,
    /// True if it has both `traefik.docker.*` and `traefik.swarm.*` labels.
    mixes_traefik_labels: bool,
    /// What it lacks so that Traefik calls its virtual address.
    lack_for_traefik: Option<String>,
}

impl BehindProxy {
    /// Returns an entry for each service. Labels for a proxy decide. If no service has any, a service may be behind a proxy if it
    /// publishes no port, keeps no data, and shares a network with one that publishes HTTP.
    pub fn find(all: &[Deployed]) -> Vec<Option<Self>> {
        let uses_labels = all.iter().any(Deployed::has_proxy_labels);
        let proxies: Vec<&Deployed> = all.iter().filter(|it| it.publishes_http()).collect();

        let judge = |service: &Deployed| {
            let suspected_proxy = match uses_labels {
                _ if service.is_job || service.publishes_http() => return None,
                true if service.has_proxy_labels() => None,
                false if service.targets.is_empty() && !service.has_writable_volume => {
                    let is_near = |proxy: &&&Deployed| {
                        proxy.networks.iter().any(|network| service.networks.contains(network))
                    };
                    Some(proxies.iter().find(is_near)?.name.clone())
                }
                _ => return None,
            };
            let labels = service.labels.iter().map(|(name, text)| (name, text));
            Some(Self {
                suspected_proxy,
                stops_all_tasks: service.stops_all_tasks,
                must_stop_first: service.has_writable_volume || service.may_lack_room,
                mixes_traefik_labels: service.has_label("traefik.docker.")
                    && service.has_label("traefik.swarm."),
                // Sticky sessions need the tasks' own addresses.
                lack_for_traefik: lack_for_traefik(labels, service.is_dnsrr)
                    .filter(|_| !service.has_label(".loadbalancer.sticky"))
                    .map(str::to_owned),
            })
        };
        all.iter().map(judge).collect()
    }

    /// Returns the advice for a service, unless it lacks nothing. `has_health_check` is `None` if only its image could tell.
    pub fn advice(&self, name: &str, has_health_check: Option<bool>) -> Option<String> {
        if self.mixes_traefik_labels {
            return Some(format!(
                "Traefik 3 ignores service {name}, because it has both `traefik.docker.*` and `traefik.swarm.*` labels; use only one kind"
            ));
        }
        let lacks = [
            (self.stops_all_tasks && !self.must_stop_first)
                .then_some("the update order `start-first`"),
            match has_health_check {
                Some(true) => None,
                Some(false) => Some("a health check"),
                None => Some("a health check (unless its image has one)"),
            },
            self.lack_for_traefik.as_deref(),
        ];
        let lacks: Vec<&str> = lacks.into_iter().flatten().collect();
        let lacks = match lacks.split_last()? {
            (only, []) => (*only).to_owned(),
            (last, others) => format!("{} and {last}", others.join(", ")),
        };

        let situation = match &self.suspected_proxy {
            Some(proxy) => {
                format!(
                    "if {proxy} forwards requests to service {name}, some of them are dropped during each update"
                )
            }
            None => format!(
                "service {name} is behind a proxy, and requests are dropped during each update"
            ),
        };
        let limit = if self.stops_all_tasks && self.must_stop_first {
            ". A short gap remains, because its old task has to stop before the new one starts"
        } else {
            ""
        };
        Some(format!(
            "{situation}; give it {lacks}{limit} (docs/deployments.md#update-an-application-behind-a-proxy)"
        ))
    }
}

impl Deployed {
    fn publishes_http(&self) -> bool {
        self.targets.iter().any(|port| WEB_PORTS.contains(port))
    }

    /// Returns true if a label's name contains a text in lower case. Traefik ignores the case.
    fn has_label(&self, part: &str) -> bool {
        self.labels.iter().any(|(name, _)| name.to_ascii_lowercase().contains(part))
    }

    fn has_proxy_labels(&self) -> bool {
        let is_of = |name: &str, proxy: &str| {
            name.split(['.', '_']).next().is_some_and(|first| first.eq_ignore_ascii_case(proxy))
        };
        let is_off = |(name, text): &(String, String)| {
            name.eq_ignore_ascii_case("traefik.enable") && !is_true(text)
        };
        self.labels.iter().any(|(name, _)| is_of(name, "traefik") || is_of(name, "caddy"))
            && !self.labels.iter().any(is_off)
    }
}

/// Returns what a service lacks, if its labels make Traefik's Swarm provider call the tasks' own addresses.
pub fn lack_for_traefik<'a>(
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
    is_dnsrr: bool,
) -> Option<&'static str> {
    // Traefik ignores the case of names.
    let labels = labels.into_iter().filter_map(|(name, text)| {
        Some((name.to_ascii_lowercase().strip_prefix("traefik.")?.to_owned(), text))
    });
    let labels: Vec<(String, &String)> = labels.collect();
    let avoids_tasks = |(name, text): &(String, &String)| match name.as_str() {
        "enable" => !is_true(text),
        "swarm.lbswarm" | "docker.lbswarm" => is_true(text) && !is_dnsrr,
        _ => name.ends_with(".loadbalancer.server.url"),
    };
    if labels.is_empty() || labels.iter().any(avoids_tasks) {
        None
    } else if is_dnsrr {
        // Docker registers the name of a virtual address only with the service's first task.
        Some(
            "Traefik's label `lbswarm` with `endpoint_mode: vip`, for which you have to recreate the service",
        )
    } else if labels.iter().any(|(name, _)| name.starts_with("docker.")) {
        // Traefik drops a service that has labels of both kinds.
        Some("the label `traefik.docker.lbswarm=true`")
    } else {
        Some("the label `traefik.swarm.lbswarm=true`")
    }
}

/// Accepts the same words as Go's `strconv.ParseBool`. A variable in a stack file may be one of them.
fn is_true(text: &str) -> bool {
    ["1", "t", "T", "true", "True", "TRUE"].contains(&text) || crate::cursor::has_variable(text)
}
