//! Tests which labels count.

use portolan_docker::{DesiredState, LabelPolicy, LabelSource, NamedContainer, Origin, translate};
use serde_json::{Value, json};

use crate::recording::{container, diagnostics, observe, services, task, wanted, worker};

/// Returns labels with which an image could take over the traffic of another service.
fn greedy() -> Value {
    json!({"portolan.service": "shop_web", "portolan.weight": "65535", "portolan.publish": "80:80"})
}

/// Returns a worker with a container `guest`. Docker merges the labels of the image with those that
/// the user typed.
fn with_guest(image: &Value, typed: &Value) -> Value {
    let mut engine = worker();
    let mut guest = container(&mut engine, "plain").clone();
    let mut labels = image.as_object().unwrap().clone();
    labels.extend(typed.as_object().unwrap().clone());
    guest["Id"] = json!("e".repeat(64));
    guest["Name"] = json!("/guest");
    guest["Config"]["Labels"] = labels.into();
    guest["ImageLabels"] = image.clone();
    engine["inspect"]["e"] = guest;
    engine
}

fn with_source(engine: &Value, source: LabelSource) -> DesiredState {
    translate(&observe(engine), &LabelPolicy { source, ignored: Vec::new() })
}

fn is_task(wanted: &DesiredState, name: &str) -> bool {
    wanted.tasks.iter().any(|task| task.name == name)
}

#[test]
fn an_image_takes_over_no_service_and_publishes_no_port() {
    let wanted = wanted(&with_guest(&greedy(), &json!({})));
    assert!(!is_task(&wanted, "guest"));
    assert_eq!(services(&wanted), services(&crate::recording::wanted(&worker())));
    assert_eq!(
        diagnostics(&wanted),
        [
            "container guest: its image's labels are ignored: portolan.publish, portolan.service, portolan.weight; \
             run it with `--label portolan.image_labels=true` to accept them, or with `=false` to refuse them"
        ]
    );
}

#[test]
fn labels_that_were_typed_count_beside_those_of_the_image() {
    let typed = json!({"portolan.publish": "8090:80", "portolan.health.tcp": "80"});
    let wanted = wanted(&with_guest(&greedy(), &typed));
    assert!(services(&wanted).contains("guest 8090:80/tcp"));
    let guest = task(&wanted, "guest");
    assert_eq!(guest.service.as_ref().unwrap().as_str(), "guest");
    assert_eq!(guest.weight, None);
}

#[test]
fn a_label_typed_as_the_image_has_it_counts_as_the_images() {
    let both = json!({"portolan.publish": "8090:80"});
    assert!(!is_task(&wanted(&with_guest(&both, &both)), "guest"));
    let other = json!({"portolan.publish": "8090:80/tcp"});
    assert!(is_task(&wanted(&with_guest(&both, &other)), "guest"));
}

#[test]
fn a_restriction_typed_as_the_image_has_it_is_kept() {
    let allow = json!({"portolan.allow": "10.0.0.0/8"});
    let typed = json!({"portolan.allow": "10.0.0.0/8", "portolan.publish": "8090:80"});
    let published = wanted(&with_guest(&allow, &typed));
    let mut services = published.services.iter();
    let guest = services.find(|wanted| wanted.service.name == "guest");
    assert_eq!(guest.unwrap().service.allow.len(), 1);
    let off = json!({"portolan.enable": "false"});
    let typed = json!({"portolan.enable": "false", "portolan.publish": "8090:80"});
    assert!(!is_task(&wanted(&with_guest(&off, &typed)), "guest"));
    // A restriction alone does not make the container a task.
    assert!(!is_task(&wanted(&with_guest(&allow, &json!({}))), "guest"));
}

#[test]
fn users_can_accept_or_refuse_an_images_labels() {
    let accepted = wanted(&with_guest(&greedy(), &json!({"portolan.image-labels": "true"})));
    assert_eq!(task(&accepted, "guest").weight, Some(65535));
    assert!(services(&accepted).contains("shop_web 80:80/tcp"));
    for refusal in ["portolan.image_labels", "portolan.enable"] {
        let refused = wanted(&with_guest(&greedy(), &json!({refusal: "false"})));
        assert!(!is_task(&refused, "guest") && diagnostics(&refused).is_empty());
    }
    // The image cannot accept its own labels.
    let mut image = greedy();
    image["portolan.image_labels"] = json!("true");
    let wanted = wanted(&with_guest(&image, &json!({})));
    assert!(!is_task(&wanted, "guest") && !diagnostics(&wanted).is_empty());
}

#[test]
fn without_its_image_nobody_can_tell_whose_the_labels_are() {
    let mut engine = worker();
    container(&mut engine, "plain")["ImageLabels"] = json!(null);
    let wanted = wanted(&engine);
    assert!(!is_task(&wanted, "plain"));
    let told = diagnostics(&wanted);
    assert!(told[0].contains("container plain: its image was removed"), "{told:?}");
    assert!(is_task(&wanted, "hostnet"));
}

#[test]
fn the_operator_decides_whose_labels_count() {
    let engine = with_guest(&greedy(), &json!({}));
    let images = with_source(&engine, LabelSource::Images);
    assert_eq!(task(&images, "guest").weight, Some(65535));
    let off = with_source(&engine, LabelSource::Off);
    assert_eq!(services(&off), "");
    assert!(off.tasks.iter().all(|task| task.origin == Origin::Swarm));
    assert_eq!(task(&off, "labelled").weight, Some(2), "the Swarm has set it");
    let told = diagnostics(&off);
    let of_plain = told.iter().find(|d| d.starts_with("container plain: "));
    assert!(of_plain.unwrap().contains("labels are off on this node"), "{told:?}");
}

#[test]
fn the_operator_forbids_labels_by_name() {
    let typed = json!({
        "portolan.service": "shop_web", "portolan.weight": "65535", "portolan.publish": "80:80",
        "portolan.allow": "10.0.0.0/8",
    });
    let ignored = ["publish", "weight", "allow"].map(str::to_owned).into();
    let policy = LabelPolicy { source: LabelSource::Containers, ignored };
    let wanted = translate(&observe(&with_guest(&json!({}), &typed)), &policy);
    let guest = task(&wanted, "guest");
    assert_eq!((guest.service.as_ref().unwrap().as_str(), guest.weight), ("shop_web", None));
    let service = wanted.services.iter().find(|wanted| wanted.service.name == "shop_web").unwrap();
    assert!(service.service.ports.is_empty());
    assert_eq!(service.service.allow.len(), 1, "a restriction counts");
    assert_eq!(task(&wanted, "labelled").weight, Some(2), "the Swarm has set it");
    let message = "container guest: labels are ignored, because this node does not allow them: \
                   portolan.publish, portolan.weight; \
                   remove them, or change `ignored_labels` in the agent's configuration";
    assert!(diagnostics(&wanted).iter().any(|told| told == message), "{:?}", diagnostics(&wanted));
}

#[test]
fn the_operator_forbids_accepting_an_images_labels() {
    let engine = with_guest(&greedy(), &json!({"portolan.image_labels": "true"}));
    assert!(is_task(&wanted(&engine), "guest"));
    let ignored = vec!["image_labels".to_owned()];
    let policy = LabelPolicy { source: LabelSource::Containers, ignored };
    assert!(!is_task(&translate(&observe(&engine), &policy), "guest"));
}

#[test]
fn forged_labels_make_no_task_of_a_swarm() {
    let mut engine = worker();
    let mut forged = container(&mut engine, "web.2").clone();
    // This id sorts before that of the copied task.
    forged["Id"] = json!("0".repeat(64));
    forged["Name"] = json!("/forged");
    forged["OfSwarm"] = json!(false);
    engine["inspect"]["0"] = forged.clone();
    let copied = wanted(&engine);
    assert!(!is_task(&copied, "forged"));
    assert_eq!(task(&copied, "web.2").container, task(&wanted(&worker()), "web.2").container);
    assert_eq!(
        diagnostics(&copied),
        [
            "container forged: it has the labels of a Swarm task, but the Swarm did not start it; these labels are ignored; \
             run it without the com.docker.swarm.* labels"
        ]
    );
    // An image that was created from a task's container (`docker commit`) has such labels too. This
    // causes no message.
    forged["ImageLabels"] = forged["Config"]["Labels"].clone();
    engine["inspect"]["0"] = forged;
    assert!(diagnostics(&wanted(&engine)).is_empty());
}

#[test]
fn compose_names_the_services_of_the_images_that_it_builds() {
    let of_compose =
        json!({"com.docker.compose.project": "shop", "com.docker.compose.service": "web"});
    let typed = json!({"portolan.publish": "8090:80"});
    let run = wanted(&with_guest(&of_compose, &typed));
    assert_eq!(task(&run, "guest").service.as_ref().unwrap().as_str(), "guest");
    let mut composed = typed;
    composed["com.docker.compose.container-number"] = json!("2");
    let composed = wanted(&with_guest(&of_compose, &composed));
    assert_eq!(task(&composed, "guest").service.as_ref().unwrap().as_str(), "shop_web");
}

fn guest(wanted: DesiredState) -> NamedContainer {
    wanted.containers.into_iter().find(|it| it.record.id.as_str() == "eeeeeeeeeeee").unwrap()
}

fn of_compose(project: &str) -> Value {
    json!({
        "com.docker.compose.project": project,
        "com.docker.compose.service": "db",
        "com.docker.compose.container-number": "1",
        "portolan.from": "api, proxy",
    })
}

#[test]
fn rules_and_names_count_while_labels_are_off() {
    let mut typed = of_compose("shop");
    (typed["portolan.publish"], typed["portolan.allow"]) = (json!("80:80"), json!("10.0.0.0/8"));
    let wanted = with_source(&with_guest(&json!({}), &typed), LabelSource::Off);
    assert!(!is_task(&wanted, "guest"));
    let record = guest(wanted).record;
    assert_eq!((&*record.names[0], record.rules.unwrap().from.unwrap().len()), ("shop_db", 2));
}

#[test]
fn restrictions_count_while_labels_are_off_and_declare_nothing() {
    let off =
        |image: Value, typed: Value| with_source(&with_guest(&image, &typed), LabelSource::Off);
    let restrictions = json!({
        "portolan.allow": "10.0.0.0/8", "portolan.client-address": "required", "portolan.client_rate": "5/s",
    });

    let wanted = off(json!({}), restrictions.clone());
    assert!(!is_task(&wanted, "guest"));
    assert_eq!(services(&wanted), "");
    assert_eq!(diagnostics_of_guest(&wanted), [""; 0]);
    let container = guest(wanted);
    assert_eq!(container.record.service, None);
    assert_eq!(container.restrictions.allow, ["10.0.0.0/8".parse().unwrap()]);
    assert!(container.restrictions.requires_client_address);
    assert!(container.restrictions.limits.rate.is_some());

    // An image's restrictions count only beside a label of the container, which may repeat them.
    assert!(guest(off(restrictions.clone(), json!({}))).restrictions.is_none());
    let beside = off(restrictions, json!({"portolan.publish": "80:80"}));
    assert_eq!(guest(beside).restrictions, container.restrictions);
}

#[test]
fn a_faulty_restriction_shuts_clients_out_while_labels_are_off() {
    for typed in [json!({"portolan.allow": "office"}), json!({"portolan.alow": "10.0.0.0/8"})] {
        let wanted = with_source(&with_guest(&json!({}), &typed), LabelSource::Off);
        let told = diagnostics_of_guest(&wanted);
        assert!(told.len() == 1 && !told[0].contains("labels are off"), "{told:?}");
        assert!(!guest(wanted).restrictions.allows([203, 0, 113, 9].into()), "{typed}");
    }
}

#[test]
fn an_allow_list_outlives_the_image_of_its_container() {
    let mut engine = with_guest(&json!({}), &json!({"portolan.allow": "10.0.0.0/8"}));
    engine["inspect"]["e"]["ImageLabels"] = Value::Null;
    for source in [LabelSource::Off, LabelSource::Containers] {
        let wanted = with_source(&engine, source);
        assert!(!is_task(&wanted, "guest"));
        assert_eq!(guest(wanted).restrictions.allow.len(), 1, "{source:?}");
    }
}

fn diagnostics_of_guest(wanted: &DesiredState) -> Vec<String> {
    diagnostics(wanted).into_iter().filter(|told| told.starts_with("container guest")).collect()
}

#[test]
fn a_container_of_compose_keeps_its_name_without_its_image_if_it_can_prove_it() {
    let mut engine = with_guest(&json!({}), &of_compose("shop"));
    engine["inspect"]["e"]["ImageLabels"] = Value::Null;
    assert_eq!(guest(wanted(&engine)).record.names, ["guest"]);
    engine["inspect"]["e"]["Name"] = json!("/shop-db-1");
    assert_eq!(guest(wanted(&engine)).record.names, ["shop_db", "shop-db-1"]);
}

#[test]
fn a_name_that_is_too_long_for_a_service_works_in_rules() {
    let project = "p".repeat(70);
    let record = guest(wanted(&with_guest(&json!({}), &of_compose(&project)))).record;
    record.names[0].parse::<portolan_model::Rule>().unwrap();
    assert_eq!((&record.names[0], record.project), (&format!("{project}_db"), Some(project)));
}
