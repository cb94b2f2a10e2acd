//! A cluster with 50 services in ten stacks, and its traffic.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, Task};
use portolan_testbed::{Load, LoadOptions, Node, http_get, wait_until};

const STACKS: [&str; 10] =
    ["shop", "blog", "search", "auth", "wiki", "chat", "billing", "media", "mail", "status"];
const SERVICES: [&str; 5] = ["web", "api", "worker", "db", "cache"];
const CALLS: [(&str, &str); 4] =
    [("web", "api"), ("api", "db"), ("api", "cache"), ("worker", "db")];

/// Starts the cluster and makes its calls. One call fails, one is refused, and one came from a service that has been removed.
pub(crate) fn start() -> Result<(Cluster, BTreeMap<String, Task>)> {
    let mut cluster = Cluster::prepare("page", Options::nodes(3).plane(Plane::Ebpf))?;
    cluster.start_agent(0)?;
    cluster.start_agent_with(1, &["--http-show-clients"])?;
    cluster.start_agent(2)?;
    cluster.wait_ready()?;
    cluster.apply(0, "networks: {back: {ipam: {config: [{subnet: 10.66.0.0/16}]}}}\nservices: {old: {networks: [back]}}")?;
    let mut tasks = BTreeMap::from([("old".to_owned(), cluster.whoami("old", 0, "old")?)]);
    for (stack, port) in STACKS.into_iter().zip(8080..) {
        cluster.apply(0, &stack_file(stack, port))?;
        for name in SERVICES.map(|service| format!("{stack}_{service}")) {
            let node = tasks.len() % cluster.len();
            cluster.wait_healthy(node, &name, 0)?;
            let task = cluster.whoami(&format!("t{}", tasks.len()), node, &name)?;
            tasks.insert(name, task);
        }
    }
    let target =
        |to: &str, port: u16| anyhow::Ok(format!("{}:{port}/", tasks[to].address("back")?));
    let call = |from: &str, to: &str| {
        wait_until(PATIENCE, format!("{from} reaches {to}"), || {
            http_get(&tasks[from].netns, &target(to, 80)?).map(|_| Some(()))
        })
    };
    for stack in STACKS {
        cluster.wait_healthy_everywhere(&format!("{stack}_db"), 1)?;
        cluster.wait_healthy_everywhere(&format!("{stack}_cache"), 1)?;
        for (from, to) in CALLS {
            call(&format!("{stack}_{from}"), &format!("{stack}_{to}"))?;
        }
    }
    for (from, to) in [
        ("shop_api", "billing_api"),
        ("shop_web", "auth_api"),
        ("wiki_web", "auth_api"),
        ("chat_api", "chat_web"),
        ("old", "blog_api"),
    ] {
        call(from, to)?;
    }
    for (from, to, port) in [("mail_worker", "mail_cache", 81), ("shop_web", "shop_db", 80)] {
        let called = tasks[from].netns.run(["curl", "--noproxy", "*", "-m1", &target(to, port)?]);
        ensure!(called.is_err(), "{from} reaches {to}");
    }
    cluster.wait_for(0, "the call of old is counted", &["map"], |map| {
        map.to_string().contains("\"old\"")
    })?;
    tasks.remove("old").map(|old| cluster.retire(old)).transpose()?;
    cluster.cli(0, &["rm", "old"])?;
    Ok((cluster, tasks))
}

fn stack_file(stack: &str, port: u16) -> String {
    format!(
        "name: {stack}
networks: {{back: {{external: true}}}}
services:
  web: {{networks: [back], ports: ['{port}:80']}}
  api: {{networks: [back]}}
  worker: {{networks: [back]}}
  db: {{networks: [back], x-portolan: {{from: 'api, worker'}}}}
  cache: {{networks: [back]}}"
    )
}

/// Starts a client for each stack, the busiest first. None enters at n1, whose page the test reads.
pub(crate) fn clients(cluster: &Cluster) -> Result<Vec<(Load, Node)>> {
    let rates = [90, 31, 18, 12, 9, 7, 5, 3, 2, 1].into_iter().zip(8080..).enumerate();
    rates
        .map(|(at, (rate, port))| {
            let client = cluster.lab.client(&format!("c{}", at + 2))?;
            let target = format!("{}/", cluster.node(1 + at % 2).at(port));
            Ok((Load::start(&client, &target, LoadOptions::per_second(rate))?, client))
        })
        .collect()
}
