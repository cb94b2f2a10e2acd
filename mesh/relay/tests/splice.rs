//! This test counts the pipes of its process, so it is alone in its program.
#![cfg(test)]

#[path = "relay/support.rs"]
#[expect(dead_code, reason = "the other tests use the rest")]
mod support;

use std::io::{Read, Write};

use portolan_model::Protocol;

use crate::support::{Rig, at, connect, server, spec};

#[test]
fn a_large_flow_goes_through_a_pipe() {
    const SIZE: usize = 32 << 20;
    let backend = server(|mut stream| stream.write_all(&vec![7; SIZE]).unwrap());
    let (mut rig, spec) = (Rig::new(), spec(Protocol::Tcp, &[backend]));
    rig.serve(&spec);
    let pipes = || {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let targets = descriptors.filter_map(|fd| std::fs::read_link(fd.path()).ok());
        targets.filter(|to| to.to_string_lossy().starts_with("pipe:")).count()
    };
    let before = pipes();
    let mut client = connect(at(&spec));
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), SIZE);
    assert!(pipes() > before, "the relay has not used splice(2)");
}
