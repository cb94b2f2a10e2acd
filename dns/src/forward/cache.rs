//! Keeps whole answers for their TTL. Hickory's cache keeps a negative answer only as an error,
//! without its aliases.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_server::proto::{
    op::{Message, Query, ResponseCode},
    rr::{RData, Record, RecordType},
};

/// The maximum time for which an answer is cached. It limits the wait after a change of a record
/// with a TTL of a week.
const MAX_TTL: Duration = Duration::from_hours(1);
/// The maximum time for which a negative answer is cached (RFC 2308, section 5, allows three
/// hours).
const MAX_NEGATIVE_TTL: Duration = Duration::from_mins(5);

/// Answers by their questions.
pub(super) struct Cache(moka::sync::Cache<Query, Arc<Entry>>);

struct Entry {
    answer: Message,
    received: Instant,
    lifetime: Duration,
}

impl Cache {
    pub(super) fn new(entries: usize) -> Self {
        let builder = moka::sync::Cache::builder().max_capacity(entries as u64);
        Self(builder.expire_after(Lifetimes).build())
    }

    /// Returns an answer with the TTLs that remain.
    pub(super) fn get(&self, query: &Query, now: Instant) -> Option<Message> {
        let entry = self.0.get(query)?;
        let age = now.saturating_duration_since(entry.received);
        if age >= entry.lifetime {
            return None;
        }
        let mut answer = entry.answer.clone();
        let Message { answers, authorities, additionals, .. } = &mut answer;
        for record in answers.iter_mut().chain(authorities).chain(additionals) {
            record.decrement_ttl(u32::try_from(age.as_secs()).unwrap_or(u32::MAX));
        }
        Some(answer)
    }

    pub(super) fn insert(&self, query: &Query, answer: &Message, received: Instant) {
        if let Some(lifetime) = lifetime(query, answer).filter(|time| !time.is_zero()) {
            let entry = Entry { answer: answer.clone(), received, lifetime };
            self.0.insert(query.clone(), Arc::new(entry));
        }
    }
}

/// Returns true if an answer says that the name, or the end of its aliases, has no such record.
pub(super) fn is_negative(query: &Query, answer: &Message) -> bool {
    let asked = query.query_type();
    let is_asked = |record: &Record| asked == RecordType::ANY || record.record_type() == asked;
    answer.metadata.response_code != ResponseCode::NoError || !answer.answers.iter().any(is_asked)
}

/// Returns the time for which an answer is valid. A negative answer without an SOA record has none
/// (RFC 2308, section 5).
fn lifetime(query: &Query, answer: &Message) -> Option<Duration> {
    let seconds = |ttl: u32| Duration::from_secs(ttl.into());
    let shortest = seconds(answer.all_sections().map(|record| record.ttl).min()?);
    if !is_negative(query, answer) {
        return Some(shortest.min(MAX_TTL));
    }
    let minimum = answer.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(seconds(soa.minimum)),
        _ => None,
    })?;
    Some(shortest.min(minimum).min(MAX_NEGATIVE_TTL))
}

/// Frees the places of entries whose time is over.
struct Lifetimes;

impl moka::Expiry<Query, Arc<Entry>> for Lifetimes {
    fn expire_after_create(&self, _: &Query, entry: &Arc<Entry>, _: Instant) -> Option<Duration> {
        Some(entry.lifetime)
    }

    fn expire_after_update(
        &self,
        _: &Query,
        entry: &Arc<Entry>,
        _: Instant,
        _: Option<Duration>,
    ) -> Option<Duration> {
        Some(entry.lifetime)
    }
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::{
        op::OpCode,
        rr::{
            Name,
            rdata::{A, CNAME, SOA},
        },
    };

    use super::*;

    #[test]
    fn an_answer_ages_and_ends_with_its_shortest_time() {
        let name = Name::from_ascii("a.example.").unwrap();
        let query = Query::query(name.clone(), RecordType::A);
        let record = |ttl, data| Record::from_rdata(name.clone(), ttl, data);
        let address = |ttl| record(ttl, RData::A(A::new(192, 0, 2, 1)));
        let alias = record(9000, RData::CNAME(CNAME(Name::root())));
        let soa = |minimum| {
            record(9000, RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum)))
        };
        for (answers, authorities, seconds) in [
            (vec![alias.clone(), address(30)], vec![], 30),
            (vec![address(9000)], vec![], 3600),
            (vec![alias.clone()], vec![soa(20)], 20),
            (vec![alias.clone()], vec![soa(9000)], 300),
            (vec![alias.clone()], vec![], 0),
        ] {
            let mut answer = Message::response(1, OpCode::Query);
            (answer.answers, answer.authorities) = (answers, authorities);
            let (cache, start) = (Cache::new(1), Instant::now());
            cache.insert(&query, &answer, start);
            let ttl_after = |age: u32| {
                let kept = cache.get(&query, start + Duration::from_secs(age.into()));
                kept.map(|kept| kept.answers[0].ttl)
            };
            assert_eq!(ttl_after(seconds), None);
            if let Some(last) = seconds.checked_sub(1) {
                assert_eq!(ttl_after(last), Some(9000 - last));
            }
        }
    }
}
