//! The loop of the planes' thread. Each pass answers the requests, follows the node, and then serves the snapshot.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_api::{Code, Problem};
use portolan_config::Config;
use portolan_ebpf::{Caretaker, EbpfPlane, Names};
use portolan_firewall::Firewall;
use portolan_model::{Protocol, Snapshot, with_causes};
use portolan_netfilter::{UserChain, Watch};
use portolan_overlay::{LinkTable, Looks, NodeNetwork};
use portolan_plane::{
    BanList, ClientStats, DataPlane, FrontendSpec, HoldSettings, OpError, PlaneKind, Planes,
};
use portolan_relay::Relay;
use tokio::sync::{oneshot, watch};

use super::{
    CanaryTasks, Desired, FlowFilter, PlanesStats, PlanesStatus, Request, Selection, ServiceFlow,
    log,
};
use crate::{
    balancer::has_ipvs, fast_path::FastPath, firewall, gate::Gate, mailbox::Inbox,
    overlay::OverlayStatus, overload::Overload,
};

/// The interval at which the thread asks whether the node's network has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same interval while another thread loads the fast path or reads the firewall.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Checks and sweeps that are due within this time happen together, so that an idle agent wakes up less often.
const COALESCING_WINDOW: Duration = Duration::from_millis(250);

/// The work that the frontends need. Each kind includes the ones before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    #[default]
    None,
    /// Apply what is still missing of the desired state.
    Retry,
    /// Derive the desired state anew.
    Update,
}

/// The work of one pass.
#[derive(Default)]
struct Pass {
    /// True if the node's links, tasks or firewall may have changed.
    configures: bool,
    work: Work,
    /// The requesters who wait for the end of the pass.
    waiting: Vec<oneshot::Sender<()>>,
    /// The answer to [`Request::TakeDown`], which makes this pass the last one.
    last: Option<Box<dyn FnOnce()>>,
}

/// The times at which the thread wakes up without input.
struct Deadlines {
    check: Instant,
    retry: Option<Instant>,
    sweep: Option<Instant>,
    replay: Option<Instant>,
}

pub(super) struct Worker {
    planes: Planes<Relay, EbpfPlane>,
    canary_tasks: CanaryTasks,
    fast: FastPath,
    /// `None` unless the programs of an earlier agent still choose the tasks.
    caretaker: Option<Caretaker>,
    snapshot: Arc<Snapshot>,
    overlay: watch::Receiver<OverlayStatus>,
    status: watch::Sender<Option<PlanesStatus>>,
    unanswered: watch::Sender<Vec<portolan_model::NodeId>>,
    firewall: firewall::Watcher,
    gate: Gate,
    overload: Overload,
    /// `None` until the bans are known. The fast path keeps those of an earlier agent meanwhile.
    bans: Option<Arc<BanList>>,
    /// `None` until the DNS server is ready. The fast path keeps the previous agent's names until then.
    names: Option<Arc<Names>>,
    names_problem: Option<Problem>,
    /// The firewall by which the relay's open flows were last judged.
    judged_by: Arc<Firewall>,
    looks: Looks,
    deadlines: Deadlines,
    /// The ports of the relay whose packets pass `DOCKER-USER`.
    via_docker_user: BTreeSet<(Protocol, u16)>,
}

impl Worker {
    pub(super) fn new(
        config: &Config,
        (relay, snapshot): (Relay, Arc<Snapshot>),
        (overlay, looks): (watch::Receiver<OverlayStatus>, Looks),
        (rules, link_table): (Watch, LinkTable),
        (status, unanswered): (
            watch::Sender<Option<PlanesStatus>>,
            watch::Sender<Vec<portolan_model::NodeId>>,
        ),
    ) -> Self {
        Self {
            planes: Planes::new(relay, &snapshot).with_holds(HoldSettings {
                default_ms: config.hold_ms,
                now_ms: base::monotonic_ms,
            }),
            canary_tasks: CanaryTasks::default(),
            fast: FastPath::new(config),
            caretaker: Caretaker::open(&config.bpf_dir)
                .inspect_err(warn_of_old_tasks)
                .unwrap_or_default(),
            snapshot,
            overlay,
            status,
            unanswered,
            firewall: firewall::Watcher::start(rules, link_table),
            gate: Gate::new(),
            overload: Overload::default(),
            bans: None,
            names: None,
            names_problem: None,
            judged_by: Arc::default(),
            looks,
            deadlines: Deadlines {
                check: Instant::now() + CHECK_INTERVAL,
                retry: None,
                sweep: None,
                replay: None,
            },
            via_docker_user: BTreeSet::new(),
        }
    }

    pub(super) fn run(mut self, mut inbox: Inbox<Desired, Request>) -> Relay {
        while inbox.wait(self.time_until_due()) {
            let (desired, requests) = inbox.take();
            let Desired { snapshot, configure, bans, names, allow_lists, engine_ports, forbidden } =
                desired;
            for (dialled, clients) in forbidden {
                self.planes.relay().count_forbidden(dialled, clients);
            }
            self.bans = bans.or(self.bans);
            let has_new_names = names.is_some();
            self.names = names.or(self.names);
            let mut pass = Pass { configures: configure, ..Pass::default() };
            for request in requests {
                self.answer(request, &mut pass);
            }
            let has_snapshot = snapshot.is_some() || self.status.borrow().is_some();
            if let Some(ports) = engine_ports {
                self.planes.set_local_services(ports.local_services.clone());
                self.planes.relay_mut().set_engine_ports(ports);
                pass.work = if has_snapshot { Work::Update } else { pass.work };
            }
            if let Some(lists) = allow_lists {
                self.planes.set_allow_lists(lists);
                pass.work = if has_snapshot { Work::Update } else { pass.work };
            }
            if let Some(snapshot) = snapshot {
                if let Some(losses) = snapshot.losses_by_reboot(&self.snapshot) {
                    self.planes.update(&Arc::new(losses));
                }
                (self.snapshot, pass.configures, pass.work) = (snapshot, true, Work::Update);
                self.canary_tasks.follow(&self.snapshot);
                if self.canary_tasks.is_crowded(&self.snapshot) {
                    self.stats(None);
                }
            }
            let slack = self.add_due_work(&mut pass);
            // The fast path has to know new nodes and tasks before frontends lead to them.
            if pass.configures {
                pass.work = pass.work.max(self.configure());
            }
            // A new fast path gets the bans before its frontends. `Request::ConfirmBans` reports a failure.
            drop(self.apply_bans());
            self.serve(pass.work);
            if let Err(error) = self.steer_old_programs(pass.work) {
                warn_of_old_tasks(&error);
            }
            self.fast.settle(&mut self.planes);
            if pass.configures {
                self.planes.follow_reach();
            }
            let has_changes = pass.configures || pass.work != Work::None;
            // Refusals of held clients need the gate as it was, and their replayed SYNs need it as it will be.
            self.fast.review_holds(&mut self.planes);
            if has_changes {
                self.follow_gate();
            }
            self.deadlines.replay = self.planes.fast_path_mut().and_then(EbpfPlane::replay);
            self.maintain(slack);
            if has_new_names || pass.configures {
                self.apply_names();
            }
            let has_news =
                self.planes.fast_path_mut().is_some_and(|plane| self.gate.take_over(plane));
            let overload_changed = self.overload.update(&mut self.planes);
            if (has_changes || has_new_names || has_news || overload_changed) && has_snapshot {
                self.publish_status();
            }
            for reply in pass.waiting {
                // The requester may have gone.
                let _unheard = reply.send(());
            }
            // The agent may remove all rules now, and another pass would restore them.
            if let Some(answer) = pass.last {
                self.firewall.finish();
                answer();
                while inbox.wait(CHECK_INTERVAL) {
                    inbox.take();
                }
            }
        }
        self.firewall.finish();
        self.planes.into_relay()
    }

    fn time_until_due(&self) -> Duration {
        let Deadlines { check, retry, sweep, replay } = self.deadlines;
        let poll = self.firewall.reader.is_reading().then(|| Instant::now() + POLL_INTERVAL);
        let next = [retry, sweep, replay, poll].into_iter().flatten().fold(check, Instant::min);
        next.saturating_duration_since(Instant::now())
    }

    fn answer(&mut self, request: Request, pass: &mut Pass) {
        // If an answer cannot be delivered, nobody waits for it any more.
        match request {
            Request::Configure(reply) => {
                pass.configures = true;
                pass.waiting.push(reply);
            }
            Request::TakeDown(reply) => {
                pass.configures = true;
                // The gate's rules must not lead to programs that are gone.
                self.gate.close(self.node_network().as_ref());
                let result = self.fast.take_down(&mut self.planes);
                pass.last = Some(Box::new(|| drop(reply.send(result))));
            }
            Request::Stats(selection, reply) => {
                self.fast.sweep(&mut self.planes, Instant::now(), true);
                drop(reply.send(self.stats(selection.as_ref())));
            }
            Request::ConfirmBans(reply) => drop(reply.send(self.apply_bans())),
            Request::Clients(reply) => drop(reply.send(self.clients())),
            Request::Flows(filter, reply) => drop(reply.send(self.flows(&filter))),
            Request::Rules(reply) => drop(reply.send(Arc::clone(self.firewall.reader.reading()))),
            Request::Compare(reply) => drop(reply.send(self.differences())),
            Request::Passages(since, reply) => {
                let passages = self.planes.fast_path_mut().map(|it| it.passages(since.elapsed()));
                drop(reply.send(passages.unwrap_or_default()));
            }
        }
    }

    /// Adds the work whose time has come. Returns the time by which a sweep may be early.
    fn add_due_work(&mut self, pass: &mut Pass) -> Duration {
        let now = Instant::now();
        if self.deadlines.retry.is_some_and(|at| at <= now) {
            pass.work = pass.work.max(Work::Retry);
        }
        if self.planes.has_expired_wait() {
            pass.work = Work::Update;
        }
        pass.configures |= self.firewall.reader.finish();
        if self.deadlines.check > now + COALESCING_WINDOW {
            return Duration::ZERO;
        }
        self.deadlines.check = now + CHECK_INTERVAL;
        pass.configures |= self.looks.are_due() || !self.fast.is_settled();
        self.firewall.reader.check();
        self.report_unanswered();
        COALESCING_WINDOW
    }

    /// Gives the planes the node's firewall, links and tasks. Returns the work that the frontends need afterwards.
    fn configure(&mut self) -> Work {
        let mut work = Work::None;
        let (node, partial) = {
            let overlay = self.overlay.borrow();
            (overlay.node_network.clone(), overlay.partial_network.clone())
        };
        // Without the links, the rules for containers would seem to concern all clients, and the relay would refuse these.
        if let Some(firewall) = self.firewall.changed(node.as_ref().or(partial.as_ref())) {
            work = Work::Update;
            self.planes.relay_mut().set_dockers_ports(self.firewall.dockers_ports());
            self.enforce(&firewall);
            self.planes.set_firewall(firewall, self.via_docker_user.clone());
        }
        if self.fast.look(&mut self.planes, &self.snapshot, node.as_ref()) {
            work = work.max(Work::Retry);
        }
        work
    }

    /// Applies the frontends to the planes, and the rules that depend on them to the kernel.
    fn serve(&mut self, work: Work) {
        let mut retry_after = match work {
            Work::None => return,
            Work::Retry => self.planes.step(),
            Work::Update => self.planes.update(&self.snapshot),
        };
        let shared = self.firewall.shared(self.planes.desired_state());
        if self.planes.set_shared(shared) {
            retry_after = self.planes.step();
        }
        let firewall = Arc::clone(self.planes.firewall());
        if self.enforce(&firewall) {
            self.planes.set_firewall(firewall, self.via_docker_user.clone());
            retry_after = self.planes.update(&self.snapshot);
        }
        self.cut_off_relayed();
        let has_filter = self.firewall.lead_to(self.planes.relay(), self.node_network().as_ref());
        self.planes.relay_mut().free_ports(has_filter);
        let retry_after = retry_after.into_iter().chain(self.firewall.next_attempt()).min();
        self.deadlines.retry = retry_after.map(|wait| Instant::now() + wait);
    }

    /// Keeps the programs of an earlier agent away from tasks that have left the rotation. Gives up after an error.
    fn steer_old_programs(&mut self, work: Work) -> Result<(), OpError> {
        let Some(mut caretaker) = self.caretaker.take() else { return Ok(()) };
        if self.planes.fast_path().is_some() || self.fast.is_absent() {
            return caretaker.end();
        }
        if work == Work::Update && self.planes.is_synced() {
            caretaker.follow(self.planes.desired_state())?;
        } else {
            caretaker.renew()?;
        }
        self.caretaker = Some(caretaker);
        Ok(())
    }

    /// Ends the relay's flows that a new rule would stop if Docker carried them. Call this once the relay refuses their clients.
    fn cut_off_relayed(&mut self) {
        let firewall = self.planes.firewall();
        if !Arc::ptr_eq(firewall, &self.judged_by) {
            self.judged_by = Arc::clone(firewall);
            self.planes.relay().end_flows(|frontend, client| {
                firewall
                    .verdict(frontend.protocol, frontend.port)
                    .cut_off_forwarded
                    .contains(client)
            });
        }
    }

    /// Renews the leases, and sweeps the flows if that is due within `slack`.
    fn maintain(&mut self, slack: Duration) {
        self.gate.renew();
        let relay_port = self.planes.relay().transparent_port();
        self.fast.renew(&mut self.planes, relay_port);
        if self.snapshot.synced {
            self.fast.begin();
        }
        if self.fast.is_loading() {
            self.deadlines.check = self.deadlines.check.min(Instant::now() + POLL_INTERVAL);
        }
        self.deadlines.sweep = self.fast.sweep(&mut self.planes, Instant::now() + slack, false);
    }

    fn node_network(&self) -> Option<NodeNetwork> {
        self.overlay.borrow().node_network.clone()
    }

    /// Makes the gate's rules fit the fast path. Those of an earlier agent stay while the programs are being loaded.
    fn follow_gate(&mut self) {
        let node = self.node_network();
        if self.fast.is_absent() {
            self.gate.close(node.as_ref());
        }
        if let Some(node) = node.filter(|_| self.planes.is_synced()) {
            let gated = self.gate.update(&mut self.planes, &self.snapshot, &node);
            self.planes.set_gated(gated);
        }
    }

    fn report_unanswered(&mut self) {
        let mut nodes = self.planes.relay().take_suspects();
        nodes.extend(self.planes.fast_path_mut().into_iter().flat_map(EbpfPlane::take_suspects));
        if !nodes.is_empty() {
            self.unanswered.send_replace(nodes);
        }
    }

    /// Programs the kernel with the rules that the planes cannot apply. Returns true if the relay
    /// may serve other clients afterwards.
    fn enforce(&mut self, firewall: &Firewall) -> bool {
        let via_docker_user = if self.planes.is_synced() {
            self.firewall.enforce(firewall, self.planes.desired_state(), self.planes.shared())
        } else {
            // The rules of an earlier agent stay until it is known which ports need them. The relay has to rely on
            // them meanwhile, or it would refuse clients during each reload.
            UserChain::ports_in(self.firewall.reader.reading())
        };
        let news = self.via_docker_user != via_docker_user;
        self.via_docker_user = via_docker_user;
        news
    }

    fn apply_bans(&mut self) -> Result<(), String> {
        let Some(bans) = &self.bans else { return Ok(()) };
        self.planes.relay().set_bans(bans);
        self.planes
            .fast_path_mut()
            .map_or(Ok(()), |fast| fast.set_bans(bans))
            .map_err(|error| with_causes(&error))
    }

    fn apply_names(&mut self) {
        let result = match (&self.names, self.planes.fast_path_mut()) {
            (Some(names), Some(fast)) => fast.set_names(names),
            _ => Ok(()),
        };
        self.names_problem = result.err().map(|error| {
            let is_full = matches!(error, OpError::Unsupported(_));
            let code = if is_full { Code::LimitReached } else { Code::FastPathFailed };
            let reason = with_causes(&error);
            let observed =
                format!("some service names will not resolve while the agent is down: {reason}");
            Problem::new(code, "plane ebpf", observed)
        });
    }

    fn clients(&self) -> Result<Vec<ClientStats>, String> {
        let fast = self.planes.fast_path().map(EbpfPlane::clients).transpose();
        let mut all = fast.map_err(|error| with_causes(&error))?.unwrap_or_default();
        all.extend(self.planes.relay().clients());
        Ok(all)
    }

    fn differences(&self) -> Vec<String> {
        let found = self.planes.fast_path().map(EbpfPlane::differences);
        found.unwrap_or(Ok(Vec::new())).unwrap_or_else(|error| vec![with_causes(&error)])
    }

    /// Reads the counters. Without a selection, also forgets the lent tasks that have none.
    fn stats(&mut self, selection: Option<&Selection>) -> PlanesStats {
        let is_wanted = |spec: &FrontendSpec| {
            selection.is_none_or(|selection| {
                selection.services.contains(&spec.service)
                    || selection.frontends.contains(&spec.frontend)
            })
        };
        let fast = self.planes.fast_path();
        let mut planes = vec![(PlaneKind::Relay, self.planes.relay().stats_of(&is_wanted))];
        planes.extend(fast.map(|fast| (PlaneKind::Ebpf, fast.stats_of(&is_wanted))));
        if selection.is_none() {
            self.canary_tasks.trim(&self.snapshot, &planes);
        }
        PlanesStats {
            planes,
            canary_tasks: self.canary_tasks.clone(),
            packets: fast.and_then(|fast| fast.counters().ok()).unwrap_or_default(),
            flow_table: fast.map(EbpfPlane::flow_table).unwrap_or_default(),
        }
    }

    fn flows(&self, filter: &FlowFilter) -> Vec<ServiceFlow> {
        let relay = flows_of(self.planes.relay(), filter);
        let fast = self.planes.fast_path().map(|fast| flows_of(fast, filter));
        let mut all: Vec<ServiceFlow> =
            relay.into_iter().chain(fast.into_iter().flatten()).collect();
        if filter.is_newest_first {
            all.sort_by_key(|listed| listed.flow.age);
        }
        all
    }

    fn allow_list_failure(&self) -> Option<String> {
        let has_lists = |frontend| {
            let spec = self.planes.desired_state().get(frontend);
            let view = spec.and_then(|spec| self.snapshot.services.get(&spec.service));
            view.is_some_and(|view| !view.service.allow_lists.is_empty())
        };
        let mut failures = self.planes.fast_path_status()?.failures.iter();
        let failure = failures.find(|(frontend, _)| has_lists(*frontend)).map(|(_, reason)| reason);
        failure.or(self.gate.failure()).cloned()
    }

    fn publish_status(&self) {
        let now = PlanesStatus {
            frontends: self.planes.frontends(),
            firewall: Arc::clone(self.planes.firewall()),
            relay: self.planes.relay_status().clone(),
            fast: self.fast.status(&self.planes),
            allow_lists: self.planes.allow_lists().clone(),
            allow_list_failure: self.allow_list_failure(),
            names_problem: self.names_problem.clone(),
            overload: self.overload.clone(),
            translated: self.firewall.translated(),
            gateway_targets: self.firewall.gateway_targets(),
            has_ipvs: has_ipvs(),
            is_synced: self.planes.is_synced(),
            firewall_problems: self
                .firewall
                .problems()
                .into_iter()
                .chain(self.gate.problem().cloned())
                .collect(),
        };
        self.status.send_if_modified(|present| {
            log::changes(present.as_ref(), &now);
            let changed = present.as_ref() != Some(&now);
            *present = Some(now);
            changed
        });
    }
}

fn warn_of_old_tasks(error: &OpError) {
    tracing::warn!(
        error = with_causes(error),
        "cannot update the previous agent's fast path; new connections may go to drained tasks until the new programs are loaded"
    );
}

fn flows_of(plane: &impl DataPlane, filter: &FlowFilter) -> Vec<ServiceFlow> {
    let served = plane.dump().unwrap_or_default();
    let wanted = |spec: &FrontendSpec| match &filter.service {
        Some(service) => spec.service.as_str() == service || spec.service_name == *service,
        None => true,
    };
    // A choice needs all flows to choose from.
    let chooses = filter.service.is_some() || filter.is_newest_first;
    let mut flows = plane.flows(if chooses { usize::MAX } else { filter.limit });
    if filter.service.is_some() {
        flows.retain(|flow| served.get(&flow.frontend).is_some_and(|spec| wanted(spec)));
    }
    if filter.is_newest_first && flows.len() > filter.limit {
        flows.select_nth_unstable_by_key(filter.limit, |flow| flow.age);
        flows.truncate(filter.limit);
    }

    let flows = flows.into_iter().filter_map(|flow| {
        let spec = served.get(&flow.frontend)?;
        Some(ServiceFlow { service: spec.service_name.clone(), flow })
    });
    flows.take(filter.limit).collect()
}
