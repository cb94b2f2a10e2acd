//! Tests of tasks that start or end in an unusual way.

use anyhow::{Context, Result, ensure};
use portolan_e2e::PATIENCE;
use portolan_testbed::wait_until;
use serde_json::{Value, json};

use super::{Agent, Answer};

const STACK: &str = "services:\n  web:\n    ports: ['8080:80']\n";

fn apply(agent: &Agent, text: &str) -> Result<Answer> {
    let body = json!({ "text": text, "source": "stack.yml", "name": null });
    agent.ask("POST", "/v1/apply", &body)
}

fn services(agent: &Agent) -> Result<Value> {
    agent.ask("GET", "/v1/services", &Value::Null)?.ok()
}

#[test]
fn a_stack_with_a_task_that_cannot_be_leaves_nothing_behind() -> Result<()> {
    let agent = Agent::start()?;
    apply(&agent, STACK)?.ok()?;
    let address = agent.cluster.node(0).ipv4();
    let place = json!({ "service": "web", "place": { "address": address } });
    agent.ask("POST", "/v1/tasks", &place)?.ok()?;
    let tasks = format!("    x-portolan: {{ tasks: [{{ node: n1, address: {address} }}] }}\n");
    let more = "  more:\n    ports: ['8081:80']\n";
    let refused = apply(&agent, &format!("{STACK}{tasks}{more}"))?.refused(409)?;
    ensure!(refused.contains("is already in"), "{refused}");
    // If the agent had kept a part of the refused stack, its next answer would show it.
    apply(&agent, STACK)?.ok()?;
    let services = services(&agent)?;
    ensure!(services.as_array().is_some_and(|all| all.len() == 1), "{services}");
    agent.leave()
}

#[test]
fn a_drain_that_is_over_before_its_answer_succeeds() -> Result<()> {
    let agent = Agent::start()?;
    apply(&agent, &format!("{STACK}    x-portolan: {{drain: 0s}}\n"))?.ok()?;
    let place = json!({ "service": "web", "place": { "address": agent.cluster.node(0).ipv4() } });
    let added = agent.ask("POST", "/v1/tasks", &place)?.ok()?;
    let drained = agent.ask("POST", "/v1/tasks/web.1/drain", &Value::Null)?.ok()?;
    ensure!(drained["id"] == added["id"] && drained["state"] == "draining", "{drained}");
    let left = agent.ask("GET", "/v1/tasks", &Value::Null)?.ok()?;
    ensure!(left == json!([]), "{left}");
    agent.leave()
}

#[test]
fn tasks_that_outlive_the_state_stay_attached_until_they_are_removed() -> Result<()> {
    let mut agent = Agent::start()?;
    apply(&agent, STACK)?.ok()?;
    let netns = agent.cluster.lab.task("orphan")?;
    let place = json!({ "service": "web", "place": { "netns": netns.path() } });
    let row = agent.ask("POST", "/v1/tasks", &place)?.ok()?;
    let address = row["endpoints"][0][1].as_str().context("no address")?;
    let has = || -> Result<bool> {
        let addresses = netns.run(["ip", "-brief", "address"])?.stdout;
        Ok(addresses.contains(address))
    };
    ensure!(has()?, "{row}");
    agent.begin_anew()?;
    let status = agent.ask("GET", "/v1/status", &Value::Null)?.ok()?;
    ensure!(has()? && status.to_string().contains("lost its state"), "{status}");
    let id = row["id"].as_str().context("no id")?;
    agent.ask("DELETE", &format!("/v1/tasks/{id}"), &Value::Null)?.ok()?;
    wait_until(PATIENCE, "the orphan is detached", || Ok((!has()?).then_some(())))?;
    agent.leave()
}
