//! A stolen worker, which forges, replays and relabels what other nodes publish.

use bytes::Bytes;
use foca::{Header, Message as Swim, State};
use portolan_model::Roles;
use rand::{RngExt, seq::IndexedRandom};

use super::{World, host};
use crate::{
    codec::{
        datagram,
        members::{MembershipMessage, Update},
        records::{Change, Part},
        stream::{BUCKETS, Message},
    },
    core::{Input, StreamId},
    identity::Identity,
    table::log::{AWAY, LEFT, NAME},
    view::Admitted,
};

impl World {
    /// Makes the first nodes signers, and restricts the others. Call this before any node starts.
    pub fn restrict(&mut self, signers: usize) {
        let (first, others) = self.hosts.split_at(signers);
        self.roles = Roles {
            restriction: Some(1),
            signers: first.iter().map(|it| (it.id, format!("n{}", it.index))).collect(),
            workers: others.iter().map(|it| (it.id, None)).collect(),
            ..Roles::default()
        };
    }

    /// Gives a node that has just started the roles, if there are any.
    pub(super) fn tell_roles(&mut self, node: usize) {
        if self.roles.is_restricted() {
            self.step(node, Input::Admitted(Admitted::default().with_roles(self.roles.clone())));
        }
    }

    /// Sends one running node one lie about another, with the key of `thief`.
    pub fn lie(&mut self, thief: usize) {
        let honest: Vec<usize> = self.running().into_iter().filter(|it| *it != thief).collect();
        let [Some(&to), Some(&about)] = [(); 2].map(|()| honest.choose(&mut self.rng)) else {
            return;
        };
        let [Some(from), Some(dst), Some(real)] =
            [thief, to, about].map(|it| self.hosts[it].identity())
        else {
            return;
        };
        let boot =
            self.pick([real.boot, real.boot, real.boot - 1, real.boot.saturating_add(1), u64::MAX]);
        let forged = Identity {
            boot,
            addr: self.pick([real.addr, from.addr]),
            bump: self.pick([real.bump, u32::MAX]),
            ..real
        };
        let change = self.forged_change(about);
        let state = self.pick([State::Alive, State::Suspect, State::Down]);
        let updates = vec![Update::new(forged, self.pick([0, u16::MAX]), state)];
        let header = datagram::Header { boot: from.boot, table: 0, members: 0, quiet: u16::MAX };
        // On a stream it may also give another node's name as its own.
        let src = self.pick([from, forged]);
        let swim = Header { src, src_incarnation: 0, dst, message: Swim::Gossip };
        let news = datagram::membership(
            header,
            &MembershipMessage { header: swim, updates: updates.clone() }.encode(),
        );
        let datagram = |bytes| vec![Input::Datagram { sender: from.node, bytes }];
        let stream = StreamId::In(u64::MAX);
        let message =
            |it: Message| Input::Message { stream, sender: Some(from.node), bytes: it.encode() };
        let inputs = match self.rng.random_range(0..5) {
            0 => datagram(datagram::deltas(header, [(real.node, boot, &[change][..])])),
            1 => datagram(news),
            2 => datagram(datagram::notice(
                header,
                &Identity { node: dst.node, addr: dst.addr, ..forged },
            )),
            3 => vec![message(Message::Datagram(news))],
            _ => {
                let part = Part {
                    owner: real.node,
                    boot,
                    base: 0,
                    contig: change.seq,
                    floor: 0,
                    changes: vec![change],
                };
                vec![
                    message(Message::Open {
                        from: src,
                        full: true,
                        buckets: Box::new([0; BUCKETS]),
                    }),
                    message(Message::Exchange {
                        digests: Vec::new(),
                        members: updates,
                        parts: vec![part],
                    }),
                ]
            }
        };
        for input in inputs {
            self.step(to, input);
        }
    }

    /// Returns a change with an old value of some node, or a deletion, or a mark of gossip.
    fn forged_change(&mut self, owner: usize) -> Change {
        self.loot.extend(self.hosts[owner].records.values().cloned());
        let value =
            self.loot.choose(&mut self.rng).cloned().filter(|_| self.rng.random_ratio(3, 4));
        let number = self.rng.random_range(0..4);
        let key: Bytes = self.pick([host::key(number), host::key(number), LEFT, AWAY, NAME]);
        let seq = self.pick([1, 50, 1 << 40]);
        Change { seq, prev: 0, key, value }
    }

    fn pick<T, const N: usize>(&mut self, choices: [T; N]) -> T {
        Vec::from(choices).swap_remove(self.rng.random_range(0..N))
    }
}
