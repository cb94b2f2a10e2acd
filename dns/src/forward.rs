//! Forwards queries for names outside the mesh to the node's resolvers, and passes on their
//! response codes and records.
//!
//! This module chooses the resolver as resolv.conf(5) describes: in the listed order, and the next
//! one if one fails. Asking two at once would break setups in which a node-local resolver serves
//! private domains.

mod cache;
mod client;
mod upstreams;

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use hickory_server::{
    proto::op::{DnsRequest, DnsRequestOptions, Message, Query, ResponseCode},
    server::Request,
};
use portolan_model::shares::{Shares, source};
use tokio::time::timeout;

pub(crate) use self::{client::Client, upstreams::nameservers};
use crate::{
    DnsConfig,
    reply::Reply,
    stats::{Counters, count},
};
use cache::{Cache, is_negative};
use upstreams::Source;

/// The number of attempts that fit into the timeout.
const ATTEMPTS: u32 = 3;
/// The time for which resolvers that did not respond are asked last.
const AVOIDED: Duration = Duration::from_secs(30);
/// The time that upstreams have for a name with one label. A resolver that knows such a name is
/// near, and clients that wait for a service must not wait for one that is down.
const SINGLE_LABEL_TIMEOUT: Duration = Duration::from_millis(750);
/// The maximum length of a cached answer, in bytes. With it, the number of entries limits the
/// memory.
const MAX_KEPT: usize = 4096;
/// The time for which a query beyond the limit is reported.
const OVERLOAD_WINDOW: Duration = Duration::from_mins(1);

/// Forwards queries to the node's resolvers.
pub(crate) struct Forwarder {
    source: Source,
    resolvers: ArcSwapOption<Resolvers>,
    /// The queries in progress, by client. One container must not keep the others from asking.
    under_way: Arc<Shares<IpAddr>>,
    /// The last time at which a query found no room among those.
    overloaded_at: Mutex<Option<Instant>>,
    timeout: Duration,
    cache_entries: usize,
}

/// The current resolvers and their cached answers.
struct Resolvers {
    addresses: Vec<SocketAddr>,
    /// The resolver to ask first, until this time, because those before it did not respond.
    preferred: Mutex<Option<(usize, Instant)>>,
    cache: Cache,
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Forwarder");
        fields.field("source", &self.source).finish_non_exhaustive()
    }
}

impl Forwarder {
    pub(crate) fn new(config: &DnsConfig) -> Self {
        Self {
            source: Source::new(config.upstreams.clone()),
            resolvers: ArcSwapOption::empty(),
            under_way: Shares::new(config.max_forwards, 1),
            overloaded_at: Mutex::default(),
            timeout: config.forward_timeout,
            cache_entries: config.cache_entries,
        }
    }

    /// Returns true if a query has failed in the last minute, because too many were in progress.
    pub(crate) fn was_overloaded(&self) -> bool {
        let overloaded_at = self.overloaded_at.lock().unwrap_or_else(PoisonError::into_inner);
        overloaded_at.is_some_and(|time| time.elapsed() < OVERLOAD_WINDOW)
    }

    /// Reads the list of upstreams again, and removes the server's own listeners.
    ///
    /// # Errors
    /// The reason why there is no upstream, as a message for the user. Queries are not forwarded
    /// then.
    pub(crate) async fn refresh(&self, own: &BTreeSet<SocketAddr>) -> Result<(), String> {
        let used = self.use_those_of(self.source.read().await, own);
        if used.is_err() {
            self.resolvers.store(None);
        }
        used
    }

    fn use_those_of(
        &self,
        listed: Result<Vec<SocketAddr>, String>,
        own: &BTreeSet<SocketAddr>,
    ) -> Result<(), String> {
        let listed = listed?;
        let others = listed.iter().copied().filter(|one| !own.contains(one));
        let addresses: Vec<SocketAddr> = others.collect();
        if addresses.is_empty() {
            return Err(match listed.first() {
                None => format!(
                    "{} lists no upstream resolver: add one, or set --dns-upstream; an agent in a container reads the node's file only when the container starts",
                    self.source
                ),
                Some(first) => format!(
                    "{} lists only the resolver {}, which is this agent: set an upstream resolver with --dns-upstream",
                    self.source,
                    first.ip()
                ),
            });
        }
        let current = self.resolvers.load();
        if current.as_ref().is_none_or(|now| now.addresses != addresses) {
            tracing::debug!(?addresses, "resolvers of the node");
            let cache = Cache::new(self.cache_entries);
            let resolvers = Resolvers { addresses, preferred: Mutex::default(), cache };
            self.resolvers.store(Some(Arc::new(resolvers)));
        }
        Ok(())
    }

    /// Forwards a query and returns the reply.
    pub(crate) async fn forward(
        &self,
        request: &Request,
        query: &Query,
        counters: &Counters,
    ) -> Reply {
        count(&counters.forwarded);
        let outcome = match self.resolvers.load_full() {
            Some(resolvers) => self.ask(&resolvers, request, query, counters).await,
            None => None,
        };
        let Some(outcome) = outcome else {
            count(&counters.forward_failures);
            let mut failure = Reply::new(request, ResponseCode::ServFail);
            failure.metadata.recursion_available = true;
            return failure;
        };
        adopt(request, query, outcome)
    }

    /// Forwards a query for a name with one label, which may also be a service that is about to
    /// start. Returns `None` unless an upstream says soon that the name exists.
    pub(crate) async fn find(
        &self,
        request: &Request,
        query: &Query,
        counters: &Counters,
    ) -> Option<Reply> {
        count(&counters.forwarded);
        let resolvers = self.resolvers.load_full()?;
        let asked = self.ask(&resolvers, request, query, counters);
        let answer = timeout(SINGLE_LABEL_TIMEOUT, asked).await.ok()??;
        let exists =
            answer.metadata.response_code == ResponseCode::NoError || !answer.answers.is_empty();
        exists.then(|| adopt(request, query, answer))
    }

    /// Answers a query from the cache or from an upstream. Queries with special flags bypass the
    /// cache, because its key is only the question.
    async fn ask(
        &self,
        resolvers: &Resolvers,
        request: &Request,
        query: &Query,
        counters: &Counters,
    ) -> Option<Message> {
        let metadata = &request.metadata;
        let plain =
            metadata.recursion_desired && !metadata.checking_disabled && !is_dnssec_ok(request);
        if plain && let Some(kept) = resolvers.cache.get(query, Instant::now()) {
            count(&counters.cache_hits);
            return Some(kept);
        }
        let Some(_share) = self.under_way.take(source(request.src().ip())) else {
            *self.overloaded_at.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(Instant::now());
            return None;
        };
        let asked = resolvers.ask(request, query, self.timeout / ATTEMPTS);
        let (answer, keep) = timeout(self.timeout, asked).await.ok()??;
        if plain && keep {
            resolvers.cache.insert(query, &answer, Instant::now());
        }
        Some(answer)
    }
}

impl Resolvers {
    /// Returns the first answer, and true if the cache may keep it. It returns an error code (SERVFAIL,
    /// REFUSED and the like) only if no upstream has an answer. Upstreams that did not respond are
    /// tried again, those that returned an error code are not.
    async fn ask(
        &self,
        request: &Request,
        query: &Query,
        timeout: Duration,
    ) -> Option<(Message, bool)> {
        let mut asked: Vec<_> = self.addresses.iter().copied().enumerate().collect();
        let preferred = *self.preferred.lock().unwrap_or_else(PoisonError::into_inner);
        let preferred = preferred.filter(|(_, until)| Instant::now() < *until);
        asked.rotate_left(preferred.map_or(0, |(at, _)| at));
        let (mut failure, mut were_silent) = (None, false);
        for attempt in 1..=ATTEMPTS {
            // Some resolvers drop a query with EDNS, or reject it without repeating its question.
            let use_edns = attempt < ATTEMPTS || request.edns.is_some();
            let mut silent = Vec::new();
            for (at, server) in asked {
                let upstream = upstream_request(request, query, use_edns);
                match Client::new(server, timeout).ask(upstream).await {
                    Err(error) => {
                        tracing::debug!(%server, %error, "no answer");
                        silent.push((at, server));
                        were_silent = true;
                    }
                    Ok(answer) if is_failure(&answer) => failure = Some((answer.into(), false)),
                    Ok(answer) => {
                        // The first resolver may know names that the others do not, so ask it again soon.
                        if were_silent {
                            let mut preferred =
                                self.preferred.lock().unwrap_or_else(PoisonError::into_inner);
                            *preferred = Some((at, Instant::now() + AVOIDED));
                        }
                        // For the same reason, do not keep what the others do not find.
                        let keep = answer.as_buffer().len() <= MAX_KEPT
                            && (at == 0 || !is_negative(query, &answer));
                        return Some((answer.into(), keep));
                    }
                }
            }
            asked = silent;
        }
        failure
    }
}

fn is_failure(answer: &Message) -> bool {
    !matches!(answer.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

fn is_dnssec_ok(request: &Request) -> bool {
    let edns = request.edns.as_ref();
    edns.is_some_and(|edns| edns.flags().dnssec_ok)
}

/// Creates the query for an upstream. It always asks for AD, which [`adopt`] removes again if the
/// client did not ask for it (RFC 6840, section 5.7). So one cached answer serves both kinds of
/// clients.
fn upstream_request(request: &Request, query: &Query, use_edns: bool) -> DnsRequest {
    let mut options = DnsRequestOptions::default();
    options.use_edns = use_edns;
    options.recursion_desired = request.metadata.recursion_desired;
    options.edns_set_dnssec_ok = is_dnssec_ok(request);
    let mut upstream = DnsRequest::from_query(query.clone(), options);
    upstream.metadata.checking_disabled = request.metadata.checking_disabled;
    upstream.metadata.authentic_data = true;
    upstream
}

/// Converts an upstream's answer to the reply to a query. The question keeps the client's spelling.
fn adopt(request: &Request, query: &Query, answer: Message) -> Reply {
    let code = answer.metadata.response_code;
    // An extended code, such as BADVERS, is about this server's own OPT record.
    let mut reply =
        Reply::new(request, if code.high() == 0 { code } else { ResponseCode::ServFail });
    reply.metadata.recursion_available = true;
    reply.metadata.authentic_data = answer.metadata.authentic_data
        && (request.metadata.authentic_data || is_dnssec_ok(request));
    reply.answers = answer.answers;
    reply.authorities = answer.authorities;
    reply.additionals = answer.additionals;
    let name = query.name();
    for record in reply.answers.iter_mut().filter(|r| r.name == *name) {
        record.name.clone_from(name);
    }
    reply
}
