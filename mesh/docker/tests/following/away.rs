//! Tests an engine that does not exist, is unusable, or goes away.

use std::time::Duration;

use portolan_docker::{EngineError, EngineLink};
use serde_json::json;
use tokio::net::UnixListener;

use crate::fake::{Fake, Followed, task};

fn down(seen: &portolan_docker::EngineView) -> Option<&str> {
    match &seen.link {
        EngineLink::Down(reason) | EngineLink::Absent(reason) => Some(reason),
        _ => None,
    }
}

async fn reason(socket: &std::path::Path) -> String {
    let mut followed = Followed::new(socket);
    let seen = followed.until("it is down", |seen| down(seen).is_some()).await;
    down(&seen).unwrap().to_owned()
}

#[tokio::test]
async fn why_there_is_no_engine_is_told_with_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("docker.sock");
    let shown = socket.display();
    assert_eq!(
        reason(&socket).await,
        format!(
            "no Docker engine at {shown}: the socket does not exist; start Docker, or give its socket with --docker PATH"
        )
    );
    drop(UnixListener::bind(&socket).unwrap());
    assert_eq!(
        reason(&socket).await,
        format!(
            "no Docker engine at {shown}: nothing is listening on the socket; start Docker (`systemctl start docker`)"
        )
    );
    let denied = EngineError::Unreachable {
        socket: "/run/docker.sock".into(),
        source: std::io::ErrorKind::PermissionDenied.into(),
    };
    assert_eq!(
        denied.to_string(),
        "no Docker engine at /run/docker.sock: permission denied; run the agent as root, or as a member of the docker group"
    );
}

#[tokio::test]
async fn an_engine_that_is_too_old_or_none_is_told() {
    let fake = Fake::worker();
    let shown = fake.socket().display().to_string();
    fake.state().engine["version"]["ApiVersion"] = json!("1.40");
    assert_eq!(
        reason(&fake.socket()).await,
        format!(
            "the Docker engine at {shown} is too old: it supports API version 1.40, but Portolan needs 1.41; install Docker 20.10 or later"
        )
    );
    fake.state().engine["version"]["Components"] = json!([{"Name": "Podman Engine"}]);
    let of_podman = reason(&fake.socket()).await;
    assert!(of_podman.ends_with("install Podman 4.2 or later"), "{of_podman}");
    fake.state().engine["version"] = json!({"hello": "world"});
    assert_eq!(
        reason(&fake.socket()).await,
        format!(
            "the program at {shown} is not a Docker engine; give the engine's socket with --docker PATH"
        )
    );
}

#[tokio::test]
async fn an_engine_of_later_years_is_spoken_to_in_the_oldest_version_that_it_knows() {
    let fake = Fake::worker();
    fake.state().engine["version"]["ApiVersion"] = json!("1.52");
    fake.state().engine["version"]["MinAPIVersion"] = json!("1.44");
    let _followed = Followed::new(&fake.socket());
    fake.asked_more("/v1.44/events", 0).await;
    // Earlier versions leave out the firewall back end.
    fake.asked_more("/v1.49/info", 0).await;
}

#[tokio::test]
async fn state_outlives_the_engine_and_is_updated_when_it_returns() {
    let mut fake = Fake::worker();
    let mut followed = Followed::new(&fake.socket());
    let before = followed.known().await.known.unwrap();
    fake.stop().await;
    let seen = followed.until("it is down", |seen| down(seen).is_some()).await;
    assert_eq!(seen.known.unwrap().wanted, before.wanted, "tasks may well run");
    // While the engine is away, one container ends and another one is restarted.
    let (web, plain) = (fake.id_of("web.2"), fake.id_of("plain"));
    {
        let mut state = fake.state();
        state.engine["inspect"].as_object_mut().unwrap().remove(&web);
        state.engine["inspect"][&plain]["State"]["StartedAt"] = json!("2026-11-21T05:00:00Z");
    }
    fake.start();
    let seen = followed
        .until("it is up to date", |seen| {
            seen.link == EngineLink::Up && task(seen, "web.2").is_none()
        })
        .await;
    assert!(seen.known.is_some());
    let restarted = |seen: &portolan_docker::EngineView| {
        task(seen, "plain").unwrap().started_ms == 1_795_237_200_000
    };
    followed.until("the new start is seen", restarted).await;
}

/// The listener of an engine that is being stopped is closed. The engine then leaves its Swarm, and answers what it was
/// asked before.
#[tokio::test]
async fn the_last_answers_of_a_stopping_engine_do_not_end_the_swarm() {
    let mut fake = Fake::manager();
    let mut followed = Followed::new(&fake.socket());
    let before = followed.known().await.known.unwrap();
    {
        let mut state = fake.state();
        state.engine["info"]["Swarm"] = json!({"NodeID": "", "LocalNodeState": "inactive"});
        state.engine["networks"].as_array_mut().unwrap().retain(|n| n["Scope"] == "local");
        state.last = vec!["/info", "/networks"];
    }
    let asked = (fake.asked("/info"), fake.asked("/networks"));
    fake.event("network", "remove", "ingress", &json!({}));
    fake.asked_more("/info", asked.0).await;
    fake.asked_more("/networks", asked.1).await;
    fake.close();
    followed.until("it refuses", |seen| matches!(seen.link, EngineLink::Troubled(_))).await;
    fake.stop().await;
    let seen = followed.until("it is down", |seen| down(seen).is_some()).await;
    assert_eq!(seen.known.unwrap(), before);
}

/// Makes a manager answer like one whose Swarm has no quorum. Returns its complete list of networks.
fn lose_quorum(fake: &Fake) -> serde_json::Value {
    let mut state = fake.state();
    let all = state.engine["networks"].clone();
    state.engine["networks"].as_array_mut().unwrap().retain(|n| n["Scope"] == "local");
    let refusal = json!({"message": "The swarm does not have a leader."}).to_string();
    state.instead.insert("/services".to_owned(), (503, refusal));
    all
}

#[tokio::test]
async fn a_swarm_without_a_quorum_loses_no_networks() {
    let fake = Fake::manager();
    let mut followed = Followed::new(&fake.socket());
    let before = followed.known().await.known.unwrap();
    lose_quorum(&fake);
    for _ in 0..3 {
        let asked = fake.asked("/networks");
        fake.event("network", "remove", "any", &json!({}));
        fake.asked_more("/networks", asked).await;
    }
    let seen =
        followed.until("it refuses", |seen| matches!(seen.link, EngineLink::Troubled(_))).await;
    assert_eq!(seen.known.unwrap().wanted, before.wanted);
}

#[tokio::test]
async fn the_list_of_networks_from_before_the_quorum_is_not_published() {
    let fake = Fake::manager();
    let whole = Followed::new(&fake.socket()).known().await.known.unwrap();
    let fake = Fake::manager();
    let all = lose_quorum(&fake);
    let mut followed = Followed::new(&fake.socket());
    fake.asked_more("/services", 1).await;
    fake.state().engine["networks"] = all;
    fake.state().instead.clear();
    assert_eq!(followed.known().await.known.unwrap().wanted, whole.wanted);
}

#[tokio::test]
async fn a_container_that_goes_with_the_engine_before_it_was_seen_is_not_waited_for() {
    let mut fake = Fake::worker();
    let web = fake.id_of("web.2");
    fake.state().delays.push((web.clone(), Duration::from_mins(1)));
    let mut followed = Followed::new(&fake.socket());
    fake.asked_more(&web, 0).await;
    fake.stop().await;
    fake.state().engine["inspect"].as_object_mut().unwrap().remove(&web);
    fake.start();
    let seen = followed.known().await;
    assert!(task(&seen, "web.2").is_none() && task(&seen, "plain").is_some());
}

#[tokio::test]
async fn events_are_resumed_where_they_broke_off() {
    let mut fake = Fake::worker();
    let mut followed = Followed::new(&fake.socket());
    followed.known().await;
    let web = fake.id_of("web.2");
    let attributes = json!({"signal": "15"});
    let event = json!({
        "Type": "container", "Action": "kill", "timeNano": 1_795_232_286_381_124_120_u64,
        "Actor": {"ID": web, "Attributes": attributes},
    });
    fake.raw_event(&format!("{event}\n"));
    let drains = |seen: &portolan_docker::EngineView| {
        task(seen, "web.2").is_some_and(|t| t.state == portolan_model::TaskState::Draining)
    };
    followed.until("it drains", drains).await;
    fake.stop().await;
    followed.until("it is down", |seen| down(seen).is_some()).await;
    fake.start();
    followed.until("it is up", |seen| seen.link == EngineLink::Up).await;
    assert_eq!(fake.asked("since=1795232286.381124120"), 1);
    let seen = followed.known().await;
    assert!(drains(&seen), "it still is about to end");
}

#[tokio::test]
async fn an_event_that_was_overtaken_by_a_later_one_counts() {
    let fake = Fake::worker();
    let mut followed = Followed::new(&fake.socket());
    followed.known().await;
    let web = fake.id_of("web.2");
    let event = |action: &str, id: &str, at: u64| {
        let actor = json!({"ID": id, "Attributes": {"signal": "15"}});
        json!({"Type": "container", "Action": action, "timeNano": at, "Actor": actor})
    };
    let (plain, at) = (fake.id_of("plain"), 1_795_232_286_381_124_120);
    fake.raw_event(&format!("{}\n", event("kill", &plain, at)));
    fake.raw_event(&format!("{}\n", event("die", &web, at - 1000)));
    followed.until("it is gone", |seen| task(seen, "web.2").is_none()).await;
}

#[tokio::test]
async fn garbage_between_events_is_passed_over() {
    let fake = Fake::worker();
    let mut followed = Followed::new(&fake.socket());
    followed.known().await;
    fake.raw_event(
        "\n\n{\"Type\":7}\nnonsense\n[[[[[[\n{\"Type\":\"container\",\"Action\":\"kill\"}\n",
    );
    let web = fake.id_of("web.2");
    fake.container_event("die", &web, &json!({}));
    followed.until("it is gone", |seen| task(seen, "web.2").is_none()).await;
    assert_eq!(followed.known().await.link, EngineLink::Up);
}

#[tokio::test]
async fn a_watcher_ends_when_no_one_listens() {
    let fake = Fake::worker();
    let (watcher, seen) = portolan_docker::watch(&fake.socket());
    drop(seen);
    tokio::time::timeout(Duration::from_secs(10), watcher.run()).await.unwrap();
}
