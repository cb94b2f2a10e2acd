//! The view from inside: what start scripts and servers learn about their network. Any change is a difference.

use std::net::IpAddr;

use anyhow::Result;

use crate::{
    answers::{Answer, Answers, Difference, Selection, reference},
    container::Container,
    networks::{FOREIGN, LAN},
    workload::{Kind, PUBLIC_PORT, Workload},
    world::{World, wait_for_peer},
};

/// The question whose answer depends on who carries the published port.
const PEER: &str = "the address of a client";

/// What a script looks up, and how.
const LOOKUPS: [(&str, Lookup); 8] = [
    ("the default routes", Lookup::Networks("ip -4 route | awk '$1 == \"default\" { print $3 }'")),
    ("the first address", Lookup::Owner("hostname -I | cut -d' ' -f1")),
    (
        "the newest interface's address",
        Lookup::Owner(
            "ip -4 -o address show scope global | sort -n | awk 'END { sub(\"/.*\", \"\", $4); print $4 }'",
        ),
    ),
    ("the listed addresses", Lookup::Networks("hostname -I | tr ' ' '\\n' | grep -v :")),
    (
        "the source of a call to the LAN",
        Lookup::Networks("ip route get 10.77.0.101 | sed -n 's/.* src \\([^ ]*\\).*/\\1/p'"),
    ),
    (
        "the source of a call to the internet",
        Lookup::Networks("ip route get 203.0.113.1 | sed -n 's/.* src \\([^ ]*\\).*/\\1/p'"),
    ),
    ("the host name's address", Lookup::HostName),
    ("the resolver", Lookup::Resolver),
];

#[derive(Clone, Copy)]
enum Lookup {
    /// A command that prints addresses. The answer names their networks.
    Networks(&'static str),
    /// A command that prints one address. Docker orders a task's interfaces at random, so the answer only says whether
    /// the address is Docker's.
    Owner(&'static str),
    HostName,
    Resolver,
}

pub(crate) fn workloads() -> Vec<Workload> {
    vec![
        Workload::probe("inside-task", Kind::Task(1)).on("shop").publish(8101, PUBLIC_PORT),
        Workload::probe("inside-unpublished", Kind::Task(0)).on("shop"),
        Workload::probe("inside-plain", Kind::Container(0)).publish(8102, PUBLIC_PORT),
    ]
}

pub(crate) fn observe(world: &World, is_selected: Selection) -> Result<Answers> {
    let workloads = workloads();
    let mut answers = Answers::new();
    for (workload, container) in workloads.iter().zip(world.containers_of(&workloads)?) {
        answers.append(&mut look_around(world, &container, is_selected)?);

        let name = &workload.name;
        let question = format!("{name}: {PEER}");
        let port = workload.ports.first().filter(|_| world.serves(workload));
        if let Some((port, _)) = port.filter(|_| is_selected(&question)) {
            let server = world.cluster.node(0).at(*port);
            let peer = wait_for_peer(&world.client(), server)?;
            let is_real = peer == world.cluster.client.ipv4();
            let value = if is_real { "the client's own" } else { world.networks.name(peer) };
            answers.insert(question, Answer::new(value));
        }
    }
    Ok(answers)
}

/// Makes the selected lookups in a container.
pub(crate) fn look_around(
    world: &World,
    container: &Container,
    is_selected: Selection,
) -> Result<Answers> {
    let mut answers = Answers::new();
    for (what, lookup) in LOOKUPS {
        let question = format!("{}: {what}", container.name);
        if is_selected(&question) {
            answers.insert(question, Answer::new(look_up(world, container, lookup)?));
        }
    }
    Ok(answers)
}

pub(crate) fn judge(docker: &Answers, portolan: &Answers) -> Result<Vec<Difference>> {
    let mut differences = Vec::new();
    for (question, answer) in portolan {
        let expected = reference(docker, question)?;
        if answer.value != expected {
            differences.push(Difference::new(question, &answer.value, expected));
        }
    }
    Ok(differences)
}

/// Returns true if Docker answers a question through IPVS.
pub(crate) fn needs_ipvs(question: &str) -> bool {
    question == format!("inside-task: {PEER}")
}

fn look_up(world: &World, container: &Container, lookup: Lookup) -> Result<String> {
    let networks = |text: &str| -> Result<Vec<&str>> {
        let name = |word: &str| Ok(world.networks.name(word.parse::<IpAddr>()?));
        text.split_whitespace().map(name).collect()
    };
    let owner = |text: &str| -> Result<String> {
        let owner = match networks(text)?.first() {
            None => "none",
            Some(&name @ (FOREIGN | LAN)) => name,
            Some(_) => "an address of Docker",
        };
        Ok(owner.to_owned())
    };

    match lookup {
        Lookup::Networks(command) => {
            let mut names = networks(&container.netns().sh(command)?)?;
            names.sort_unstable();
            Ok(names.join(", "))
        }
        Lookup::Owner(command) => owner(&container.netns().sh(command)?),
        Lookup::HostName => {
            let command = format!("nsenter -t {} -m -u /bin/hostname -i", container.pid);
            owner(&container.netns().sh(&command)?)
        }
        Lookup::Resolver => {
            let text = container.read("/etc/resolv.conf")?;
            let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
            Ok(lines.collect::<Vec<_>>().join("; "))
        }
    }
}
