//! An address that a command moves: the example for Hetzner, against a mock of its API.
//!
//! The client's machine stands for the cloud. It serves the API, and routes the address to the server that has it.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane};
use portolan_testbed::{require, wait_until};

use super::{add, connections::Servers, sh};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/hetzner-address");

/// Answers one request with the fields that the API's documentation has. Server N is node nN, and the address is on the
/// second page.
const MOCK: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
read -r method path _
while read -r name value && [ -n "$value" ]; do
    case $name in Authorization:) token=${value%?} ;; Content-Length:) length=${value%?} ;; esac
done
reply() { printf 'HTTP/1.0 %s\r\nContent-Type: application/json\r\n\r\n%s' "$1" "$2"; exit; }
[ "$token" = 'Bearer right' ] || reply 401 '{"error": {"code": "unauthorized", "message": "unable to authenticate"}}'
case "$method $path" in
'GET /v1/servers?name=n'?) reply 200 "{\"servers\": [{\"id\": ${path##*=n}}]}" ;;
'GET /v1/floating_ips?'*page=1) reply 200 '{"floating_ips": [{"id": 6, "type": "ipv6", "ip": "2001:db8:1::/64", "server": 9}], "meta": {"pagination": {"next_page": 2}}}' ;;
'GET /v1/floating_ips?'*page=2) reply 200 "{\"floating_ips\": [{\"id\": 4, \"type\": \"ipv4\", \"ip\": \"203.0.113.9\", \"server\": $(cat server)}], \"meta\": {\"pagination\": {\"next_page\": null}}}" ;;
'POST /v1/floating_ips/'[46]'/actions/assign')
    head -c "$length" | jq .server >wanted
    echo "$path" >>assignments
    reply 201 '{"action": {"id": 13, "status": "running", "error": null}}' ;;
'GET /v1/floating_ips/actions/13')
    ip route replace 203.0.113.9 via "10.77.0.1$(cat wanted)"
    cp wanted server
    reply 200 '{"action": {"id": 13, "status": "success", "error": null}}' ;;
esac
reply 404 '{"error": {"code": "not_found", "message": "not found"}}'
"#;

#[test]
fn the_example_for_hetzner_moves_an_address_and_its_failure_shows() -> Result<()> {
    require(&["jq", "curl"])?;
    let mut cluster = Cluster::prepare("cloud", Options::nodes(3).plane(Plane::Ebpf))?;
    let executable = |path: &std::path::Path, text: &str| -> Result<String> {
        fs::write(path, text)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
        Ok(path.display().to_string())
    };
    let cloud = cluster.client.dir().to_owned();
    fs::write(cloud.join("server"), "null")?;
    let mock = format!("EXEC:{}", executable(&cloud.join("api"), MOCK)?);
    let _api = cluster
        .client
        .spawn(cluster.client.command("socat").args(["TCP-LISTEN:80,fork,reuseaddr", &mock]))?
        .listening(80)?;
    for node in 0..2 {
        let token = cluster.file(node, "token");
        fs::write(&token, "right\n")?;
        let settings = format!(
            "HCLOUD_ENDPOINT=http://{}/v1 HCLOUD_TOKEN_FILE={}",
            cluster.client.ipv4(),
            token.display()
        );
        let command = executable(
            &cluster.file(node, "command"),
            &format!("#!/bin/sh\n{settings} exec {EXAMPLE} \"$@\"\n"),
        )?;
        cluster.start_agent_with(node, &["--address-command", &command])?;
    }
    cluster.start_agent(2)?;
    cluster.wait_ready()?;
    let servers = Servers::start(&mut cluster, 2)?;
    let ip = "203.0.113.9".parse()?;
    let is_assigned = |node: usize| {
        wait_until(PATIENCE, format!("the cloud leads the address to n{}", node + 1), || {
            Ok(fs::read_to_string(cloud.join("server"))?
                .starts_with(&(node + 1).to_string())
                .then_some(()))
        })
    };
    let first = add(&cluster, ip, &["--mode", "command"])?;
    let second = 1 - first;
    is_assigned(first)?;
    let connections = servers.connect(&cluster, ip, 4)?;

    // The successor's token is wrong, so the drained node keeps serving.
    fs::write(cluster.file(second, "token"), "wrong\n")?;
    cluster.cli(first, &["node", "drain"])?;
    let row = cluster.wait_address(2, ip, |row| {
        row["problems"].to_string().contains("unable to authenticate")
    })?;
    ensure!(
        row["problems"]
            .to_string()
            .contains(&format!("node n{}: address_command failed", second + 1)),
        "{row:#}"
    );
    ensure!(
        cluster.holders(ip)?.contains(&first)
            && cluster.metric(2, "portolan_address_problems", &[])? > 0.5
    );
    connections.go_on().context("while the command fails")?;
    fs::write(cluster.file(second, "token"), "right\n")?;
    is_assigned(second).context("a retry")?;
    ensure!(cluster.wait_holder(ip)? == second);
    connections.go_on().context("after a drain")?;

    cluster.cli(first, &["node", "activate"])?;
    cluster.reload(second)?;
    cluster.lab.link_down(cluster.node(second))?;
    connections.send()?;
    let (_, took) = cluster.wait_moved(ip, second, Instant::now())?;
    ensure!(took < Duration::from_secs(4), "{took:?}");
    is_assigned(first)?;
    connections.receive().context("after a pulled cable")?;
    ensure!(fs::read_to_string(cloud.join("assignments"))?.lines().count() == 3);

    let command = cluster.file(first, "command").display().to_string();
    sh(cluster.node(first), &format!("{command} 2001:db8:1::80 n1"))?;
    ensure!(fs::read_to_string(cloud.join("assignments"))?.contains("floating_ips/6/"));
    let unknown = cluster.node(first).output([&command, "2001:db8:1:2::80", "n1"])?;
    ensure!(
        !unknown.status.success() && unknown.stderr.contains("has no Floating IP"),
        "{}",
        unknown.stderr
    );
    Ok(())
}

#[test]
fn a_command_ends_with_its_agent() -> Result<()> {
    let mut cluster = Cluster::prepare("orphan", Options::nodes(1))?;
    let command = cluster.file(0, "command");
    fs::write(&command, "#!/bin/sh\necho $$ >\"$0.pid\"\nexec sleep 300\n")?;
    fs::set_permissions(&command, fs::Permissions::from_mode(0o755))?;
    cluster.start_agent_with(0, &["--address-command", &command.display().to_string()])?;
    cluster.wait_ready()?;
    let labels = "{address: 203.0.113.9, address_mode: command}";
    cluster.apply(0, &format!("services: {{web: {{ports: ['80:80'], x-portolan: {labels}}}}}"))?;

    let pid: u32 = wait_until(PATIENCE, "the command runs", || {
        Ok(fs::read_to_string(command.with_extension("pid"))?.trim().parse().ok())
    })?;
    // A process that has ended has no command line, even if nobody has reaped it.
    let runs = || fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    // Nor has one in the middle of `exec`.
    wait_until(PATIENCE, "the command has become `sleep`", || {
        Ok(fs::read(format!("/proc/{pid}/cmdline"))?.starts_with(b"sleep").then_some(()))
    })?;

    cluster.kill_agent(0)?;
    wait_until(PATIENCE, "the command has ended", || Ok((!runs()).then_some(())))
}
