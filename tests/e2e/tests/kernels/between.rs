//! The traffic between the services of a Swarm with IPVS and WireGuard: a standalone Traefik and a client of PostgreSQL on
//! n1, the database on n2, and an application on both.

#![expect(clippy::print_stdout, reason = "the log of a virtual machine shows what users see")]

mod encryption;

use std::{
    env, fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane,
    installation::sh,
    matrix::Running,
    stream::{datagram_echoes, echo_servers, udp_from},
};
use portolan_testbed::{Load, LoadOptions, http_get, require, wait_until};

use crate::swarm::load_ipvs;

const POSTGRES: &str = "/usr/lib/postgresql";
/// The containers take their programs from the machine. An update sorts the mounts, and would replace the task for that.
const MACHINE: &str = "--mount type=bind,src=/etc/passwd,dst=/etc/passwd,ro --mount type=bind,src=/lib,dst=/lib,ro \
    --mount type=bind,src=/lib64,dst=/lib64,ro --mount type=bind,src=/usr,dst=/usr,ro";
const ROUTES: &str = "
http:
  routers: {app: {rule: 'PathPrefix(`/`)', service: app}}
  services: {app: {loadBalancer: {servers: [{url: 'http://app'}]}}}
";

/// The number of times that a short job runs.
const JOB_RUNS: usize = 15;

struct Shop {
    cluster: Cluster,
    /// The directory of PostgreSQL's programs.
    bin: String,
    begin: Instant,
}

#[test]
#[ignore = "needs IPVS, WireGuard, Traefik and PostgreSQL: `make test-kernels KERNELS=between` runs it with them"]
fn services_talk_past_ipvs_and_encrypted() -> Result<()> {
    let mut shop = Shop::start()?;
    let has_part = |name| env::var("PORTOLAN_CHECK").map_or(true, |only| only == name);
    if has_part("names") {
        ensure!(shop.idles().is_err(), "IPVS keeps an idle connection");
        ensure!(shop.sql("client", "select inet_client_addr()")? != shop.own_address()?);
        shop.say(&format!("an update with IPVS alone loses {:?}", shop.update("green").err()));
    }
    (0..2).try_for_each(|node| shop.cluster.start_agent(node))?;
    shop.cluster.wait_ready()?;
    shop.wait_until_served()?;
    if has_part("names") {
        ensure!(shop.idles()? == shop.own_address()?);
        shop.update("blue").context("with agents")?;
        shop.say("names are served, and an update loses nothing");
    }
    if has_part("rules") {
        shop.keeps_rules()?;
        shop.updates_and_removes_a_protected_service()?;
    }
    if has_part("jobs") {
        shop.serves_jobs_that_retry()?;
    }
    if has_part("encryption") {
        encryption::goes_on_and_off(&mut shop)?;
    }
    if has_part("names") {
        // First the tasks of n2 change unheard. Then the lease of the callers' node ends.
        for (node, colour) in [(1, "green"), (0, "blue")] {
            shop.cluster.kill_agent(node)?;
            shop.update(colour).with_context(|| format!("without the agent of n{}", node + 1))?;
        }
        ensure!(shop.sql("client", "select inet_client_addr()")? != shop.own_address()?);
        (0..2).try_for_each(|node| shop.cluster.start_agent(node))?;
        shop.wait_until_served()?;
        shop.say("updates without agents lose nothing");
    }
    if has_part("encryption") {
        encryption::names_the_nodes_without_agents(&mut shop)?;
    }
    println!("\nplane: ebpf between services");
    Ok(())
}

impl Shop {
    fn start() -> Result<Self> {
        let begin = Instant::now();
        require(&["ipvsadm"])?;
        load_ipvs()?;
        let traefik = env::var("TRAEFIK").context("TRAEFIK does not name the program")?;
        let version = fs::read_dir(POSTGRES)?.next().context("PostgreSQL is not installed")??;
        let bin = format!("{}/bin", version.path().display());
        let options = Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf);
        let cluster = Cluster::prepare("betw", options.args(&["--docker-vips", "always"]))?;
        cluster.load_images()?;
        println!("{:.0?}: the Swarm runs", begin.elapsed());
        cluster.node(1).set_sysctl("net.ipv4.conf.all.rp_filter", "1")?;
        let routes = cluster.file(0, "routes.yml");
        fs::write(&routes, ROUTES)?;
        let create = "service create -d --no-resolve-image --network shop";
        let start = format!(
            "{bin}/initdb -N -A trust -U postgres /dev/shm/db && echo host all all all trust >>/dev/shm/db/pg_hba.conf && \
             exec {bin}/postgres -D /dev/shm/db -k /dev/shm -h 0.0.0.0 -F"
        );
        for line in [
            "network create -d overlay --attachable shop".to_owned(),
            "network create -d overlay --attachable --opt encrypted ipsec".to_owned(),
            format!(
                "{create} --name db --network ipsec --constraint node.hostname==n2 --user 65534 {MACHINE} \
                 busybox:testbed sh -c '{start}'"
            ),
            format!(
                "{create} --name app --replicas 2 --replicas-max-per-node 1 --update-monitor 1s \
                 --health-cmd 'wget -qO- http://127.0.0.1/page' --health-interval 2s web:blue"
            ),
            format!("run -d --name client --network shop {MACHINE} busybox:testbed sleep 86400"),
            format!("run -d --name other --network ipsec {MACHINE} busybox:testbed sleep 86400"),
            // Each request gets a new connection to the application, and no second try.
            format!(
                "run -d --name traefik --network shop -p 8000:8000 {MACHINE} -v {traefik}:/traefik:ro \
                 -v {}:/routes.yml:ro busybox:testbed /traefik --entrypoints.web.address=:8000 \
                 --providers.file.filename=/routes.yml --serverstransport.maxidleconnsperhost=-1 \
                 --global.checknewversion=false --global.sendanonymoususage=false",
                routes.display()
            ),
        ] {
            cluster.docker(0, &line)?;
        }
        let shop = Self { cluster, bin, begin };
        let sequence = || shop.sql("client", "create sequence if not exists turns").map(Some);
        wait_until(2 * PATIENCE, "the database answers", sequence).with_context(|| {
            shop.cluster.docker_state()
                + &shop.cluster.docker(0, "service logs db").unwrap_or_default()
        })?;
        wait_until(PATIENCE, "Traefik answers", || {
            Ok(http_get(&shop.cluster.client, &shop.page())?.body.contains("blue").then_some(()))
        })?;
        let shorten =
            "for lb in /run/docker/netns/lb_*; do nsenter --net=$lb ipvsadm --set 3 0 0; done";
        sh(shop.cluster.engine(0)?, shorten)?;
        shop.say("the shop runs");
        Ok(shop)
    }

    fn say(&self, text: &str) {
        println!("{:.0?}: {text}", self.begin.elapsed());
    }

    fn page(&self) -> String {
        format!("{}/page", self.cluster.node(0).at(8000))
    }

    /// Runs a statement from a container on n1, and returns its value.
    fn sql(&self, container: &str, statement: &str) -> Result<String> {
        let psql = format!("{}/psql -h db -U postgres -qAt", self.bin);
        self.cluster
            .docker(0, &format!("exec -e PGCONNECT_TIMEOUT=5 {container} {psql} -c '{statement}'"))
    }

    /// Returns the client's address as the database sees it, on a connection that has been idle for longer than IPVS waits.
    fn idles(&self) -> Result<String> {
        self.sql("client", r"\! sleep 8' -c 'select inet_client_addr()")
    }

    fn own_address(&self) -> Result<String> {
        self.cluster.docker(0, "inspect -f {{.NetworkSettings.Networks.shop.IPAddress}} client")
    }

    fn wait_until_served(&self) -> Result<()> {
        let own = self.own_address()?;
        let served = wait_until(PATIENCE, "the database sees the caller", || {
            Ok((self.sql("client", "select inet_client_addr()")? == own).then_some(()))
        });
        served.with_context(|| self.cluster.cli(0, &["status"]).unwrap_or_default())
    }

    /// IPVS hides a caller, so it must get no call to a service with rules, also without the caller's agent.
    fn keeps_rules(&mut self) -> Result<()> {
        let update = "service update -d --no-resolve-image";
        self.cluster.docker(
            0,
            &format!("{update} --label-add portolan.from=client:5432,10.0.0.0/8:1-5000 db"),
        )?;
        let is_refused = |shop: &Self| shop.sql("other", "select 1").is_err();
        wait_until(PATIENCE, "a stranger is refused", || Ok(is_refused(self).then_some(())))?;
        let map = wait_until(PATIENCE, "the map has the refusal", || {
            Ok(Some(self.cluster.cli(0, &["map"])?).filter(|it| it.contains("refused")))
        })?;
        self.say(&map);
        self.cluster.kill_agent(0)?;
        // The lease ends while the stranger waits.
        ensure!(is_refused(self));
        ensure!(self.sql("client", "select inet_client_addr()")? == self.own_address()?);
        self.cluster.start_agent(0)?;
        self.cluster.wait_ready()?;
        self.cluster.docker(0, &format!("{update} --label-rm portolan.from db"))?;
        wait_until(PATIENCE, "all may call again", || self.sql("other", "select 1").map(Some))
            .map(drop)
    }

    /// A connected UDP socket follows an update, and the last task stays closed while it stops.
    fn updates_and_removes_a_protected_service(&self) -> Result<()> {
        let docker = |line: &str| self.cluster.docker(0, line);
        let find = |node, name| Running::find(self.cluster.engine(node)?, name);
        docker(
            "service create -d --no-resolve-image --network shop --name stats -l portolan.from=client --constraint node.hostname==n2 \
             --update-order start-first --update-monitor 1s --stop-grace-period 0s busybox:testbed httpd -f",
        )?;
        let (client, stranger, first) =
            (find(0, "client")?, find(0, "traefik")?, find(1, "stats")?);
        let vip = docker("service inspect -f '{{(index .Endpoint.VirtualIPs 0).Addr}}' stats")?;
        let connected = udp_from(&client.netns, 0, vip.replace("/24", ":7").parse()?)?;
        echo_servers(&first.netns, 7)?;
        datagram_echoes(&connected, 5)?;
        docker("service update -q --no-resolve-image --stop-grace-period 1m stats")?;
        let second = find(1, "stats")?;
        ensure!(second.ip != first.ip);
        echo_servers(&second.netns, 7)?;
        datagram_echoes(&connected, 5)?;
        wait_until(PATIENCE, "the client connects", || Ok(client.reaches(&second)?.then_some(())))?;
        docker("service rm stats")?;
        self.cluster.wait_for(1, "the service is gone", &["services"], |all| {
            !all.to_string().contains("stats")
        })?;
        for _ in 0..3 {
            ensure!(!stranger.reaches(&second)? && second.has_table()?);
        }
        self.say("a protected service is updated and removed");
        sh(self.cluster.engine(1)?, "docker kill $(docker ps -qf name=stats)").map(drop)
    }

    /// A job's first call races with its node's agent, and IPVS may get it. That costs nothing unless the database has `from`.
    fn serves_jobs_that_retry(&self) -> Result<()> {
        let update = "service update -d --no-resolve-image";
        ensure!(self.failed_first_calls()? == 0, "a job fails although the database has no rules");

        self.cluster.docker(0, &format!("{update} --label-add portolan.from=dump:5432 db"))?;
        let is_refused = || self.sql("client", "select 1").is_err();
        wait_until(PATIENCE, "a stranger is refused", || Ok(is_refused().then_some(())))?;
        let failed = self.failed_first_calls()?;
        self.say(&format!("with `from`, {failed} of {JOB_RUNS} jobs needed a second try"));

        self.cluster.docker(0, &format!("{update} --label-rm portolan.from db"))?;
        wait_until(PATIENCE, "all may call again", || self.sql("client", "select 1").map(Some))
            .map(drop)
    }

    /// Runs `pg_dump` in one new container after another, and counts the first tries that fail. A second try must succeed.
    fn failed_first_calls(&self) -> Result<usize> {
        let docker = |line: &str| self.cluster.docker(0, line);
        let dump = format!("{}/pg_dump -h db -U postgres -s >/dev/null 2>&1", self.bin);
        docker(&format!(
            "service create -d --no-resolve-image --network shop --name dump --constraint node.hostname==n1 \
             --mode replicated-job --replicas {JOB_RUNS} --max-concurrent 1 --restart-condition none -e PGCONNECT_TIMEOUT=10 {MACHINE} \
             busybox:testbed sh -c 'if {dump}; then echo first; elif {dump}; then echo second; else echo never; fi'"
        ))?;
        let results = wait_until(10 * PATIENCE, "all jobs have run", || {
            let results = docker("service logs --raw dump")?;
            Ok((results.lines().count() == JOB_RUNS).then_some(results))
        })?;
        docker("service rm dump")?;

        ensure!(!results.contains("never"), "a job fails twice: {results}");
        Ok(results.matches("second").count())
    }

    /// Replaces the application's tasks under load. Fails if a request is lost.
    fn update(&self, colour: &str) -> Result<()> {
        let options = LoadOptions::per_second(10).total_timeout(Duration::from_secs(10));
        let load = Load::start(&self.cluster.client, &self.page(), options)?;
        load.wait_answers(5, PATIENCE)?;
        self.cluster
            .docker(0, &format!("service update -q --no-resolve-image --image web:{colour} app"))?;
        load.wait_answers(5, PATIENCE)?;
        load.stop()?.without_failures().map(drop)
    }
}
