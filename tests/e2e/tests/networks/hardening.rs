//! The settings of the kernel that hardening guides change, as mesh/firewall/README.md lists them.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, answers::whoami_server, on_both_planes};
use portolan_testbed::{Namespace, Protocol};

/// Each of these is set for `all` and `default`.
const OF_LINKS: [(u8, &str); 2] = [
    (
        4,
        "accept_redirects=0 secure_redirects=0 send_redirects=0 accept_source_route=0 log_martians=1 rp_filter=1 \
         arp_ignore=2 arp_announce=2 arp_filter=1 drop_gratuitous_arp=1 shared_media=0 accept_local=0 route_localnet=0 \
         proxy_arp=0 bootp_relay=0 forwarding=0",
    ),
    (
        6,
        "accept_ra=0 accept_redirects=0 accept_source_route=0 autoconf=0 router_solicitations=0 accept_ra_pinfo=0 \
         accept_ra_defrtr=0 dad_transmits=0 max_addresses=1 use_tempaddr=2 drop_unsolicited_na=1 forwarding=0",
    ),
];
const OTHERS: &str = "net.ipv4.ip_forward=0 net.ipv4.tcp_syncookies=1 net.ipv4.tcp_rfc1337=1 net.ipv4.tcp_timestamps=0 \
    net.ipv4.tcp_sack=0 net.ipv4.tcp_dsack=0 net.ipv4.icmp_echo_ignore_all=1 net.ipv6.icmp.echo_ignore_all=1 \
    net.ipv4.icmp_echo_ignore_broadcasts=1 net.ipv4.icmp_ignore_bogus_error_responses=1";
const STACK: &str = "
services:
  web: {ports: ['8080:80', '8080:80/udp'], networks: [app], x-portolan: {ipv6: true}}
  job: {networks: [app]}
networks: {app: {}}
";

fn harden(inside: &Namespace) -> Result<()> {
    let of_links = OF_LINKS.iter().flat_map(|(version, settings)| {
        let each = settings.split(' ').flat_map(|it| [("all", it), ("default", it)]);
        each.map(move |(link, setting)| format!("net.ipv{version}.conf.{link}.{setting}"))
    });
    let all = of_links.chain(OTHERS.split(' ').map(str::to_owned));
    inside.run(["sysctl".to_owned(), "-qw".to_owned()].into_iter().chain(all)).map(drop)
}

on_both_planes!(hardened_kernels_serve_ports_names_and_virtual_addresses);
fn hardened_kernels_serve_ports_names_and_virtual_addresses(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::prepare("hard", Options::nodes(2).plane(plane))?;
    for node in 0..2 {
        harden(cluster.node(node))?;
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    cluster.wait_healthy_everywhere("job", 0)?;
    // A container inherits the settings of IPv4 from its machine.
    let (web, job) = (cluster.lab.task("web")?, cluster.lab.task("job")?);
    [&web, &job].into_iter().try_for_each(harden)?;
    let _server = whoami_server(&web, "web", 80)?;
    let (_web, job) = (cluster.add_task(web, 1, "web")?, cluster.add_task(job, 0, "job")?);
    cluster.wait_served("web", 1)?;
    for node in [cluster.node(0), cluster.node(1)] {
        for to in [node.at(8080), node.at_v6(8080)] {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                ensure!(
                    cluster.ask(to, protocol).with_context(|| format!("{to}/{protocol}"))? == "web"
                );
            }
        }
    }
    let line = "curl -sm5 http://$(dig +short +time=2 +tries=1 @$(ip route | grep -om1 'via [^ ]*' | cut -c5- | grep . || echo 169.254.77.53) web)/";
    let answer = job.netns.run(["sh", "-ec", line])?.stdout;
    ensure!(answer.contains("web"), "{answer}");
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))
}
