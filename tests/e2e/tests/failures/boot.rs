//! The restrictions from a node's boot until its agent runs, and the tables of a node without an agent.

use std::{fs, net::SocketAddr};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    answers::whoami_server,
    links::{self, imitate_docker, on_bridge},
    rows,
};
use portolan_testbed::{Namespace, Node, Output, Process, http_get, wait_until};

const PORT: u16 = 9090;

/// Gives the first node a container with a port of `docker run -p`.
fn start_container(cluster: &Cluster, label: &str) -> Result<(Process, Namespace)> {
    let (node, container) = (cluster.node(0), cluster.lab.task(label)?);
    imitate_docker(node)?;
    on_bridge(node, &container, 9)?;
    let rule = format!(
        "iptables-nft -t nat -A PREROUTING -p tcp --dport {PORT} -j DNAT --to 172.18.0.9:80"
    );
    links::run(node, &[&rule])?;
    Ok((whoami_server(&container, label, 80)?, container))
}

fn run_boot_unit(cluster: &Cluster) -> Result<Output> {
    cluster.try_cli(0, &["boot", &cluster.file(0, "state").to_string_lossy()])
}

fn is_served(client: &Namespace, to: SocketAddr) -> Result<bool> {
    Ok(client.output(["curl", "-sm1", &format!("http://{to}/")])?.status.success())
}

#[test]
fn bans_and_block_lists_apply_from_the_boot_and_still_expire() -> Result<()> {
    let mut cluster = Cluster::start("boot", Options::nodes(1))?;
    let [banned, briefly, listed] = ["c2", "c3", "c4"].map(|name| cluster.lab.client(name));
    let (banned, briefly, listed) = (banned?, briefly?, listed?);
    let container = start_container(&cluster, "old")?;
    let list = cluster.file(0, "list");
    fs::write(&list, listed.ipv4().to_string())?;
    cluster.cli(0, &["ban", "--force", "--list", "drop", "-f", &list.to_string_lossy()])?;
    cluster.cli(0, &["ban", "--force", &banned.ipv4().to_string()])?;
    wait_until(PATIENCE, "the filter is stored", || {
        let stored = fs::read_to_string(cluster.file(0, "state/boot-filter.json"))?;
        Ok(stored.contains("docker_gwbridge").then_some(()))
    })?;
    cluster.cli(0, &["ban", "--force", "--for", "15s", &briefly.ipv4().to_string()])?;

    drop(container);
    cluster.replace_machine(0)?;
    links::nft(cluster.node(0), "table ip portolan_gate {}\ntable ip own {}")?;
    run_boot_unit(&cluster)?.success()?;
    let _container = start_container(&cluster, "new")?;
    let port = cluster.node(0).at(PORT);
    for client in [&briefly, &banned, &listed] {
        ensure!(!is_served(client, port)?, "{} gets in", client.label());
    }
    http_get(&cluster.client, &port.to_string())?;
    let tables = cluster.node(0).run(["nft", "list tables"])?.stdout;
    ensure!(tables.contains("ip own") && !tables.contains("portolan_gate"), "{tables}");

    wait_until(PATIENCE, "the brief ban expires", || Ok(is_served(&briefly, port)?.then_some(())))?;
    ensure!(!is_served(&banned, port)?);
    Ok(())
}

/// Starts a single node with a container. The two clients are banned, one of them by a block list.
fn with_bans(prefix: &str) -> Result<(Cluster, (Process, Namespace), [Node; 2])> {
    let cluster = Cluster::start(prefix, Options::nodes(1))?;
    let (banned, listed) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
    let container = start_container(&cluster, "web")?;
    let list = cluster.file(0, "list");
    fs::write(&list, listed.ipv4().to_string())?;
    cluster.cli(0, &["ban", "--force", "--list", "drop", "-f", &list.to_string_lossy()])?;
    cluster.cli(0, &["ban", "--force", &banned.ipv4().to_string()])?;
    wait_stored(&cluster)?;
    Ok((cluster, container, [banned, listed]))
}

fn wait_stored(cluster: &Cluster) -> Result<()> {
    wait_until(PATIENCE, "both copies of the filter are stored", || {
        for name in ["state/boot-filter.json", "state/boot-filter.json.copy"] {
            let stored = fs::read_to_string(cluster.file(0, name))?;
            ensure!(
                ["docker_gwbridge", "portolan_bans", "portolan_lists"]
                    .iter()
                    .all(|word| stored.contains(word))
            );
        }
        Ok(Some(()))
    })
}

/// Starts the agent, and waits until it has written its tables and its bans.
fn start_agent(cluster: &mut Cluster) -> Result<()> {
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.cli(0, &["ban", "192.0.2.1"]).map(drop)
}

fn flush(cluster: &Cluster) -> Result<()> {
    links::nft(cluster.node(0), "delete table inet portolan_bans\ndelete table inet portolan_lists")
}

fn ensure_closed(cluster: &Cluster, clients: &[Node; 2]) -> Result<()> {
    let port = cluster.node(0).at(PORT);
    for client in clients {
        ensure!(!is_served(client, port)?, "{} gets in", client.label());
    }
    http_get(&cluster.client, &port.to_string()).map(drop)
}

fn has_problem(cluster: &Cluster, code: &str) -> Result<bool> {
    Ok(cluster.findings(0)?.iter().any(|line| line.starts_with(code)))
}

#[test]
fn bans_stay_on_a_bridge_that_gets_a_tap() -> Result<()> {
    let (mut cluster, _container, clients) = with_bans("boot-tap")?;
    links::run(
        cluster.node(0),
        &["ip tuntap add vm0 mode tap", "ip link set vm0 master docker_gwbridge up"],
    )?;
    cluster.kill_agent(0)?;
    // Without these, the next agent has only the interfaces to go by.
    for name in ["ports.json", "boot-filter.json", "boot-filter.json.copy"] {
        fs::remove_file(cluster.file(0, "state").join(name))?;
    }
    flush(&cluster)?;
    start_agent(&mut cluster)?;
    ensure_closed(&cluster, &clients)
}

#[test]
fn a_boot_needs_only_one_copy_of_each_file() -> Result<()> {
    let (mut cluster, _container, clients) = with_bans("boot-copy")?;
    for suffix in ["", ".copy"] {
        for is_removed in [false, true] {
            cluster.kill_agent(0)?;
            for name in ["bans.json", "bans.journal", "boot-filter.json"] {
                let path = cluster.file(0, &format!("state/{name}{suffix}"));
                if is_removed { fs::remove_file(path)? } else { fs::write(path, "{\n")? }
            }
            flush(&cluster)?;
            run_boot_unit(&cluster)?.success()?;
            ensure_closed(&cluster, &clients)?;

            start_agent(&mut cluster)?;
            wait_stored(&cluster)?;
            ensure!(!has_problem(&cluster, "restrictions_")?);
        }
    }
    ensure_closed(&cluster, &clients)
}

#[test]
fn a_single_node_recovers_its_bans_from_the_kernel_or_reports_their_loss() -> Result<()> {
    let (mut cluster, _container, clients) = with_bans("boot-lost")?;
    let lose_files = |cluster: &mut Cluster| -> Result<()> {
        cluster.kill_agent(0)?;
        for name in ["bans.json", "bans.journal", "bans.json.copy", "bans.journal.copy"] {
            fs::remove_file(cluster.file(0, "state").join(name))?;
        }
        Ok(())
    };
    lose_files(&mut cluster)?;
    start_agent(&mut cluster)?;
    ensure_closed(&cluster, &clients)?;
    ensure!(has_problem(&cluster, "restrictions_lost")?, "it has not waited for other members");
    cluster.wait_no_problem(0)?;

    // The recovered entries are ordinary ones.
    cluster.cli(0, &["unban", &clients[0].ipv4().to_string()])?;
    cluster.cli(0, &["unban", "--list", "recovered"])?;
    for client in &clients {
        ensure!(is_served(client, cluster.node(0).at(PORT))?);
    }

    lose_files(&mut cluster)?;
    links::nft(cluster.node(0), "flush ruleset")?;
    ensure!(run_boot_unit(&cluster)?.status.code() == Some(1));
    start_agent(&mut cluster)?;
    ensure!(has_problem(&cluster, "restrictions_lost")?);
    Ok(())
}

#[test]
fn a_node_that_lost_its_state_leaves_the_bans_to_the_cluster() -> Result<()> {
    let mut cluster = Cluster::start("boot-cut", Options::nodes(2))?;
    let _container = start_container(&cluster, "web")?;
    cluster.cli(1, &["ban", "192.0.2.1"])?;
    wait_until(PATIENCE, "the kernel has the ban", || {
        let table = cluster.node(0).run(["nft", "list table inet portolan_bans"])?.stdout;
        Ok(table.contains("192.0.2.1").then_some(()))
    })?;
    cluster.kill_agent(0)?;
    fs::remove_dir_all(cluster.file(0, "state"))?;
    // n1 cannot confirm these.
    cluster.try_cli(1, &["unban", "192.0.2.1"])?;
    cluster.try_cli(1, &["ban", "192.0.2.2"])?;

    cluster.lab.cut(cluster.node(0))?;
    cluster.start_agent(0)?;
    wait_until(PATIENCE, "n1 has given up waiting for n2", || {
        Ok(has_problem(&cluster, "join_failed")?.then_some(()))
    })?;
    // This waits for a pass that has seen the node alone.
    cluster.cli(0, &["ban", "192.0.2.3"])?;

    cluster.lab.heal(cluster.node(0))?;
    wait_until(PATIENCE, "the lifted ban has not come back", || {
        let bans = cluster.json(1, &["bans"])?;
        let mut ranges: Vec<_> = rows(&bans).filter_map(|ban| ban["range"].as_str()).collect();
        ranges.sort_unstable();
        ensure!(ranges == ["192.0.2.2/32", "192.0.2.3/32"], "{bans:#}");
        Ok(Some(()))
    })
}

#[test]
fn a_running_agent_writes_deleted_files_again() -> Result<()> {
    let (cluster, _container, _clients) = with_bans("boot-rm")?;
    let names = ["bans.json", "bans.journal.copy", "boot-filter.json", "ports.json"];
    let paths = names.map(|name| cluster.file(0, "state").join(name));
    paths.iter().try_for_each(fs::remove_file)?;
    wait_until(2 * PATIENCE, "the files are back", || {
        Ok(paths.iter().all(|path| path.exists()).then_some(()))
    })
}

#[test]
fn the_next_agent_reports_a_flush() -> Result<()> {
    let (mut cluster, _container, clients) = with_bans("boot-flush")?;
    cluster.kill_agent(0)?;
    flush(&cluster)?;
    start_agent(&mut cluster)?;
    ensure_closed(&cluster, &clients)?;
    ensure!(has_problem(&cluster, "restrictions_lapsed")?);
    Ok(())
}

#[test]
fn a_wrong_directory_and_a_damaged_block_list_are_errors() -> Result<()> {
    let mut cluster = Cluster::start("boot-list", Options::nodes(1))?;
    let output = cluster.try_cli(0, &["boot", "/does/not/exist"])?;
    ensure!(output.stderr.contains("not an agent's state directory"), "{output:?}");

    imitate_docker(cluster.node(0))?;
    let list = cluster.file(0, "list");
    fs::write(&list, "192.0.2.1")?;
    cluster.cli(0, &["ban", "--list", "drop", "-f", &list.to_string_lossy()])?;
    let [stored, filter] =
        ["lists/drop.json", "boot-filter.json"].map(|name| cluster.file(0, "state").join(name));
    wait_until(PATIENCE, "the list is stored", || {
        Ok((stored.exists() && filter.exists()).then_some(()))
    })?;
    cluster.kill_agent(0)?;
    fs::write(stored, "damaged")?;
    let output = run_boot_unit(&cluster)?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains("block list drop"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn the_agent_reports_a_failure_of_the_boot_unit_until_it_succeeds() -> Result<()> {
    let mut cluster = Cluster::start("boot-fails", Options::nodes(1))?;
    cluster.replace_machine(0)?;
    for name in ["state/boot-filter.json", "state/boot-filter.json.copy"] {
        fs::write(cluster.file(0, name), r#"{"allow_lists": "damaged"}"#)?;
    }
    let output = run_boot_unit(&cluster)?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains("portolan_docker"),
        "{output:?}"
    );

    cluster.start_agent(0)?;
    let wait_warning = |is_expected: bool| {
        wait_until(PATIENCE, format!("the warning is there: {is_expected}"), || {
            let has_warning =
                cluster.findings(0)?.iter().any(|line| line.starts_with("boot_unit_failed"));
            Ok((has_warning == is_expected).then_some(()))
        })
    };
    wait_warning(true)?;
    cluster.wait_ready()?;
    run_boot_unit(&cluster)?.success()?;
    wait_warning(false)
}

#[test]
fn a_port_of_a_node_without_an_agent_never_leads_to_another_service() -> Result<()> {
    let mut cluster = Cluster::start("reuse", Options::nodes(2).plane(Plane::Ebpf))?;
    cluster.apply(
        1,
        "services:
  web: {ports: ['8080:80'], x-portolan: {drain: 1ms}}
  admin: {ports: ['8081:80'], x-portolan: {allow: [192.0.2.1]}}",
    )?;
    let web = cluster.whoami("web", 1, "web")?;
    let address = web.address("ingress")?.to_owned();
    cluster.wait_served("web", 1)?;
    cluster.kill_agent(0)?;
    let port = cluster.node(0).at(8080);
    ensure!(is_served(&cluster.client, port)?, "the fast path has ended with its agent");

    cluster.cli(1, &["task", "rm", &web.id])?;
    cluster.wait_for(1, "the task is gone", &["tasks"], |tasks| {
        tasks.as_array().is_some_and(Vec::is_empty)
    })?;
    cluster.reload(1)?;
    let admin = cluster.whoami("admin", 1, "admin")?;
    cluster.wait_healthy(1, "admin", 1)?;
    ensure!(admin.address("ingress")? != address && !is_served(&cluster.client, port)?);
    Ok(())
}
