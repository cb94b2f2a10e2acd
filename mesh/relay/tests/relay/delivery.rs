//! Tests that the relay delivers what TCP delivers: urgent data, and the data before a reset.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
    time::Duration,
};

use portolan_model::{Protocol, ProxyProtocol};
use portolan_plane::DataPlane;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    net::{RecvFlags, recv},
};
use socket2::SockRef;

use crate::{
    support::{Rig, at, connect, is_reset, server, spec, until},
    tcp::{Pair, pair, reset},
};

/// A number of bytes after which the relay uses a pipe.
const BULK: usize = 6 << 20;
/// More bytes than a receiver takes without reading, and fewer than the relay's sockets take.
const BACKLOG: usize = 512 << 10;

/// Returns the sender and the receiver of a new connection, for each direction.
fn directions(pair: &Pair) -> [(TcpStream, TcpStream); 2] {
    let (client, backend) = pair.open();
    [pair.open(), (backend, client)]
}

fn transfer(mut sender: &TcpStream, mut receiver: &TcpStream, length: usize) {
    std::thread::scope(|scope| {
        scope.spawn(move || sender.write_all(&vec![b'x'; length]).unwrap());
        receiver.read_exact(&mut vec![0; length]).unwrap();
    });
}

fn urgent_byte(stream: &TcpStream) -> u8 {
    let timeout = Timespec { tv_sec: 5, tv_nsec: 0 };
    let ready = poll(&mut [PollFd::new(stream, PollFlags::PRI)], Some(&timeout)).unwrap();
    assert_eq!(ready, 1, "no urgent data");
    let mut byte = [0];
    recv(stream, &mut byte, RecvFlags::OOB).unwrap();
    byte[0]
}

/// Waits until the relay's kernel has acknowledged all that was written.
fn acknowledged(stream: &TcpStream) {
    let own = format!("src {} dst {}", stream.local_addr().unwrap(), stream.peer_addr().unwrap());
    until("the send queue is empty", || {
        let shown = std::process::Command::new("ss").args(["-Htn", &own]).output().unwrap();
        String::from_utf8_lossy(&shown.stdout).split_whitespace().nth(2) == Some("0")
    });
}

/// Writes until all buffers on the way are full.
fn fill(mut stream: &TcpStream) {
    stream.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
    let full = std::iter::repeat_with(|| stream.write(&vec![0; 1 << 20])).find_map(Result::err);
    assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
}

fn bytes_before_reset(mut stream: &TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    let end = stream.read_to_end(&mut received);
    assert!(is_reset(&end), "{end:?}");
    received
}

#[test]
fn urgent_data_arrives_as_urgent_data_at_its_place() {
    let pair = pair();
    for before in [0, BULK] {
        for (mut sender, mut receiver) in directions(&pair) {
            transfer(&sender, &receiver, before);
            // Nothing follows this byte for now.
            SockRef::from(&sender).send_out_of_band(b"1").unwrap();
            assert_eq!(urgent_byte(&receiver), b'1');
            transfer(&sender, &receiver, 10);
            SockRef::from(&sender).send_out_of_band(b"before2").unwrap();
            sender.write_all(b"after").unwrap();
            sender.shutdown(Shutdown::Write).unwrap();
            assert_eq!(urgent_byte(&receiver), b'2');
            let mut text = [0; 16];
            let count = receiver.read(&mut text).unwrap();
            assert_eq!(&text[..count], b"before", "a read stops at the mark");
            let mut rest = String::new();
            receiver.read_to_string(&mut rest).unwrap();
            assert_eq!(rest, "after");
        }
    }
}

/// The relay connects to the backend first. When it starts to read, the data has arrived.
#[test]
fn urgent_data_is_found_among_waiting_data() {
    let pair = pair();
    // The last length fills the relay's buffer exactly.
    for length in [0, 6, 64 << 10].repeat(5) {
        let mut client = connect(at(&pair.spec));
        client.write_all(&vec![b'x'; length]).unwrap();
        SockRef::from(&client).send_out_of_band(b"!").unwrap();
        client.write_all(b"after").unwrap();
        let mut backend = pair.accepted.recv_timeout(Duration::from_secs(5)).unwrap();
        backend.read_exact(&mut vec![0; length]).unwrap();
        assert_eq!(urgent_byte(&backend), b'!');
        let mut text = [0; 5];
        backend.read_exact(&mut text).unwrap();
        assert_eq!(&text, b"after");
    }
}

#[test]
fn a_receiver_that_takes_urgent_data_in_band_loses_no_byte() {
    let pair = pair();
    for (sender, mut receiver) in directions(&pair) {
        SockRef::from(&receiver).set_out_of_band_inline(true).unwrap();
        let sent: Vec<u8> = (0..200).collect();
        for byte in &sent {
            SockRef::from(&sender).send_out_of_band(&[*byte]).unwrap();
        }
        drop(sender);
        let mut bytes = Vec::new();
        receiver.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, sent);
    }
}

/// A server refuses an upload, and closes with unread data.
#[test]
fn an_early_answer_arrives_before_the_reset() {
    let pair = pair();
    for (uploader, mut refuser) in (0..4).flat_map(|_| directions(&pair)) {
        refuser.set_nodelay(true).unwrap();
        fill(&uploader);
        refuser.write_all(b"too large").unwrap();
        drop(refuser);
        assert_eq!(bytes_before_reset(&uploader), b"too large");
    }
}

/// The reset may arrive before the relay has noticed that it is connected.
#[test]
fn a_greeting_arrives_before_an_immediate_reset() {
    let busy = server(|mut stream| {
        stream.write_all(b"busy").unwrap();
        reset(stream);
    });
    let (mut rig, mut spec) = (Rig::new(), spec(Protocol::Tcp, &[busy]));
    for version in [None, Some(ProxyProtocol::V2)] {
        spec.policy.proxy_protocol = version;
        rig.serve(&spec);
        for _ in 0..200 {
            let client = TcpStream::connect(at(&spec));
            // The same can happen to the client, also without a relay.
            if is_reset(&client) {
                continue;
            }
            let client = client.unwrap();
            client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            assert_eq!(bytes_before_reset(&client), b"busy");
        }
    }
}

#[test]
fn a_slow_receiver_gets_all_data_before_a_reset() {
    let pair = pair();
    for (before, uploads) in [(0, false), (0, true), (BULK, false), (BULK, true)] {
        for (mut sender, receiver) in directions(&pair) {
            SockRef::from(&receiver).set_recv_buffer_size(64 << 10).unwrap();
            transfer(&sender, &receiver, before);
            if uploads {
                fill(&receiver);
            }
            sender.write_all(&vec![b'x'; BACKLOG]).unwrap();
            SockRef::from(&sender).send_out_of_band(b"!").unwrap();
            sender.write_all(b"end").unwrap();
            acknowledged(&sender);
            reset(sender);
            assert_eq!(bytes_before_reset(&receiver).len(), BACKLOG + 3, "{before} {uploads}");
        }
    }
}

#[test]
fn a_reset_that_waits_for_a_slow_receiver_survives_a_reload() {
    let pair = pair();
    let ends = directions(&pair);
    let receivers = ends.map(|(mut sender, mut receiver)| {
        fill(&receiver);
        sender.write_all(&vec![b'x'; BACKLOG]).unwrap();
        acknowledged(&sender);
        reset(sender);
        // The relay takes this only after it has seen the reset.
        receiver.set_write_timeout(Some(Duration::from_secs(5))).unwrap();
        receiver.write_all(&vec![0; BULK]).unwrap();
        receiver
    });
    let rig = pair.rig.reload(|| {});
    for receiver in receivers {
        assert_eq!(bytes_before_reset(&receiver).len(), BACKLOG);
    }
    until("the flows are over", || rig.relay.flows(1).is_empty());
}

#[test]
fn a_reset_waits_for_no_receiver_that_is_reset_too() {
    let pair = pair();
    for (mut sender, receiver) in directions(&pair) {
        sender.write_all(&vec![b'x'; BACKLOG]).unwrap();
        acknowledged(&sender);
        reset(sender);
        reset(receiver);
    }
    until("the flows are over", || pair.rig.active() == 0);
}
