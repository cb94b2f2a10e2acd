//! A dry run, and an installation for one service.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    installation::{ask, is_clean, load, pack, refused, sh, swarm},
    rows,
};
use portolan_testbed::wait_until;

fn wait_taken(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    (0..3).try_for_each(|node| {
        wait_until(PATIENCE, format!("the fast path serves {expected:?}"), || {
            let status = ask(cluster.engine(node)?, "status")?;
            let ports =
                rows(&status["ports"]).filter(|it| it["plane"] == "ebpf" && it["active"] == 1);
            let mut names: Vec<&str> = ports.filter_map(|it| it["service"].as_str()).collect();
            names.sort_unstable();
            ensure!(names == expected, "{:#}", status["ports"]);
            Ok(Some(()))
        })
    })
}

#[test]
fn a_dry_run_changes_nothing_and_only_takes_the_named_services() -> Result<()> {
    let cluster = swarm("dt-dry")?;
    let manager = cluster.engine(0)?;
    cluster.docker(0, "service create -d --name one -p 8081:80 web:blue")?;
    cluster.docker(0, "service create -d --name two -p 8082:80 web:blue")?;
    let install = "$PORTOLAN swarm install --no-encryption";
    let printed = refused(manager, &format!("{install} --dry-run"))?;
    ensure!(
        printed.contains("would fail") && printed.matches("not checked").count() == 2,
        "{printed}"
    );
    let tar = pack(manager)?;
    (1..3).try_for_each(|node| load(cluster.engine(node)?, &tar))?;
    ensure!(
        refused(manager, &format!("{install} --only eno"))?.contains("there is no service eno")
    );
    let printed = sh(manager, &format!("{install} --dry-run --only one"))?;
    let row = |port: &str| printed.lines().find(|it| it.starts_with(port)).unwrap_or_default();
    ensure!(
        row("8081/tcp").contains("the fast path on all nodes")
            && row("8082/tcp").contains("Swarm's mesh"),
        "{printed}"
    );
    ensure!(
        printed.matches("would get an agent").count() == 3 && printed.contains("allow 10.0.0.0/8"),
        "{printed}"
    );
    let names = ["`docker stats`", "`portolan top`", "portolan_plane_traffic_bytes_total"];
    ensure!(printed.lines().any(|line| names.iter().all(|name| line.contains(name))), "{printed}");
    (0..3).try_for_each(|node| {
        wait_until(PATIENCE, "the job is gone", || is_clean(cluster.engine(node)?).map(Some))
    })?;

    sh(manager, &format!("{install} --only one"))?;
    wait_taken(&cluster, &["one"])?;
    cluster.docker(
        0,
        "service create -d --name late -p 8083:80 --label portolan.enable=true web:blue",
    )?;
    cluster.docker(0, "service create -d --name other -p 8084:80 web:blue")?;
    cluster.docker(0, "service create -d --name caller -l portolan.networks=mesh web:blue")?;
    wait_until(PATIENCE, "the ignored label is reported", || {
        let status = ask(manager, "status")?;
        let mut findings = rows(&status["findings"]);
        ensure!(findings.any(|it| it["subject"] == "service caller"), "{status:#}");
        Ok(Some(()))
    })?;
    cluster.docker(0, "service rm caller")?;
    ensure!(
        sh(manager, &format!("{install} --dry-run"))?.matches("would keep its agent").count() == 3
    );
    ensure!(sh(manager, install)?.contains("Portolan serves only one,"));
    wait_taken(&cluster, &["late", "one"])?;
    ensure!(
        sh(manager, &format!("{install} --only two"))?.contains("service one goes back to Docker")
    );
    wait_taken(&cluster, &["late", "two"])?;
    sh(manager, &format!("{install} --all"))?;
    cluster.docker(2, "run -d --name needs-our-dns --dns 169.254.77.53 web:blue")?;
    let printed = sh(manager, "$PORTOLAN swarm uninstall --dry-run")?;
    ensure!(printed.matches("would have its agent removed").count() == 3, "{printed}");
    ensure!(printed.contains("needs-our-dns"), "{printed}");
    wait_taken(&cluster, &["late", "one", "other", "two"])
}
