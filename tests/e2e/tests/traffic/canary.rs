//! A service that takes a share of another one's connections.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, on_both_planes,
    stream::{connect, echo, echo_server},
};
use portolan_testbed::{Protocol, wait_until};

on_both_planes! {
    a_canary_gets_its_share_and_either_side_stands_in,
}

fn stack(canary_of: &str, share: u8) -> String {
    format!(
        "services: {{web: {{ports: ['8080:80', '8080:80/udp', '9000:90']}}, \
         next: {{x-portolan: {{canary_of: {canary_of}, share: {share}%}}}}}}"
    )
}

/// Returns the number of answers from the canary's task.
fn of_canary(cluster: &Cluster, node: usize, protocol: Protocol, requests: usize) -> Result<usize> {
    let answers = cluster.answers(cluster.node(node).at(8080), protocol, requests)?;
    Ok(answers.get("next").copied().unwrap_or(0))
}

fn wait_of_twenty(cluster: &Cluster, expected: usize) -> Result<()> {
    (0..2).try_for_each(|node| {
        wait_until(PATIENCE, format!("the canary gets {expected} of 20"), || {
            Ok((of_canary(cluster, node, Protocol::Tcp, 20)? == expected).then_some(()))
        })
    })
}

fn a_canary_gets_its_share_and_either_side_stands_in(plane: Plane) -> Result<()> {
    let options = Options::nodes(2).plane(plane);
    let (mut cluster, old) = Cluster::with_web("canary", options, &stack("web", 10), [0, 1])?;
    let mut next = cluster.whoami("next", 1, "next")?;
    let netns = old.iter().chain([&next]).map(|task| &task.netns);
    let _servers = netns.map(|it| echo_server(it, 90)).collect::<Result<Vec<_>>>()?;
    wait_of_twenty(&cluster, 2)?;
    let share = of_canary(&cluster, 0, Protocol::Tcp, 1000)?;
    ensure!((90..=110).contains(&share), "{share} of 1000");
    ensure!(of_canary(&cluster, 1, Protocol::Udp, 40)? == 4);
    ensure!(
        cluster.metric(0, "portolan_plane_flows_total", &["service=\"next\"", "8080"])? >= 90.0
    );

    let to = cluster.node(0).at(9000);
    let mut open = (0..20).map(|_| connect(&cluster.client, to)).collect::<Result<Vec<_>>>()?;
    open.iter_mut().try_for_each(|stream| echo(stream, b"before"))?;
    for (share, of_twenty) in [(100, 20), (0, 0)] {
        cluster.apply(0, &stack("web", share))?;
        let begun = Instant::now();
        wait_of_twenty(&cluster, of_twenty)?;
        ensure!(begun.elapsed() < Duration::from_secs(5), "it took {:?}", begun.elapsed());
        open.iter_mut().try_for_each(|stream| echo(stream, b"after"))?;
    }

    // A canary without a server fails in plain sight, and its clients are served.
    cluster.apply(0, &stack("web", 100))?;
    wait_of_twenty(&cluster, 20)?;
    next.program = None;
    wait_of_twenty(&cluster, 0)?;
    let explained = cluster.try_cli(0, &["explain", "web"])?.stdout;
    let row = explained.lines().find(|line| line.starts_with("next ") && line.contains("100%"));
    ensure!(row.is_some_and(|it| !it.ends_with(" 0")), "{explained}");
    next.program = Some(portolan_e2e::answers::whoami_server(&next.netns, "next", 80)?);

    cluster.apply(0, &stack("web", 0))?;
    for task in &old {
        cluster.cli(task.node, &["task", "rm", &task.id])?;
    }
    wait_of_twenty(&cluster, 20)
}

#[test]
fn a_wrong_canary_is_a_problem_and_takes_no_client() -> Result<()> {
    let (mut cluster, _old) =
        Cluster::with_web("stray", Options::nodes(2), &stack("web", 50), [0])?;
    let _next = cluster.whoami("next", 1, "next")?;
    wait_of_twenty(&cluster, 10)?;
    let file = cluster.file(0, "wrong.yml");
    std::fs::write(&file, stack("wbe", 50))?;
    cluster.try_cli(0, &["apply", "-f", &file.to_string_lossy()])?;
    cluster.wait_problem(0, "there is no service wbe")?;
    wait_of_twenty(&cluster, 0)
}
