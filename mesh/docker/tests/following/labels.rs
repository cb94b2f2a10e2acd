//! Tests that a container is only published when the engine has confirmed the facts about its
//! labels.

use std::time::Duration;

use portolan_docker::{EngineLink, EngineView, KnownImages, watch};
use serde_json::{Value, json};

use crate::fake::{Fake, Followed, task};

/// Returns an engine, and a copy of the container `plain` with its own image, ready to be started.
fn before_guest() -> (Fake, String, Value) {
    let fake = Fake::worker();
    let plain = fake.id_of("plain");
    let mut guest = fake.state().engine["inspect"][&plain].clone();
    let id = "e".repeat(64);
    guest["Id"] = json!(id);
    guest["Name"] = json!("/guest");
    guest["Image"] = json!("sha256:guest");
    (fake, id, guest)
}

fn start(fake: &Fake, id: &str, container: Value) {
    fake.state().engine["inspect"][id] = container;
    fake.container_event("start", id, &json!({"portolan.publish": ""}));
}

fn complains_of(seen: &EngineView, name: &str) -> bool {
    let mut told = seen.known.iter().flat_map(|k| &k.wanted.diagnostics);
    told.any(|finding| finding.diagnostic.source == format!("container {name}"))
}

#[tokio::test]
async fn a_container_waits_for_the_labels_of_its_image() {
    let (fake, id, guest) = before_guest();
    let mut followed = Followed::new(&fake.socket());
    followed.known().await;
    fake.state().image_labels = guest["Config"]["Labels"].clone();
    let slow = Duration::from_millis(300);
    fake.state().delays.push(("/images/".into(), slow));
    start(&fake, &id, guest);
    let mut published = false;
    followed
        .until("the labels of the image are known", |seen| {
            published |= task(seen, "guest").is_some();
            complains_of(seen, "guest")
        })
        .await;
    assert!(!published);
}

#[tokio::test]
async fn nothing_is_told_while_an_image_has_no_answer() {
    let fake = Fake::worker();
    let stalled = Duration::from_mins(1);
    fake.state().delays.push(("/images/".into(), stalled));
    let mut followed = Followed::new(&fake.socket());
    let seen =
        followed.until("it is told", |seen| matches!(seen.link, EngineLink::Troubled(_))).await;
    assert!(seen.known.is_none());
    fake.state().delays.clear();
    followed.known().await;
}

#[tokio::test]
async fn an_image_is_asked_for_once() {
    let fake = Fake::worker();
    let (watcher, seen) = watch(&fake.socket());
    let mut followed = Followed::with((watcher.with_resync(Duration::from_millis(50)), seen));
    followed.known().await;
    let plain = format!("{}/json", fake.id_of("plain"));
    fake.asked_more(&plain, fake.asked(&plain) + 1).await;
    let asked = fake.asked("/images/");
    fake.asked_more(&plain, fake.asked(&plain) + 2).await;
    assert_eq!(fake.asked("/images/"), asked);
}

#[tokio::test]
async fn an_image_may_be_removed_while_its_container_runs() {
    let mut fake = Fake::worker();
    let mut followed = Followed::new(&fake.socket());
    followed.known().await;
    fake.stop().await;
    followed.until("the engine is away", |seen| seen.link != EngineLink::Up).await;
    {
        let plain = fake.id_of("plain");
        let mut state = fake.state();
        let plain = &mut state.engine["inspect"][&plain];
        plain["State"]["Status"] = json!("paused");
        let path = format!("/images/{}/json", plain["Image"].as_str().unwrap());
        let gone = json!({"message": "No such image"}).to_string();
        state.instead.insert(path, (404, gone));
    }
    fake.start();
    followed
        .until("it is paused, and a task", |seen| {
            task(seen, "plain").is_some_and(|task| task.reason.is_some())
        })
        .await;
}

#[tokio::test]
async fn labels_make_no_task_of_a_swarm() {
    let fake = Fake::worker();
    let web = fake.id_of("web.2");
    fake.state().forged.push(web);
    let mut followed = Followed::new(&fake.socket());
    let seen = followed.known().await;
    assert!(task(&seen, "web.2").is_none());
    assert!(
        seen.known
            .unwrap()
            .wanted
            .diagnostics
            .iter()
            .any(|finding| { finding.diagnostic.message.contains("the Swarm did not start it") })
    );
}

#[tokio::test]
async fn the_next_watcher_knows_an_image_that_the_engine_has_dropped() {
    let fake = Fake::worker();
    let before = Followed::new(&fake.socket()).known().await.known.unwrap();
    let mut images = KnownImages::default();
    images.learn(&before.observed.containers);
    for container in &before.observed.containers {
        let path = format!("/images/{}/json", container.image_id);
        fake.state().instead.insert(path, (404, "{}".to_owned()));
    }
    let without = Followed::new(&fake.socket()).known().await;
    assert!(task(&without, "plain").is_none());
    assert!(without.known.unwrap().wanted.unproven.iter().any(|task| task.name == "plain"));

    let saved = serde_json::from_value(serde_json::to_value(images).unwrap()).unwrap();
    let (watcher, seen) = watch(&fake.socket());
    let after = Followed::with((watcher.with_images(saved), seen)).known().await.known.unwrap();
    assert_eq!(after.wanted.services, before.wanted.services);
    assert_eq!(after.wanted.tasks, before.wanted.tasks);
}
