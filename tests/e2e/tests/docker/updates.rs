//! Updates of services under load.

use anyhow::{Result, ensure};
use portolan_e2e::Cluster;
use portolan_testbed::{Engine, wait_until};

use crate::answered::{DOCKER, LOST_TWICE, Loads, page};

pub(crate) fn an_update_and_its_rollback_lose_no_request(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(
        0,
        "service create -d --name web --replicas 2 -p 8080:80 --env START_AFTER_MS=200 \
         --update-parallelism 1 --update-delay 300ms --update-monitor 500ms \
         --rollback-order start-first --rollback-parallelism 2 --rollback-monitor 500ms web:blue",
    )?;
    cluster.wait_served("web", 2)?;

    // Docker's balancer announces a stop 2 s ahead, and Docker then sends its own clients only to the new tasks.
    let start_ms = if Engine::has_balancer() { 1000 } else { 3000 };
    let to_another_port = format!(
        "service update -d --image web:blue --env-add PORT=81 --env-add START_AFTER_MS={start_ms} \
         --publish-rm 80 --publish-add 8080:81 web"
    );
    let updates = [
        ("service update -d --image web:green --update-order stop-first web", "green"),
        ("service rollback -d web", "blue"),
        (
            "service update -d --image web:green --update-order start-first --update-parallelism 2 web",
            "green",
        ),
        (&to_another_port, "blue"),
    ];
    for (update, becomes) in updates {
        let loads = Loads::start(cluster, &[0, 1, 2], 8080, 20)?;
        loads.answered(10)?;
        cluster.docker(0, update)?;
        is_all(cluster, becomes)?;
        loads.answered(10)?;
        for report in loads.none_failed()? {
            ensure!(report.by_body.len() == 2, "{update}: {report}");
            ensure!(report.slowest < LOST_TWICE, "{update}: {report}");
        }
    }
    Ok(())
}

/// Waits until the update is complete: only tasks with this page answer, and the service has all its tasks.
fn is_all(cluster: &Cluster, becomes: &str) -> Result<()> {
    wait_until(DOCKER, format!("every page is {becomes}"), || {
        let state = "service inspect web --format {{.UpdateStatus.State}}";
        let state = cluster.docker(0, state)?;
        ensure!(state.ends_with("completed"), "{state}");
        for at in (0..3).map(|node| cluster.node(node).at(8080)) {
            for _ in 0..4 {
                let page = page(&cluster.client, &at.to_string())?;
                ensure!(page == becomes, "{at}: {page}");
            }
        }
        Ok(Some(()))
    })?;
    cluster.wait_served("web", 2)
}

pub(crate) fn a_canary_gets_its_share_at_the_port_and_by_name(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(0, "network create -d overlay --attachable sides")?;
    let create = "service create -d --network sides --name";
    cluster.docker(0, &format!("{create} old --replicas 2 -p 8085:80 web:blue"))?;
    let labels = "--label portolan.canary_of=old --label portolan.share=25%";
    cluster.docker(0, &format!("{create} new {labels} web:green"))?;
    let caller = "run -d --name caller --network sides web:blue";
    wait_until(DOCKER, "the caller runs", || cluster.docker(1, caller).map(Some))?;
    let calls = "exec caller sh -c 'for i in $(seq 40); do wget -qO- http://old/page; done'";
    let to = cluster.node(2).at(8085).to_string();
    let has_green = |expected: usize| {
        wait_until(DOCKER, format!("the canary gets {expected} of 40"), || {
            let pages = (0..40).map(|_| page(&cluster.client, &to)).collect::<Result<Vec<_>>>()?;
            let counts =
                [pages.concat(), cluster.docker(1, calls)?].map(|it| it.matches("green").count());
            ensure!(counts == [expected; 2], "{counts:?}");
            Ok(Some(()))
        })
    };
    has_green(10)?;
    // Asking for the map makes each node read its counters.
    let warning = || {
        cluster.cli(0, &["map"])?;
        let explained = cluster.cli(0, &["explain", "old"])?;
        anyhow::Ok(explained.contains("no share of the calls from caller to port 80"))
    };
    wait_until(DOCKER, "the map has the calls by name", || {
        Ok(cluster.json(0, &["map"])?.to_string().contains(r#""to":"new""#).then_some(()))
    })?;
    ensure!(!warning()?, "calls by name count as direct");
    cluster.docker(1, "exec caller wget -qO- http://tasks.old/page")?;
    wait_until(DOCKER, "a direct call is reported", || Ok(warning()?.then_some(())))?;
    let tasks = cluster.docker(0, "service ps -q new")?;
    cluster.docker(0, "service update -d --label-add portolan.share=100% new")?;
    has_green(40)?;
    ensure!(cluster.docker(0, "service ps -q new")? == tasks, "the label has replaced the task");
    cluster.docker(0, "service rm new")?;
    has_green(0)?;
    cluster.docker(1, "rm -f caller")?;
    cluster.docker(0, "service rm old").map(drop)
}
