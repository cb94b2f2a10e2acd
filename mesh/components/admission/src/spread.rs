//! Keeps the rosters of all members equal.
//!
//! Each node publishes the digest of its roster in its note. A node that sees another digest than its own connects to
//! that member, and both send what the other lacks. Either side may begin, so it is enough if one can dial the other.
//!
//! A signer begins at once with all members that are behind. Every other exchange waits a little, and mostly turns out
//! to be needless. Otherwise each change would cause an exchange between every two members.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use portolan_api::Code;
use portolan_gossip::{Credentials, Gossip, View};
use portolan_identity::{
    Digest, Invitations, NodeKey, Roster,
    message::{Exchange, Note, Reply, Request, Restriction, Stage, Standing},
};
use portolan_model::NodeId;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{Identities, encode};

/// The maximum number of exchanges that this node runs at a time.
const MAX_EXCHANGES: usize = 16;
/// The minimum interval between two looks at the notes, which change with every view.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
/// The first and the longest pause before an exchange is repeated although neither roster has changed.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The interval between the first exchanges with members that may be ahead. One of them is usually enough.
const STAGGER_INTERVAL: Duration = Duration::from_millis(100);
/// The number of this node's earlier digests by which it recognises a member that is behind.
const HISTORY: usize = 64;

/// The time after which rosters that have been exchanged, and still differ, are a problem.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(7);

/// The next exchange with a member.
struct Attempt {
    /// The digests of this node and of the member that call for it.
    digests: (Option<Digest>, Option<Digest>),
    next: Instant,
    pause: Duration,
    /// The end of the first exchange that was completed with these digests.
    exchanged: Option<Instant>,
}

/// Follows the notes of the members until gossip ends.
pub(super) async fn follow(identities: &Arc<Identities>, gossip: &Gossip) {
    let (mut views, mut changes) = (gossip.view(), identities.trust.changes());
    let (mut saved, mut call) = (identities.saved.subscribe(), identities.attempt.subscribe());
    let mut history: VecDeque<Digest> = VecDeque::new();
    let mut attempts: BTreeMap<NodeId, Attempt> = BTreeMap::new();
    // Exchanges are tasks, because they may hold a lock for which this loop waits.
    let mut exchanges = JoinSet::new();
    loop {
        let view = views.borrow_and_update().clone();
        let notes = notes(&view);
        identities.advance(&notes);
        identities.follow_restriction(&notes);
        let note = identities.note(&view, &notes).await;
        identities.trust.set_note(note.as_ref().map(|note| encode(note).into()));
        let differing = identities.differing(&view, &notes).await;
        attempts.retain(|node, last| differing.get(node).is_some_and(|it| it.1 == last.digests));
        let own = identities
            .trust
            .read(|own| (own.roster.digest(), own.roster.check_signer(&own.key.public()).is_ok()));
        if let Some((digest, _)) = own.filter(|(digest, _)| history.front() != Some(digest)) {
            history.push_front(digest);
            history.truncate(HISTORY);
        }
        let (now, is_signer) = (Instant::now(), own.is_some_and(|(_, is_signer)| is_signer));
        for (node, (addr, digests)) in differing {
            let turn = STAGGER_INTERVAL * attempts.len().min(MAX_EXCHANGES) as u32;
            let wait = match (digests.1.is_none_or(|theirs| history.contains(&theirs)), is_signer) {
                (true, true) => Duration::ZERO,
                (true, false) => RETRY.0 + turn,
                (false, _) => turn,
            };
            let attempt = attempts.entry(node).or_insert(Attempt {
                digests,
                next: now + wait,
                pause: RETRY.0,
                exchanged: None,
            });
            if exchanges.len() < MAX_EXCHANGES && attempt.next <= now {
                (attempt.next, attempt.pause) =
                    (now + attempt.pause, RETRY.1.min(attempt.pause * 2));
                let (identities, gossip) = (Arc::clone(identities), gossip.clone());
                exchanges.spawn(async move {
                    identities.exchange(&gossip, node, addr).await.map(|()| (node, digests))
                });
            }
        }
        let is_over = |since: Instant| now.saturating_duration_since(since) >= CONVERGENCE_TIMEOUT;
        let dissenters = attempts.iter().filter(|(_, last)| {
            matches!(last.digests, (Some(_), Some(_))) && last.exchanged.is_some_and(is_over)
        });
        identities.dissenters.send_replace(dissenters.map(|(node, _)| *node).collect());
        let has_heard = notes.keys().any(|node| address_of(&view, *node).is_some());
        if has_heard && attempts.values().all(|last| last.exchanged.is_some()) {
            identities.old_tokens.send_replace(Invitations::default());
        }
        let due = attempts.values().map(|last| last.next).filter(|next| *next > now).min();
        let news = async {
            sleep(MIN_SCAN_INTERVAL).await;
            tokio::select! {
                changed = views.changed() => changed.is_ok(),
                _ = changes.changed() => true,
                _ = saved.changed() => true,
                _ = call.changed() => true,
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => true,
            }
        };
        tokio::select! {
            Some(done) = exchanges.join_next() => {
                if let Ok(Some((node, digests))) = done
                    && let Some(last) = attempts.get_mut(&node).filter(|it| it.digests == digests)
                {
                    last.exchanged.get_or_insert_with(Instant::now);
                }
            }
            goes_on = news => if !goes_on { return },
        }
    }
}

/// Returns the notes of the other nodes.
pub(super) fn notes(view: &View) -> BTreeMap<NodeId, Note> {
    let others = view.owners.keys().filter(|node| **node != view.me);
    others
        .filter_map(|node| Some((*node, serde_json::from_slice(view.note(*node)?).ok()?)))
        .collect()
}

/// Returns a member's standing, if its note is about this roster's cluster.
pub(super) fn standing_in(roster: &Roster, note: Option<&Note>) -> Option<Standing> {
    match note? {
        Note::Roster(standing) if standing.cluster == roster.cluster() => Some(*standing),
        Note::Roster(_) | Note::Call { .. } | Note::Offer { .. } => None,
    }
}

impl Identities {
    /// Returns the state of this node's roster.
    pub(super) fn standing(&self, own: &Credentials) -> Standing {
        let (saved, digest) = (*self.saved.borrow(), own.roster.digest());
        Standing {
            cluster: own.roster.cluster(),
            digest,
            is_saved: saved.is_some_and(|(saved, ..)| saved == digest),
            stage: saved.map(|(_, stage, _)| stage),
            restriction: saved.map(|(.., restriction)| restriction).unwrap_or_default(),
        }
    }

    /// Takes the other side's part of an exchange, and returns this side's.
    pub(super) async fn absorb(&self, theirs: &Exchange) -> Exchange {
        if self.trust.read(|_| ()).is_some() {
            self.trust.merge(&theirs.statements);
        } else if let Some(key) = self.offered_key().await
            && let Ok(roster) = Roster::restore(&theirs.statements)
            && roster.member_with(&key.public()).is_some()
        {
            let entered = self.enter(key, roster, Stage::Accepting, Restriction::default()).await;
            self.set_trouble(Code::IdentityNotSaved, entered.err().map(|error| error.describe()));
        }
        let part = |own: &Credentials| Exchange {
            ids: own.roster.ids(),
            statements: own.roster.missing_in(&theirs.ids),
        };
        self.trust.read(part).unwrap_or_default()
    }

    async fn offered_key(&self) -> Option<NodeKey> {
        self.stored.lock().await.next_key.clone().map(|next| NodeKey::new(next.key))
    }

    /// Enters the next stage if the members are ready for it.
    fn advance(&self, notes: &BTreeMap<NodeId, Note>) {
        if self.trust.read(|own| own.stage).is_none_or(|stage| stage == Stage::Required) {
            return;
        }
        self.trust.change(|own| {
            let stages = own.roster.members().iter().map(|(node, member)| {
                if member.key == own.key.public() {
                    return self.standing(own).stage;
                }
                standing_in(&own.roster, notes.get(node))?.stage
            });
            own.stage = own.stage.next(&stages.collect::<Vec<_>>());
            if own.stage == Stage::Required {
                tracing::info!("all members have identities; the shared key is no longer accepted");
            }
        });
    }

    /// Returns this node's note. A node with only a shared key has none, unless it calls or is called.
    async fn note(&self, view: &View, notes: &BTreeMap<NodeId, Note>) -> Option<Note> {
        if let Some(standing) = self.trust.read(|own| self.standing(own)) {
            return Some(Note::Roster(standing));
        }
        // A node that calls makes no offer. So of two calls at a time, at most one gets all offers.
        let own_call = *self.attempt.borrow();
        if let Some(attempt) = own_call {
            return Some(Note::Call { attempt });
        }
        let attempt = notes.iter().find_map(|(node, note)| match note {
            Note::Call { attempt } if address_of(view, *node).is_some() => Some(*attempt),
            _ => None,
        })?;
        self.config.key_file.as_ref()?;
        Some(Note::Offer { attempt, key: self.next_key().await.ok().map(|key| key.public()) })
    }

    /// Returns the living members whose rosters differ from this node's, with their addresses and both digests.
    async fn differing(
        &self,
        view: &View,
        notes: &BTreeMap<NodeId, Note>,
    ) -> BTreeMap<NodeId, (SocketAddr, (Option<Digest>, Option<Digest>))> {
        let of_members = self.trust.read(|own| {
            let others = own.roster.members().keys().filter(|node| **node != view.me);
            let digests = others.filter_map(|node| {
                let theirs = standing_in(&own.roster, notes.get(node)).map(|it| it.digest);
                // A member without a note has just started, or still needs its first roster.
                let is_due =
                    theirs.map_or(own.stage == Stage::Accepting, |it| it != own.roster.digest());
                is_due.then_some((*node, (Some(own.roster.digest()), theirs)))
            });
            digests.collect::<Vec<_>>()
        });
        let differing = match of_members {
            Some(differing) => differing,
            None if !notes.is_empty() && self.offered_key().await.is_some() => {
                let digests = notes.iter().filter_map(|(node, note)| match note {
                    Note::Roster(standing) => Some((*node, (None, Some(standing.digest)))),
                    Note::Call { .. } | Note::Offer { .. } => None,
                });
                digests.collect()
            }
            None => Vec::new(),
        };
        let with_address = |(node, digests)| Some((node, (address_of(view, node)?, digests)));
        differing.into_iter().filter_map(with_address).collect()
    }

    /// Exchanges statements with a member now, if it is another one and alive. Returns true if that has worked.
    pub(super) async fn exchange_with(&self, gossip: &Gossip, name: &str) -> bool {
        let (node, view) = (NodeId::of_name(name), gossip.view().borrow().clone());
        let Some(addr) = address_of(&view, node).filter(|_| node != view.me) else { return false };
        self.exchange(gossip, node, addr).await.is_some()
    }

    /// Fetches what this node lacks, and then sends what the member lacks. After a failure the digests still differ, so
    /// another exchange follows.
    async fn exchange(&self, gossip: &Gossip, node: NodeId, addr: SocketAddr) -> Option<()> {
        let addr = gossip.stream_address(node, addr).await;
        let call = async |part| {
            let answer = gossip.call(addr, &encode(&Request::Exchange(part))).await;
            let answer = answer
                .inspect_err(|error| tracing::debug!(%addr, %error, "no exchange of admissions"));
            match serde_json::from_slice(&answer.ok()?) {
                Ok(Reply::Exchange(theirs)) => Some(theirs),
                _ => None,
            }
        };
        let ids = self.trust.read(|own| own.roster.ids()).unwrap_or_default();
        let ours = self.absorb(&call(Exchange { ids, statements: Vec::new() }).await?).await;
        if !ours.statements.is_empty() {
            call(ours).await?;
        }
        Some(())
    }
}

/// Returns the address of a living member.
pub(super) fn address_of(view: &View, node: NodeId) -> Option<SocketAddr> {
    view.members.get(&node).filter(|member| member.state.is_active()).map(|member| member.addr)
}
