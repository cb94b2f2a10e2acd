use std::sync::Mutex;

use portolan_model::{DockerPart, DockerPhase, DockerUnfit, Encryption, NodeId, Vtep};
use tokio::sync::watch;

use super::*;

/// The behaviour of n2. n1 always works.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// The node's kernel needs this long to set up the trial.
    Slow(Duration),
    NoWireGuard,
    LosesPackets,
    /// The node's kernel passes the trial, and applies nothing afterwards.
    Hangs,
    EngineIsSilent,
    BehindNat,
    /// The node has an agent of 0.8 that cannot find Docker's links.
    GuessesPort,
}

struct FakeCluster {
    inputs: Inputs,
    snapshots: watch::Sender<Arc<Snapshot>>,
    fault: Mutex<Fault>,
    begin: Instant,
}

impl FakeCluster {
    fn new() -> Self {
        let cx = portolan_fixtures::context();
        let (sender, snapshots) = watch::channel(cx.snapshot);
        let inputs = Inputs {
            config: cx.config,
            snapshots,
            members: watch::channel(cx.view).1,
            docker: None,
        };
        Self { inputs, snapshots: sender, fault: Mutex::new(Fault::None), begin: Instant::now() }
    }

    /// Runs `portolan encryption WORDS`.
    async fn run(&self, words: &str, fault: Fault) -> Result<(), SwitchError> {
        *self.fault.lock().unwrap() = fault;
        let has = |word| words.split(' ').any(|it| it == word);
        switch(
            self,
            SwitchEncryption { on: has("on"), force: has("--force"), docker: has("--docker") },
        )
        .await
    }

    /// Returns the obstacles of a command that must change nothing.
    async fn refused(&self, words: &str, fault: Fault) -> Obstacles {
        let before = self.state();
        let result = self.run(words, fault).await;
        let Err(SwitchError::Blocked(obstacles)) = result else { panic!("{fault:?}: {result:?}") };
        assert_eq!(self.state(), before, "{fault:?}");
        assert!(obstacles.lines[0].starts_with("node n2: "), "{obstacles:?}");
        obstacles
    }

    /// Returns the stage of the tunnel if there is one, and the goal for Docker's networks.
    fn state(&self) -> (Option<Stage>, DockerGoal) {
        let snapshot = self.inputs.snapshot();
        (
            Some(snapshot.encryption().stage).filter(|it| it.has_tunnel()),
            snapshot.docker_setting().goal,
        )
    }

    fn update_nodes(&self, update: impl Fn(&mut Encryption, Fault)) {
        self.snapshots.send_modify(|snapshot| {
            for node in Arc::make_mut(snapshot).nodes.values_mut().map(Arc::make_mut) {
                let fault =
                    if node.name == "n2" { *self.fault.lock().unwrap() } else { Fault::None };
                update(node.encryption.get_or_insert_default(), fault);
            }
        });
    }
}

impl Cluster for FakeCluster {
    fn inputs(&self) -> &Inputs {
        &self.inputs
    }

    async fn advance(&self, setting: Setting) -> Result<(), SwitchError> {
        self.update_nodes(|own, fault| {
            own.setting =
                own.setting.max(setting.stage.next().map_or(setting, |it| setting.at(it)));
            if fault != Fault::Hangs {
                own.applied = own.setting;
            }
        });
        Ok(())
    }

    async fn advance_docker(&self, setting: DockerSetting) -> Result<(), SwitchError> {
        self.update_nodes(|own, fault| {
            let is_sealed = setting.goal == DockerGoal::On && fault != Fault::Hangs;
            let has_end = !matches!(fault, Fault::EngineIsSilent | Fault::BehindNat);
            let port = if fault == Fault::GuessesPort { 4789 } else { 7789 };
            own.swarm_port = Some(7789);
            own.docker = Some(DockerPart {
                setting,
                phase: if is_sealed { DockerPhase::Sealed } else { DockerPhase::Plain },
                end: has_end.then_some(Vtep { address: [10, 77, 0, 1].into(), port }),
                unfit: (fault == Fault::BehindNat).then_some(DockerUnfit::Translated),
                refuses_all: is_sealed,
            });
        });
        Ok(())
    }

    async fn trial_round(&self, _: Setting) -> Vec<(String, Outcome)> {
        let failed = Outcome { problems: vec!["it fails".into()], ..Outcome::default() };
        let outcome = match *self.fault.lock().unwrap() {
            Fault::Slow(time) if self.begin.elapsed() < time => Outcome::preparing("wait".into()),
            Fault::NoWireGuard => Outcome { is_final: true, ..failed },
            Fault::LosesPackets => failed,
            _ => Outcome::default(),
        };
        vec![("n1".into(), Outcome::default()), ("n2".into(), outcome)]
    }
}

#[tokio::test(start_paused = true)]
async fn a_switch_waits_for_a_slow_node_but_not_for_ever() {
    let cluster = FakeCluster::new();
    assert_eq!(cluster.run("on", Fault::Slow(Duration::from_mins(2))).await, Ok(()));
    assert_eq!(cluster.state().0, Some(Stage::On));
    assert!(
        !FakeCluster::new().refused("on", Fault::Slow(Duration::from_mins(5))).await.are_lasting
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_trial_changes_nothing_in_either_direction() {
    let cluster = FakeCluster::new();
    assert!(cluster.refused("on", Fault::NoWireGuard).await.are_lasting);
    assert!(!cluster.refused("on", Fault::LosesPackets).await.are_lasting);
    cluster.run("on", Fault::None).await.unwrap();
    cluster.refused("off", Fault::LosesPackets).await;
    cluster.run("off --force", Fault::LosesPackets).await.unwrap();
    assert_eq!(cluster.state().0, None);
}

#[tokio::test(start_paused = true)]
async fn dockers_networks_stay_as_they_are_if_a_node_cannot_follow() {
    let cluster = FakeCluster::new();
    for fault in [Fault::EngineIsSilent, Fault::BehindNat, Fault::GuessesPort, Fault::NoWireGuard] {
        cluster.refused("on --docker", fault).await;
    }
    cluster.run("on --docker", Fault::None).await.unwrap();
    assert_eq!(cluster.state(), (Some(Stage::On), DockerGoal::On));
    cluster.run("off", Fault::None).await.unwrap();
    assert_eq!(cluster.state(), (None, DockerGoal::Off));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_finish_a_switch_is_named() {
    let cluster = FakeCluster::new();
    for words in ["on", "on --docker"] {
        let Err(SwitchError::Incomplete(lines)) = cluster.run(words, Fault::Hangs).await else {
            panic!("{words}")
        };
        assert!(lines.len() == 2 && lines[1].starts_with("node n2: "), "{lines:?}");
        cluster.update_nodes(|own, _| own.applied = own.setting);
    }
}

#[tokio::test(start_paused = true)]
async fn only_force_cuts_off_a_node_that_is_away() {
    let cluster = FakeCluster::new();
    cluster.run("on --docker", Fault::None).await.unwrap();
    cluster.snapshots.send_modify(|snapshot| {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.away.extend(snapshot.nodes.remove_entry(&NodeId::of_name("n2")));
    });
    cluster.refused("off", Fault::None).await;
    cluster.refused("off --docker", Fault::None).await;
    cluster.run("off --force", Fault::None).await.unwrap();
    assert_eq!(cluster.state(), (None, DockerGoal::Off));
}
