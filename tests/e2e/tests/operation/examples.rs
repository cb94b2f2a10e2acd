//! The manual's examples for other programs, each with the configuration that Debian's package of that program has.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, installation::deploy, manual::example, transcript::check_sample,
};
use portolan_testbed::{require, wait_until};

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[test]
fn haproxy_passes_tls_on_and_leaves_a_cordoned_node_out() -> Result<()> {
    require(&["haproxy", "openssl"])?;
    let stack = "services: {web: {ports: ['443:8443']}}";
    let mut cluster = Cluster::with_stack("ex-haproxy", Options::nodes(2), stack)?;
    let task = cluster.task("t1", 0, "web")?;
    let key = text(&cluster.file(0, "tls.key"));
    let certificate = text(&cluster.file(0, "tls.crt"));
    let request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop".split(' ');
    task.netns.run(request.chain(["-keyout", &key, "-out", &certificate]))?;
    let mut server = task.netns.command("openssl");
    server.args(["s_server", "-www", "-accept", "8443", "-key", &key, "-cert", &certificate]);
    let _server = task.netns.spawn(&mut server)?.listening(8443)?;
    cluster.wait_served("web", 1)?;

    let balancer = cluster.lab.client("lb2")?;
    let section = example("operate.md", "option httpchk")?
        .replace("10.0.0.1", &cluster.node(0).ipv4().to_string())
        .replace("10.0.0.2", &cluster.node(1).ipv4().to_string());
    let config = balancer.dir().join("haproxy.cfg");
    // The directory of the socket exists only while the package's unit runs.
    let packaged = fs::read_to_string("/etc/haproxy/haproxy.cfg")?;
    fs::write(&config, packaged.replace("/run/haproxy", &text(balancer.dir())) + &section)?;
    let mut haproxy = balancer.command("haproxy");
    haproxy.args(["-db", "-f"]).arg(config);
    let haproxy = balancer.spawn(&mut haproxy)?.listening(443)?;

    let url = format!("https://{}/", balancer.at(443));
    let is_served = || {
        let page = cluster.client.run(["curl", "-sSk", "--noproxy", "*", "-m", "10", &url])?;
        ensure!(page.stdout.contains("s_server"), "{page:?}");
        Ok(())
    };
    (0..2).try_for_each(|_| is_served())?;
    ensure!(!haproxy.log_text()?.contains("WARNING"), "{}", haproxy.log_tail());
    cluster.cli(1, &["node", "cordon"])?;
    wait_until(PATIENCE, "HAProxy leaves n2 out", || {
        Ok(haproxy.log_text()?.contains("web/n2 is DOWN").then_some(()))
    })?;
    is_served()
}

#[test]
fn prometheus_accepts_the_job_and_the_alerts() -> Result<()> {
    require(&["promtool"])?;
    let cluster = Cluster::prepare("ex-prom", Options::nodes(1))?;
    let mut config = fs::read_to_string("/etc/prometheus/prometheus.yml")?;
    // Each line without indentation is a key of the packaged file, and the following lines go below that key.
    let mut end = 0;
    for line in example("operate.md", "job_name")?.split_inclusive('\n') {
        if line.starts_with(' ') {
            config.insert_str(end, line);
        } else {
            end =
                1 + config.find(&format!("\n{line}")).with_context(|| format!("no key {line}"))?;
        }
        end += line.len();
    }
    let path = cluster.file(0, "prometheus.yml");
    fs::write(&path, config)?;
    fs::copy(deploy("prometheus/alerts.yml"), cluster.file(0, "alerts.yml"))?;
    let checked = cluster.node(0).run(["promtool", "check", "config", &text(&path)])?;
    ensure!(checked.stdout.contains("1 rule files found"), "{checked:?}");
    Ok(())
}

#[test]
fn ufw_opens_the_ports_of_the_profile() -> Result<()> {
    require(&["ufw"])?;
    let cluster = Cluster::prepare("ex-ufw", Options::nodes(1))?;
    let node = cluster.node(0);
    let dir = cluster.file(0, "ufw");
    node.run(["cp", "-r", "/etc/ufw", &text(&dir)])?;
    fs::copy(deploy("ufw/portolan"), dir.join("applications.d/portolan"))?;
    let commands = example("host.md", "ufw allow")?;
    let allow = commands.lines().find_map(|line| line.strip_prefix("# ufw ")).context("no ufw")?;
    let script = format!("mount --bind \"$0\" /etc/ufw && ufw {allow} && ufw --force enable");
    node.run(["unshare", "--mount", "sh", "-c", &script, &text(&dir)])?;
    let rules = node.run(["iptables", "-S", "ufw-user-input"])?.stdout;
    for ports in ["-p tcp -m tcp --dport 7948", "-p udp -m multiport --dports 4799,7948,7949"] {
        ensure!(rules.contains(&format!("-s 10.77.0.0/24 {ports}")), "{rules}");
    }
    Ok(())
}

#[test]
fn the_troubleshooting_page_shows_real_output() -> Result<()> {
    let stack = "services: {web: {ports: ['8080:80']}}";
    let (mut cluster, _web) = Cluster::with_web("ex-output", Options::nodes(3), stack, [1])?;
    let check = |cluster: &Cluster, words: &[&str]| {
        wait_until(PATIENCE, "the command prints the sample", || {
            let printed = cluster.try_cli(0, words)?.stdout;
            let command = format!("portolan {}", words.join(" "));
            check_sample("troubleshooting.md", &command, &printed).map(Some)
        })
    };
    check(&cluster, &["problems"])?;

    // This server listens on port 80.
    cluster.apply(0, "services: {web: {ports: ['8080:80']}, api: {ports: ['8081:81']}}")?;
    let _api = cluster.whoami("api", 1, "api")?;
    check(&cluster, &["verify", "--ports"])
}
