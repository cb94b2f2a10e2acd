//! Reading the namespaces and the nftables balancer that Docker creates, here imitated.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, os::unix::fs::symlink};

use anyhow::Result;
use portolan_overlay::{
    Balancer, BalancerWatch, DockerLinks, docker_peers, lacks_nft_balancers, network_balancer,
    on_docker_overlays,
};
use portolan_testbed::{Lab, Namespace};

const ID: &str = "n7q7irht4z0abcdefghijklmn";

fn sh(inside: &Namespace, script: &str) -> Result<()> {
    inside.run(["sh", "-ec", script]).map(drop)
}

#[test]
fn an_overlay_network_is_found_wherever_docker_keeps_it() -> Result<()> {
    let lab = Lab::unique("dlay")?;
    let [network, container, other] = ["net", "in", "out"].map(|label| lab.task(label).unwrap());
    sh(
        &network,
        &format!(
            "ip link add br0 type bridge; ip address add 10.0.1.1/24 dev br0
            ip link add vxlan0 type vxlan id 4097 dstport 7789
            bridge fdb add 02:42:0a:00:01:05 dev vxlan0 dst 192.0.2.2 self permanent
            ip neighbour add 10.0.1.5 lladdr 02:42:0a:00:01:05 dev vxlan0 nud permanent
            ip link add veth0 type veth peer name eth0 netns {}",
            container.name()
        ),
    )?;

    let names = [format!("1-{}", &ID[..10]), format!("12-{}", &ID[..9]), format!("overlay/0-{ID}")];
    for (number, name) in names.iter().enumerate() {
        let dir = network.dir().join(number.to_string());
        fs::create_dir_all(dir.join("overlay"))?;
        symlink(network.path(), dir.join(name))?;
        symlink(container.path(), dir.join("205f27497f43"))?;
        symlink(other.path(), dir.join("d36af89f5705"))?;

        let containers = on_docker_overlays(&dir)?;
        assert_eq!(containers.keys().collect::<Vec<_>>(), [&dir.join("205f27497f43")], "{name}");
        assert!(containers.values().flatten().all(|start| ID.starts_with(start)), "{name}");
        let links = DockerLinks::read(&dir);
        assert_eq!(links.of(ID).unwrap().subnets, ["10.0.1.1/24".parse()?], "{name}");
        assert_eq!(links.ports(), [7789].into(), "{name}");
        assert_eq!(links.remotes(), ["192.0.2.2".parse()?].into(), "{name}");
        let peers: Vec<_> = docker_peers(&dir).into_values().collect();
        assert_eq!(peers, [["10.0.1.5".parse()?].into()], "{name}");
    }
    Ok(())
}

fn task(service: u8, number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, service, number)
}

/// Replaces the map in one transaction. There are enough services for a listing to take several messages.
fn program(balancer: &Namespace, numbers: &[u8]) -> Result<()> {
    let mut lines = vec![
        "add table ip docker-lb-nat".to_owned(),
        "add map ip docker-lb-nat nat-service-vip { type ipv4_addr . inet_service : ipv4_addr; flags interval; }".to_owned(),
        "flush map ip docker-lb-nat nat-service-vip".to_owned(),
    ];
    for (service, number) in
        (0..=250).flat_map(|service| numbers.iter().map(move |number| (service, *number)))
    {
        let range = format!("{number}00-{number}99");
        let element = format!("10.0.0.{service} . {range} : {}", task(service, number));
        lines.push(format!("add element ip docker-lb-nat nat-service-vip {{ {element} }}"));
    }
    let file = balancer.dir().join("map.nft");
    fs::write(&file, lines.join("\n"))?;
    sh(balancer, &format!("nft -f {}", file.display()))
}

#[test]
fn a_task_that_leaves_the_nftables_balancer_is_withdrawn() -> Result<()> {
    let lab = Lab::unique("dnft")?;
    let balancer = lab.task("lb")?;
    let path = network_balancer(balancer.dir(), ID);
    symlink(balancer.path(), &path)?;
    let table = || Balancer::Nftables.tables(vec![((), &path)]).remove(0).1.unwrap();
    let followed = BTreeSet::from([1, 2, 3].map(|number| task(200, number)));
    let mut watch = BalancerWatch::default();
    let mut withdrawn = || -> Vec<u8> {
        let tasks = watch.withdrawn((Balancer::Nftables, &path), &followed).unwrap();
        tasks.iter().map(|task| task.octets()[3]).collect()
    };
    assert!(table().is_empty() && withdrawn().is_empty() && lacks_nft_balancers(balancer.dir()));

    // The third task is never in the map, like one that awaits its health check.
    for (numbers, expected) in
        [(&[1, 2][..], &[][..]), (&[2], &[1]), (&[2], &[1]), (&[1, 2], &[]), (&[], &[1, 2])]
    {
        program(&balancer, numbers)?;
        assert_eq!(withdrawn(), expected, "{numbers:?}");
        let services =
            (0..=250).map(|service| numbers.iter().map(|number| task(service, *number)).collect());
        let mut services: Vec<BTreeSet<Ipv4Addr>> = services.collect();
        services.dedup();
        assert_eq!(table(), services, "{numbers:?}");
        assert!(!lacks_nft_balancers(balancer.dir()));
    }

    sh(&balancer, "nft flush ruleset")?;
    assert!(withdrawn().is_empty(), "a flush must not take all tasks out of rotation");
    Ok(())
}
