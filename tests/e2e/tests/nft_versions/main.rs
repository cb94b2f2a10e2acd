//! The image beside the `nft` of each Debian release. Versions before 1.1.2 crash on most sets that later ones write.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

use std::{env, fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{self, DOCKER_RUN, IMAGE, deploy, refused, sh},
};
use portolan_testbed::{Engine, binary, http_get, output_within, require, wait_until};
use serde_json::Value;

const OLDEST: &str = "bullseye";
const DEBIAN_12: &str = "bookworm";
const DEBIAN_13: &str = "trixie";
const SUITES: [&str; 4] = [OLDEST, DEBIAN_12, DEBIAN_13, "forky"];

const JAIL: &str = "[web]\nenabled = true\nfilter =\nbackend = polling\nlogpath = /dev/null\n\
    action = nftables[type=multiport, name=web, port=8080]\n";
/// Rules for which the agent needs all its sets and maps: only the kernel can judge the first packet in `input`.
const LIMIT: &str = "add table inet own; add chain inet own input { type filter hook input priority 0; }; \
    add rule inet own input tcp dport 8080 ct state new limit rate over 1000/second drop";
/// A set as fail2ban writes it.
const BANS: &str = "add table inet f2b; add set inet f2b bans { type ipv4_addr; }; \
    add chain inet f2b input { type filter hook input priority -1; }; \
    add rule inet f2b input tcp dport 8080 ip saddr @bans reject";
/// Sets as the release 0.2 writes them.
const OF_LAST_RELEASE: &str = "add table inet portolan_overlay; add table inet portolan_gate; \
    add set inet portolan_overlay members4 { type ipv4_addr; }; add set inet portolan_gate lease { type pkt_type; }";

/// Returns the directory that `tests/fetch-nft` has made for a release.
fn release(suite: &str) -> Result<String> {
    let all = env::var("PORTOLAN_TEST_NFT").context("run this by `make test-nft`")?;
    Ok(format!("{all}/{suite}"))
}

/// Runs the `nft` of a release on the node.
fn nft(cluster: &Cluster, suite: &str, command: &str) -> Result<String> {
    let program = format!("{}/bin/nft", release(suite)?);
    Ok(cluster.node(0).run([&program, command]).with_context(|| suite.to_owned())?.stdout)
}

/// Returns a script that gives its mount namespace the `nft` of a release. An older C library would break the other programs.
fn installing(suite: &str) -> Result<String> {
    Ok(format!(
        "cd $(mktemp -d -p /run) && mkdir top work && cp -a {}/usr/. top && \
         if [ $(top/lib/*-linux-gnu/ld-linux-* --version | grep -om1 '2[.][0-9]*' | sed -n '1s/2.//p') \
             -le $(getconf GNU_LIBC_VERSION | cut -d. -f2) ]; \
         then find top ! -type d ! -name nft ! -name 'libnft*' -delete; fi && \
         mount -t overlay -o lowerdir=/usr,upperdir=top,workdir=work usr /usr",
        release(suite)?
    ))
}

/// Packs the image as a machine with this release does.
fn pack_on(suite: &str, engine: &Engine) -> Result<PathBuf> {
    let tar = engine.dir().join("portolan.tar");
    let script = format!("mount -t tmpfs tmpfs /run && {} && exec \"$@\"", installing(suite)?);
    let mut pack = Command::new("unshare");
    pack.args(["--mount", "sh", "-c", &script, "sh"]);
    pack.arg(deploy("image")).arg(binary()?).arg(IMAGE).arg(&tar);
    output_within(&mut pack, 3 * PATIENCE)?.success()?;
    Ok(tar)
}

/// Waits until the task sees the client's address, or until the client is refused.
fn wait_client(cluster: &Cluster, is_served: bool) -> Result<()> {
    let client = format!("client: {}:", cluster.client.ipv4());
    wait_until(PATIENCE, format!("the client is served: {is_served}"), || {
        let answer = http_get(&cluster.client, &cluster.node(0).at(8080).to_string());
        Ok(if is_served { answer?.body.contains(&client) } else { answer.is_err() }.then_some(()))
    })
}

#[test]
#[ignore = "needs the nft of other releases: `make test-nft` runs it"]
fn an_image_of_debian_12_obeys_fail2ban_on_debian_13() -> Result<()> {
    is_installed_beside_fail2ban(DEBIAN_12, DEBIAN_13)
}

#[test]
#[ignore = "needs the nft of other releases: `make test-nft` runs it"]
fn an_image_of_debian_13_obeys_fail2ban_on_debian_12() -> Result<()> {
    is_installed_beside_fail2ban(DEBIAN_13, DEBIAN_12)
}

fn is_installed_beside_fail2ban(of_image: &str, of_node: &str) -> Result<()> {
    require(&["fail2ban-server"])?;
    let cluster = Cluster::prepare("f2b", Options::nodes(1).on(Machines::Swarm))?;
    let node = cluster.engine(0)?;
    cluster.load_images()?;
    installation::load(node, &pack_on(of_image, node)?)?;
    sh(node, &installing(of_node)?)?;
    installation::prepare(node)?;
    let in_image = format!("docker run --rm --entrypoint nft {IMAGE} -v");
    ensure!(sh(node, &in_image)? == nft(&cluster, of_image, "-v")?);
    ensure!(sh(node, "nft -v")? == nft(&cluster, of_node, "-v")?);

    fs::write(node.dir().join("jail.conf"), JAIL)?;
    let setup = "cp -a /etc/fail2ban /run && cd /run/fail2ban && rm -r jail.d && cp \"$0\" . && \
        printf '[Definition]\\nlogtarget = STDERR\\ndbfile = None\\n' >fail2ban.local && exec fail2ban-server -f -c . start";
    let _fail2ban =
        node.spawn(node.command("sh").args(["-c", setup]).arg(node.dir().join("jail.conf")))?;
    let fail2ban = |words: &str| sh(node, &format!("fail2ban-client set web {words}"));
    wait_until(PATIENCE, "fail2ban has made its set", || {
        fail2ban("banip 192.0.2.7")?;
        Ok(sh(node, "nft list ruleset")?.contains("192.0.2.7").then_some(()))
    })?;

    cluster.docker(0, "service create -d -q --no-resolve-image --name web -p 8080:80 web:blue")?;
    let printed = sh(node, &format!("{DOCKER_RUN} {IMAGE} swarm install"))?;
    ensure!(printed.contains(", fast path") && !printed.contains("problem"), "{printed}");
    wait_client(&cluster, true)?;
    fail2ban(&format!("banip {}", cluster.client.ipv4()))?;
    wait_client(&cluster, false)?;
    fail2ban(&format!("unbanip {}", cluster.client.ipv4()))?;
    wait_client(&cluster, true)?;
    let status = sh(node, "/usr/local/bin/portolan status")?;
    ensure!(status.contains("No problems"), "{status}");
    sh(node, "nft list ruleset").map(drop)
}

/// A node with the image, and a container that publishes a port.
fn plain_node(prefix: &str, machines: Machines) -> Result<Cluster> {
    let cluster = Cluster::prepare(prefix, Options::nodes(1).on(machines))?;
    let node = cluster.engine(0)?;
    installation::prepare(node)?;
    cluster.load_images()?;
    installation::load(node, &installation::pack(node)?)?;
    cluster.docker(0, "run -d --label portolan.publish=8080:80 --label portolan.from=none --label portolan.to=internet:443 web:blue")?;
    Ok(cluster)
}

/// Returns the options of `docker run` that give the image the `nft` of a release.
fn image_with(suite: &str) -> Result<String> {
    Ok(format!(
        "-v {}:/nft:ro -v $(command -v busybox):/bin/sh:ro -e PATH=/nft/bin:/bin",
        release(suite)?
    ))
}

/// Replaces the agent by one with the mounts of the service. `usr` stands for the node's `/usr`.
fn start_agent(cluster: &Cluster, of_image: &str, usr: Option<&str>) -> Result<()> {
    let mount = usr.map(|usr| format!("-v {usr}:/host/root/usr:ro")).unwrap_or_default();
    let line = format!(
        "docker rm -f agent; docker run -d --name agent --network host --cap-add NET_ADMIN --cap-add SYS_ADMIN \
         --cap-add SYS_PTRACE -v state:/var/lib/portolan -v /run:/run:rslave -v /sys/fs/bpf:/host/bpf -v /proc:/host/proc:ro \
         -v /proc/sys/net:/host/sysnet -v /sys/fs/cgroup:/host/cgroup:ro {mount} {} {IMAGE} \
         agent --insecure --bpf-dir /host/bpf/portolan --advertise {}",
        image_with(of_image)?,
        cluster.node(0).ipv4()
    );
    sh(cluster.engine(0)?, &line).map(drop)
}

fn wait_status(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
    wait_until(PATIENCE, what, || {
        let status = cluster.docker(0, "exec agent portolan status --format json")?;
        ensure!(holds(&serde_json::from_str(&status)?), "{status}");
        Ok(Some(()))
    })
}

/// Waits until the agent has programmed the gate, and has no problem.
fn wait_well(cluster: &Cluster) -> Result<()> {
    wait_status(cluster, "the gate is open", |status| {
        status["ports"].to_string().contains("use the gate") && status["problems"][0].is_null()
    })?;
    wait_client(cluster, true)
}

#[test]
#[ignore = "needs the nft of other releases: `make test-nft` runs it"]
fn no_version_crashes_on_what_another_has_written() -> Result<()> {
    let cluster = plain_node("nftv", Machines::Engines)?;
    nft(&cluster, OLDEST, LIMIT)?;
    let client = cluster.client.ipv4();
    // The node's /usr gets each nft, and loses it, while the agent runs.
    let usr = cluster.engine(0)?.dir().join("usr").display().to_string();
    fs::create_dir(&usr)?;
    for of_image in SUITES {
        start_agent(&cluster, of_image, Some(&usr))?;
        for of_node in [None].into_iter().chain(SUITES.map(Some)) {
            let check = || -> Result<()> {
                let files = of_node.map(release).transpose()?;
                let install = files.map(|files| format!("&& cp -a {files}/usr/. {usr}"));
                sh(cluster.engine(0)?, &format!("rm -rf {usr}/* {}", install.unwrap_or_default()))?;
                let lose = "delete table inet portolan_overlay; delete table inet portolan_gate";
                wait_until(PATIENCE, "the agent has its tables", || {
                    nft(&cluster, OLDEST, lose).map(Some)
                })?;
                wait_until(PATIENCE, "every version can list the new tables", || {
                    let listed = SUITES.map(|suite| nft(&cluster, suite, "list ruleset"));
                    let listed: Vec<String> = listed.into_iter().collect::<Result<_>>()?;
                    Ok(listed
                        .iter()
                        .all(|it| it.contains("marks_ip") && it.contains("members4"))
                        .then_some(()))
                })?;
                wait_well(&cluster)?;
                let Some(of_node) = of_node else { return Ok(()) };
                nft(&cluster, of_node, BANS)?;
                nft(&cluster, of_node, &format!("add element inet f2b bans {{ {client} }}"))?;
                wait_client(&cluster, false)?;
                nft(&cluster, of_node, "delete table inet f2b").map(drop)
            };
            check().with_context(|| format!("image {of_image}, node {of_node:?}"))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the nft of other releases: `make test-nft` runs it"]
fn harmful_sets_of_the_last_release_are_replaced_and_those_of_others_are_named() -> Result<()> {
    let cluster = plain_node("nfth", Machines::Swarm)?;
    let node = cluster.engine(0)?;
    nft(&cluster, OLDEST, LIMIT)?;
    let usr = format!("{}/usr", release(DEBIAN_12)?);
    // In the second case no program of the agent can delete them.
    for of_image in [DEBIAN_13, DEBIAN_12] {
        sh(node, "docker rm -f agent")?;
        for table in ["overlay", "gate"] {
            let table = format!("table inet portolan_{table}");
            nft(&cluster, OLDEST, &format!("add {table}; delete {table}"))?;
        }
        nft(&cluster, DEBIAN_13, OF_LAST_RELEASE)?;
        ensure!(nft(&cluster, DEBIAN_12, "list ruleset").is_err(), "the sets do no harm");
        start_agent(&cluster, of_image, Some(&usr))?;
        wait_well(&cluster)?;
        wait_until(PATIENCE, "the node's nft works", || {
            nft(&cluster, DEBIAN_12, "list ruleset").map(Some)
        })?;
    }

    nft(&cluster, DEBIAN_13, BANS)?;
    let is_named = |remedy: &'static str| {
        wait_status(&cluster, "the crash is named", |status| {
            let problems = status["problems"].to_string();
            ["SIGSEGV", "inet f2b", remedy].iter().all(|word| problems.contains(word))
        })
    };
    is_named("install nftables 1.1.2")?;
    // The release 0.2 deploys its service without the mount.
    start_agent(&cluster, DEBIAN_12, None)?;
    is_named("portolan swarm install")?;
    ensure!(nft(&cluster, DEBIAN_13, "list tables")?.contains("portolan_overlay"));
    wait_client(&cluster, true)?;

    sh(node, "docker rm -f agent")?;
    sh(node, "mount --bind /bin/false /usr/sbin/nft")?;
    installation::load(node, &pack_on(DEBIAN_12, node)?)?;
    let printed = refused(node, "$PORTOLAN swarm install")?;
    ensure!(printed.contains("SIGSEGV") && printed.contains("the Swarm is unchanged"), "{printed}");
    ensure!(!printed.contains("firewall"), "{printed}");
    Ok(())
}
