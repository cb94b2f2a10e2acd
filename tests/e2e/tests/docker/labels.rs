//! Labels that come from an image, labels that are forged, and labels that a stack file overrides.

use std::fs;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, Plane, answers::refused};
use portolan_testbed::output_within;

use crate::{
    answered::{self, DOCKER},
    start,
};

/// Labels of an image that would take the traffic of `shop_web`, and publish another port.
const GREEDY: &str =
    "LABEL portolan.service=shop_web portolan.weight=65535 portolan.publish=9090:80";

#[test]
fn neither_images_nor_forged_labels_take_the_traffic_of_services() -> Result<()> {
    let cluster = start("labels", 2, Machines::Swarm, Plane::Relay)?;
    let on_manager = "--constraint node.role==manager";
    let create = format!("service create -d --name web -p 8080:80 {on_manager} web:blue");
    let service = cluster.docker(0, &create)?;
    let typed = "--label portolan.service=shop_web --label portolan.publish=8090:80";
    cluster.docker(1, &format!("run -d --name shop {typed} web:blue"))?;
    cluster.wait_served("web", 1)?;
    cluster.wait_served("shop_web", 1)?;

    cluster.docker(1, "create --name seed web:green")?;
    cluster.docker(1, &format!("commit -c '{GREEDY}' seed greedy"))?;
    cluster.docker(1, "run -d --name guest greedy")?;
    let task = "0123456789abcdefghijklmno";
    let forged = [
        format!("service.id={service}"),
        "service.name=web".to_owned(),
        format!("task.id={task}"),
        format!("task.name=web.2.{task}"),
    ];
    let forged = forged.map(|label| format!("--label com.docker.swarm.{label} "));
    let run = format!("run -d --name forged {} web:green", forged.concat());
    cluster.docker(1, &run)?;
    // The agent has read a container's labels when it reports a problem with them.
    cluster.wait_problem(1, "container guest: its image's labels are ignored")?;
    cluster.wait_problem(1, "container forged: it has the labels of a Swarm task")?;
    for (service, port) in [("web", 8080), ("shop_web", 8090)] {
        cluster.wait_served(service, 1)?;
        for node in 0..2 {
            let page = answered::page(&cluster.client, &cluster.node(node).at(port).to_string())?;
            ensure!(page == "blue", "{service}: {page}");
        }
    }
    refused(&cluster.client, cluster.node(1).at(9090))?;

    // The user who runs a container can accept the labels of its image.
    cluster.docker(1, "rm -f guest shop")?;
    let accept = "--label portolan.image_labels=true";
    cluster.docker(1, &format!("run -d --name guest {accept} greedy"))?;
    cluster.wait_served("shop_web", 1)?;
    answered::by_all_nodes(&cluster, 9090, 1)?;

    // A stack file overrides all labels.
    let said = cluster.apply(0, "services:\n  shop_web:\n    ports: ['8095:80']\n")?;
    let counts = "service shop_web: this file now overrides the labels of its containers";
    ensure!(said.contains(counts), "{said}");
    cluster.wait_problem(1, "of container guest apply")?;
    answered::by_all_nodes(&cluster, 8095, 1)?;
    refused(&cluster.client, cluster.node(1).at(9090))
}

#[test]
fn no_label_publishes_a_port_where_labels_are_off() -> Result<()> {
    let options = Options::nodes(1).on(Machines::Engines);
    let mut cluster = Cluster::prepare("dt-off", options)?;
    cluster.load_images()?;
    let config = cluster.file(0, "portolan.toml");
    fs::write(&config, "labels = \"off\"\n")?;
    cluster.start_agent_with(0, &["--config", &config.to_string_lossy()])?;
    cluster.wait_ready()?;
    let labels = "--label portolan.service=web --label portolan.publish=8080:80";
    cluster.docker(0, &format!("run -d --name web {labels} web:blue"))?;
    // The agent has read the container's labels when it reports a problem with them.
    cluster.wait_problem(0, "container web: its labels are ignored, because labels are off")?;
    refused(&cluster.client, cluster.node(0).at(8080))?;

    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    cluster.wait_served("web", 1)?;
    answered::by_all_nodes(&cluster, 8080, 1)
}

/// The containerd image store forgets an image whose name goes to another one, even if a container uses it. An engine
/// without that store ignores the setting.
#[test]
fn a_container_keeps_its_labels_when_its_image_is_built_again() -> Result<()> {
    let mut cluster = Cluster::prepare("dt-built", Options::nodes(1).on(Machines::Engines))?;
    let engine = cluster.engine_mut(0)?;
    let store =
        r#"echo '{"features": {"containerd-snapshotter": true}}' > /etc/docker/daemon.json"#;
    output_within(engine.command("sh").args(["-c", store]), DOCKER)?.success()?;
    engine.stop()?;
    engine.start_again()?;
    cluster.load_images()?;
    cluster.start_agent(0)?;
    let context = cluster.engine(0)?.dir().join("app");
    fs::create_dir(&context)?;
    let build = |cluster: &Cluster, from: &str| {
        fs::write(context.join("Dockerfile"), format!("FROM {from}\nENV BUILT=1\n"))?;
        cluster.docker(0, &format!("build -q -t app {}", context.display()))
    };
    build(&cluster, "web:blue")?;
    cluster
        .docker(0, "run -d --name web --stop-timeout -1 --label portolan.publish=8080:80 app")?;
    cluster.wait_ready()?;
    cluster.wait_served("web", 1)?;
    build(&cluster, "web:green")?;
    // The builder that needs no plugin keeps the old image as a dangling one. BuildKit does not.
    let drop_old = r#"ctr="ctr -a /run/docker/containerd/containerd.sock -n moby images"
        $ctr ls -q | grep dangling | xargs -r $ctr rm"#;
    output_within(cluster.engine(0)?.command("sh").args(["-c", drop_old]), DOCKER)?.success()?;

    cluster.reload(0)?;
    // The new agent has read the engine when it serves a new container.
    cluster.docker(0, "run -d --name new --label portolan.publish=8081:80 app")?;
    cluster.wait_served("new", 1)?;
    let status = cluster.cli(0, &["status"])?;
    ensure!(status.contains("No problems"), "{status}");
    answered::by_all_nodes(&cluster, 8080, 1)
}
