//! The other programs that forward connections, configured as their manuals recommend for one CPU.

use std::{fs, net::Ipv4Addr};

use anyhow::Result;
use portolan_testbed::{Namespace, Process};

use crate::server::{DATAGRAMS, PORT, STREAMS, nginx};

const NGINX_STREAM: &str = "load_module /usr/lib/nginx/modules/ngx_stream_module.so;";

/// Starts HAProxy in TCP mode, from the port `first` on.
pub(crate) fn haproxy(entry: &Namespace, first: u16, task: Ipv4Addr) -> Result<Process> {
    let listens = [0, STREAMS].map(|offset| {
        let (own, other) = (first + offset, PORT + offset);
        format!("listen port{own}\n bind :{own}\n server task {task}:{other}\n")
    });
    let config = format!(
        "global\n nbthread 1\n maxconn 1000\ndefaults\n mode tcp\n option splice-auto\n \
         timeout connect 5s\n timeout client 60s\n timeout server 60s\n{}",
        listens.concat()
    );
    let path = entry.dir().join("haproxy.cfg");
    fs::write(&path, config)?;
    entry.spawn(entry.command("haproxy").args(["-db", "-f"]).arg(path))?.listening(first)
}

/// Starts nginx with its stream module, from the port `first` on.
pub(crate) fn nginx_stream(entry: &Namespace, first: u16, task: Ipv4Addr) -> Result<Process> {
    let servers = [(0, ""), (STREAMS, ""), (DATAGRAMS, " udp")].map(|(offset, kind)| {
        format!(
            "server {{ listen {}{kind}; proxy_pass {task}:{}; }}",
            first + offset,
            PORT + offset
        )
    });
    nginx(entry, NGINX_STREAM, &format!("stream {{ {} }}", servers.concat()), first)
}

/// Loads rules for round-robin DNAT from the port `first` on, and for SNAT. From now on the node tracks all connections.
pub(crate) fn nft(entry: &Namespace, first: u16, task: Ipv4Addr) -> Result<()> {
    let rules = [(0, "tcp"), (STREAMS, "tcp"), (DATAGRAMS, "udp")].map(|(offset, protocol)| {
        let (own, other) = (first + offset, PORT + offset);
        format!("{protocol} dport {own} dnat to numgen inc mod 1 map {{ 0 : {task} . {other} }};")
    });
    let script = format!(
        "table ip bench {{ chain in {{ type nat hook prerouting priority dstnat; {} }}; \
         chain out {{ type nat hook postrouting priority srcnat; ip daddr {task} masquerade; }}; }}",
        rules.concat()
    );
    entry.run(["nft", &script]).map(drop)
}
