//! A crash loop and a wrong target port on an installed Swarm: what is said while they last, and afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{
    HTTP_PORT, PATIENCE,
    installation::{installed_swarm, refused, sh, try_sh},
};
use portolan_testbed::{http_get, wait_until};

#[test]
fn a_crash_loop_is_an_alarm_and_stays_in_the_history() -> Result<()> {
    let cluster = installed_swarm("dt-loop")?;
    let (manager, worker) = (cluster.engine(0)?, cluster.engine(1)?);
    let create = "service create -d --constraint node.hostname==n3 --restart-delay 2s --name";
    cluster.docker(0, &format!("{create} shop -p 8080:80 web:blue"))?;
    cluster.docker(0, &format!("{create} deaf -p 8081:81 web:blue"))?;
    let wait_said = |command: &str, text: &str| {
        wait_until(2 * PATIENCE, format!("{command} says {text}"), || {
            let printed = try_sh(worker, &format!("$PORTOLAN {command}"))?.stdout;
            ensure!(printed.contains(text), "{printed}");
            Ok(Some(()))
        })
    };
    let is_down = || {
        let metrics = http_get(cluster.node(0), &format!("127.0.0.1:{HTTP_PORT}/metrics"))?.body;
        anyhow::Ok(metrics.contains("portolan_service_down{service=\"shop\"} 1"))
    };
    wait_said("events shop", "is in rotation")?;
    ensure!(!is_down()?);
    // Each task serves for a moment.
    sh(
        manager,
        "docker service update -d --no-resolve-image --update-failure-action continue --args 'sh -c \"web & sleep 4; exit 3\"' shop",
    )?;
    wait_said("problems", "its tasks keep exiting: task: non-zero exit (3)")?;
    let begun = Instant::now();
    wait_until(PATIENCE, "the alarm stays for two rounds", || {
        Ok(if is_down()? {
            (begun.elapsed() > Duration::from_secs(15)).then_some(Ok(()))
        } else {
            Some(Err(anyhow::anyhow!("the alarm has paused")))
        })
    })??;

    wait_said("problems", "deaf.1 listens on 80, but not on the target port 81")?;
    let tested = refused(worker, "$PORTOLAN verify --ports")?;
    ensure!(tested.contains("Fails: 8081:81/tcp of deaf: no task is healthy"), "{tested}");

    sh(manager, "docker service rollback -d shop && docker service rm deaf")?;
    wait_said("events shop", "service_tasks_fail cleared")?;
    ensure!(!is_down()?);
    wait_said("events 8080", "on n3 exited: exit code 3")?;
    wait_said("events shop", "was rolled back in the Swarm")?;
    wait_said("events shop", "as a series of")?;
    wait_said("events deaf", "was removed")?;

    // The same with tasks that end without an error, and that the Swarm soon forgets.
    sh(manager, "docker swarm update --task-history-limit 2")?;
    sh(
        manager,
        "docker service update -d --no-resolve-image --args 'sh -c \"web & sleep 4\"' shop",
    )?;
    wait_said("problems", "its tasks keep exiting: exit code 0")?;
    ensure!(is_down()?);
    Ok(())
}

#[test]
fn a_drained_node_has_stale_bans_and_can_be_uncordoned_once_it_is_active() -> Result<()> {
    let cluster = installed_swarm("dt-uncordon")?;
    let manager = cluster.engine(0)?;
    sh(manager, "$PORTOLAN ban 198.51.100.7 && $PORTOLAN node cordon n3")?;
    cluster.docker(0, "node update --availability drain n3")?;
    wait_until(2 * PATIENCE, "the stale bans are reported", || {
        let printed = try_sh(manager, "$PORTOLAN problems")?.stdout;
        ensure!(printed.contains("it is drained and has no agent"), "{printed}");
        Ok(Some(()))
    })?;
    ensure!(refused(manager, "$PORTOLAN node uncordon n3")?.contains("n3 is drained"));
    sh(manager, "docker node update --availability active n3 && $PORTOLAN node uncordon n3")
        .map(drop)
}
