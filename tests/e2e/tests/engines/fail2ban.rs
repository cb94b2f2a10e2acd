//! The action in `deploy/fail2ban.conf` under a real fail2ban, while the agent or fail2ban is away.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, installation::deploy, rows};
use portolan_testbed::{Output, Process, wait_until};
use serde_json::Value;

/// The seconds by which the action's bans outlast the jail's `bantime` of an hour.
const MARGIN_S: u64 = 60;

/// Writes a configuration in which the jail `web` has Portolan's action, and the jail `ssh` only creates a file.
fn configure(cluster: &Cluster) -> Result<String> {
    let dir = cluster.file(0, "fail2ban").display().to_string();
    fs::create_dir_all(format!("{dir}/action.d"))?;
    fs::copy(deploy("fail2ban.conf"), format!("{dir}/action.d/portolan.conf"))?;
    let portolan = format!(
        "{} --socket {}",
        cluster.program(0)?.display(),
        cluster.file(0, "agent.sock").display()
    );
    let jail = format!(
        "enabled = true\nbackend = polling\nlogpath = {dir}/failures\nfilter =\nfailregex = ^<ADDR>\nbantime = 1h"
    );
    for (name, text) in [
        ("failures", String::new()),
        ("action.d/note.conf", format!("[Definition]\nactionban = touch {dir}/<ip>\n")),
        (
            "action.d/portolan.local",
            format!("[Init]\nportolan = {portolan}\nqueue = {dir}/queue\n"),
        ),
        ("jail.conf", format!("[web]\n{jail}\naction = portolan\n[ssh]\n{jail}\naction = note\n")),
        (
            "fail2ban.conf",
            format!(
                "[Definition]\nloglevel = INFO\nlogtarget = STDERR\nsyslogsocket = auto\nsocket = {dir}/socket\npidfile = {dir}/pid\ndbfile = {dir}/db\ndbpurgeage = 1d\n"
            ),
        ),
    ] {
        fs::write(format!("{dir}/{name}"), text)?;
    }
    Ok(dir)
}

fn client(cluster: &Cluster, dir: &str, line: &str) -> Result<Output> {
    cluster.node(0).run(["fail2ban-client", "-c", dir].into_iter().chain(line.split(' ')))
}

fn start(cluster: &Cluster, dir: &str) -> Result<Process> {
    let node = cluster.node(0);
    let server = node.spawn(node.command("fail2ban-server").args(["-f", "-c", dir, "start"]))?;
    wait_until(PATIENCE, "fail2ban has its jails", || {
        client(cluster, dir, "status ssh").map(Some)
    })?;
    Ok(server)
}

/// Waits until exactly the clients with these last bytes are banned, and returns the bans.
fn wait_bans(cluster: &Cluster, hosts: &[u8]) -> Result<Value> {
    let ranges: Vec<Value> =
        hosts.iter().map(|host| format!("198.51.100.{host}/32").into()).collect();
    cluster.wait_for(0, "the jail's bans", &["bans"], |all| {
        rows(all).map(|it| &it["range"]).eq(&ranges)
    })?;
    cluster.json(0, &["bans"])
}

#[test]
#[ignore = "needs fail2ban: `make test-engines` runs it"]
fn the_action_stalls_no_jail_and_loses_no_request() -> Result<()> {
    let mut cluster = Cluster::start("f2b", Options::nodes(1).plane(Plane::Relay))?;
    let dir = configure(&cluster)?;
    let mut fail2ban = start(&cluster, &dir)?;
    client(&cluster, &dir, "set web banip 198.51.100.1 198.51.100.2")?;
    wait_bans(&cluster, &[1, 2])?;

    cluster.kill_agent(0)?;
    client(&cluster, &dir, "set web banip 198.51.100.3 198.51.100.4")?;
    client(&cluster, &dir, "set web unbanip 198.51.100.1 198.51.100.4")?;
    client(&cluster, &dir, "set ssh banip 203.0.113.1")?;
    wait_until(Duration::from_secs(10), "the other jail bans", || {
        Ok(fs::exists(format!("{dir}/203.0.113.1"))?.then_some(()))
    })?;
    ensure!(fail2ban.log_text()?.contains("agent does not answer"), "{}", fail2ban.log_tail());
    cluster.start_agent(0)?;
    wait_bans(&cluster, &[2, 3])?;

    // A restored ban arrives with the time that it has left, and the jail can lift it.
    fail2ban.terminate(PATIENCE)?;
    cluster.cli(0, &["unban", "198.51.100.2"])?;
    let _fail2ban = start(&cluster, &dir)?;
    let bans = wait_bans(&cluster, &[2, 3])?;
    ensure!(
        rows(&bans).all(|it| it["left_s"].as_u64().is_some_and(|left| left < 3600 + MARGIN_S)),
        "{bans:#}"
    );
    client(&cluster, &dir, "set web unbanip 198.51.100.2 198.51.100.3")?;
    client(&cluster, &dir, "set web bantime 99999999999")?;
    client(&cluster, &dir, "set web banip 198.51.100.5")?;
    let bans = wait_bans(&cluster, &[5])?;
    ensure!(rows(&bans).all(|it| it["left_s"].is_null()), "{bans:#}");
    client(&cluster, &dir, "set web banip 192.0.2.0/24")?;
    let has_range = |all: &Value| rows(all).any(|it| it["range"] == "192.0.2.0/24");
    cluster.wait_for(0, "the ban of a range", &["bans"], has_range).map(drop)
}

#[test]
#[ignore = "needs fail2ban: `make test-engines` runs it"]
fn a_ban_lasts_for_as_long_as_fail2ban_extends_it() -> Result<()> {
    let cluster = Cluster::start("f2b-long", Options::nodes(1).plane(Plane::Relay))?;
    let dir = configure(&cluster)?;
    let earlier = cluster.node(0).run(["date", "-d", "-5 minutes", "+%F %T"])?.stdout;
    fs::write(format!("{dir}/failures"), format!("198.51.100.1 failed at {earlier}").repeat(5))?;
    let _fail2ban = start(&cluster, &dir)?;

    // The client may have failed until the ban arrived, so the five minutes before that do not count.
    let bans = wait_bans(&cluster, &[1])?;
    ensure!(bans[0]["left_s"].as_u64() > Some(3600), "{bans:#}");
    client(&cluster, &dir, "set web unbanip 198.51.100.1")?;

    // fail2ban treats a second `banip` like later failures: it extends the ban, and runs no action.
    client(&cluster, &dir, "set web bantime 5")?;
    client(&cluster, &dir, "set web banip 198.51.100.2")?;
    wait_bans(&cluster, &[2])?;
    let banned_at = Instant::now();
    let is_banned = wait_until(PATIENCE, "the first bantime is over", || {
        client(&cluster, &dir, "set web banip 198.51.100.2")?;
        let is_over = banned_at.elapsed() > Duration::from_secs(6);
        let is_banned = rows(&cluster.json(0, &["bans"])?).count() == 1;
        Ok((is_over || !is_banned).then_some(is_banned))
    })?;
    ensure!(is_banned, "Portolan's ban has ended before fail2ban's");
    wait_until(Duration::from_secs(MARGIN_S / 2), "fail2ban lifts the ban", || {
        Ok(rows(&cluster.json(0, &["bans"])?).next().is_none().then_some(()))
    })
}
