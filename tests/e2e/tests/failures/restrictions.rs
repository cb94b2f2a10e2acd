//! Allow lists, bans and block lists hold while a node's disk fails, and when the node returns to its cluster.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Result, anyhow, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, SmallDisk, allow_lists::text, on_both_planes, rows,
};
use portolan_testbed::{Node, Protocol, wait_until};

const STACK: &str = "services: {web: {ports: ['8080:80'], x-portolan: {allow: '@office'}}}";

on_both_planes! {
    a_returning_node_opens_no_new_port_with_its_old_restrictions,
}

/// The clients that lose their access, each by another kind of restriction.
struct FormerClients([Node; 3]);

impl FormerClients {
    /// Creates them, and puts them on the allow list beside the cluster's client.
    fn admitted(cluster: &Cluster) -> Result<Self> {
        let [first, second, third] = ["c2", "c3", "c4"].map(|name| cluster.lab.client(name));
        let all = [first?, second?, third?];
        let [first, second, third] = all.each_ref().map(Node::ipv4);
        cluster.allow(0, "office", &text(&[&cluster.client.ipv4(), &first, &second, &third], 0))?;
        Ok(Self(all))
    }

    /// Shuts them out at the first node. The commands may fail to reach a disk or a member.
    fn revoke(&self, cluster: &Cluster) -> Result<()> {
        let [_, banned, listed] = self.0.each_ref().map(|client| client.ipv4().to_string());
        let list = text(&[&cluster.client.ipv4(), &banned, &listed], 0);
        cluster.try_allow(0, "office", &list, &["--force"])?;
        cluster.try_cli(0, &["ban", &banned])?;
        let file = cluster.file(0, "blocked.txt");
        fs::write(&file, listed)?;
        let file = file.to_string_lossy();
        cluster.try_cli(0, &["ban", "--force", "--list", "drop", "-f", &file]).map(drop)
    }

    /// Checks that the first node serves only the cluster's client.
    fn are_refused(&self, cluster: &Cluster) -> Result<()> {
        let port = cluster.node(0).at(8080);
        wait_until(PATIENCE, "the port answers", || cluster.ask(port, Protocol::Tcp).map(Some))?;
        let served = self.0.each_ref().map(|client| cluster.ask_from(client, port, Protocol::Tcp));
        ensure!(served.iter().all(Result::is_err), "{served:?}");
        Ok(())
    }
}

fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)
}

#[test]
fn a_reload_on_a_full_disk_keeps_all_restrictions_and_their_warnings() -> Result<()> {
    let mut cluster = Cluster::prepare("unsaved", Options::nodes(1))?;
    let disk = SmallDisk::mount(&cluster.file(0, "state"), "256k")?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    let former = FormerClients::admitted(&cluster)?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("a1", 0, "web")?;
    cluster.wait_served("web", 1)?;

    disk.fill()?;
    former.revoke(&cluster)?;
    cluster.reload(0)?;
    former.are_refused(&cluster)?;
    cluster.wait_for(0, "both warnings", &["status"], |status| {
        let has = |code| rows(&status["findings"]).any(|finding| finding["code"] == code);
        has("bans_not_saved") && has("allow_lists_not_saved") && !has("restrictions_lost")
    })?;

    disk.free()?;
    cluster.wait_no_problem(0)?;
    restart(&mut cluster)?;
    former.are_refused(&cluster)
}

#[test]
fn the_deleted_files_of_lists_are_written_again() -> Result<()> {
    let (mut cluster, [_task]) = Cluster::with_web("deleted", Options::nodes(1), STACK, [0])?;
    let former = FormerClients::admitted(&cluster)?;
    former.revoke(&cluster)?;

    let state = cluster.file(0, "state");
    let dirs = ["allow-lists", "lists"].map(|name| state.join(name));
    dirs.iter().try_for_each(fs::remove_dir_all)?;
    fs::remove_file(state.join("allow-lists.json"))?;
    wait_until(PATIENCE, "the files are back", || {
        let is_back = state.join("allow-lists.json").exists() && dirs[1].join("drop.json").exists();
        Ok(is_back.then_some(()))
    })?;
    restart(&mut cluster)?;
    former.are_refused(&cluster)
}

fn a_returning_node_opens_no_new_port_with_its_old_restrictions(plane: Plane) -> Result<()> {
    for (has_crashed, prefix) in [(false, "parted"), (true, "crashed")] {
        let mut cluster = Cluster::start(prefix, Options::nodes(2).plane(plane))?;
        let former = FormerClients::admitted(&cluster)?;
        if has_crashed {
            cluster.kill_agent(1)?;
        } else {
            cluster.lab.link_down(cluster.node(1))?;
        }
        cluster.wait_for(0, "n2 is down", &["nodes"], |nodes| {
            rows(nodes).any(|row| row["name"] == "n2" && row["membership"] == "down")
        })?;
        former.revoke(&cluster)?;
        cluster.apply(0, STACK)?;
        let _task = cluster.whoami("a1", 0, "web")?;
        cluster.wait_healthy(0, "web", 1)?;

        let port = cluster.node(1).at(8080);
        let is_over = AtomicBool::new(false);
        let gets_in = |client: &Node| {
            let limit = std::time::Instant::now() + 2 * PATIENCE;
            while !is_over.load(Ordering::Relaxed) && std::time::Instant::now() < limit {
                let ask = ["curl", "-fsm", "0.2", &format!("http://{port}/")];
                if client.output(ask).is_ok_and(|output| output.status.success()) {
                    return true;
                }
            }
            false
        };
        let served = thread::scope(|scope| {
            let clients = former.0.each_ref().map(|client| scope.spawn(|| gets_in(client)));
            let mut come_back = || {
                if has_crashed {
                    cluster.start_agent(1)?;
                } else {
                    cluster.lab.link_up(cluster.node(1))?;
                }
                wait_until(PATIENCE, "n2 serves", || cluster.ask(port, Protocol::Tcp).map(Some))?;
                cluster.wait_no_problem(1)
            };
            let returned = come_back();
            is_over.store(true, Ordering::Relaxed);
            returned?;
            let served = clients.into_iter().map(thread::ScopedJoinHandle::join);
            served.collect::<Result<Vec<bool>, _>>().map_err(|_| anyhow!("a client has panicked"))
        })?;
        ensure!(served == [false; 3], "{prefix}: {served:?}");
    }
    Ok(())
}
