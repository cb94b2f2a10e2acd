//! The reasons for which a ban is refused, and the record of the refusals that jails have got.
//!
//! Nobody reads the answer to a jail, and fail2ban does not ask again while it lists the client. So each refusal is a problem.

use std::collections::VecDeque;

use ipnetwork::IpNetwork;
use portolan_api::{AddBans, Code, Problem, Subject, range_text};

/// The most refusals that a node remembers. The oldest one makes room.
const MAX_REMEMBERED: usize = 100;
/// The longest time for which a refusal is a problem, in seconds. fail2ban may have been stopped since.
const MAX_REPORTED_S: u32 = 86_400;
/// The number of characters of a jail's name that a problem shows. The name itself may be what was refused.
const SHOWN_NAME: usize = 64;

/// The reason why a ban was refused. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BanRefusal {
    /// One of the ranges cannot be banned.
    #[error("{} {fault}", range_text(*.range))]
    Range {
        /// The first such range.
        range: IpNetwork,
        /// The rest of a sentence about it, with a remedy.
        fault: &'static str,
    },
    /// The cause is not one of the ranges. The text has a remedy, and names no client.
    #[error("{0}")]
    Request(String),
}

/// The refused bans of this node's jails, oldest first. Times are milliseconds of the monotonic clock.
#[derive(Debug, Clone, Default)]
pub(crate) struct JailRefusals(VecDeque<Refused>);

#[derive(Debug, Clone)]
struct Refused {
    jail: String,
    range: IpNetwork,
    refusal: BanRefusal,
    end: u64,
}

impl JailRefusals {
    /// Remembers the refusal of a jail's request until the ban would have ended. An operator reads a refusal at once.
    pub(crate) fn add(&mut self, request: &AddBans, refusal: &BanRefusal, now: u64) {
        let Some(jail) = &request.jail else { return };
        self.remove(&request.ranges, Some(jail));
        let seconds = request.for_s.unwrap_or(MAX_REPORTED_S).min(MAX_REPORTED_S);
        for range in request.ranges.iter().take(MAX_REMEMBERED) {
            if self.0.len() == MAX_REMEMBERED {
                self.0.pop_front();
            }
            self.0.push_back(Refused {
                jail: jail.clone(),
                range: *range,
                refusal: refusal.clone(),
                end: now + u64::from(seconds) * 1000,
            });
        }
    }

    /// Forgets the refusals of ranges that a jail has now banned or lifted. An operator, with no jail, acts for all jails.
    pub(crate) fn remove(&mut self, ranges: &[IpNetwork], jail: Option<&str>) {
        self.0.retain(|refused| {
            !ranges.contains(&refused.range) || jail.is_some_and(|jail| jail != refused.jail)
        });
    }

    /// Returns a problem for each jail, with its latest refusal. The status page shows problems to all, so they name no client.
    pub(crate) fn problems(&self, now: u64) -> Vec<Problem> {
        let mut latest: Vec<&Refused> =
            self.0.iter().rev().filter(|refused| refused.end > now).collect();
        latest.sort_by_key(|refused| &refused.jail);
        latest.dedup_by_key(|refused| refused.jail.as_str());
        latest.into_iter().map(Refused::problem).collect()
    }
}

impl Refused {
    fn problem(&self) -> Problem {
        let cause = match &self.refusal {
            BanRefusal::Range { fault, .. } => format!("the address {fault}"),
            BanRefusal::Request(text) => text.clone(),
        };
        let name: String = self.jail.chars().take(SHOWN_NAME).collect();
        Problem::new(
            Code::BanRefused,
            Subject::local(format!("jail {}", name.escape_debug())),
            format!("its ban of a client was refused, so the client may still get in: {cause}"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jails_refusal_is_a_problem_until_its_ban_is_made_lifted_or_over() {
        let range: IpNetwork = "192.0.2.1".parse().unwrap();
        let refusal = BanRefusal::Range { range, fault: "is exempt" };
        let mut refusals = JailRefusals::default();
        for (jail, for_s) in [(None, None), (Some("web"), Some(60)), (Some("mail"), None)] {
            let jail = jail.map(str::to_owned);
            let request = AddBans { ranges: vec![range], jail, for_s, ..AddBans::default() };
            refusals.add(&request, &refusal, 0);
        }
        let subjects = |refusals: &JailRefusals, now| -> Vec<String> {
            refusals.problems(now).into_iter().map(|problem| problem.subject).collect()
        };
        assert_eq!(subjects(&refusals, 59_999), ["jail mail", "jail web"]);
        assert_eq!(subjects(&refusals, 60_000), ["jail mail"]);
        assert!(subjects(&refusals, 86_400_000).is_empty());
        assert!(refusals.problems(0)[0].observed.ends_with(": the address is exempt"));

        refusals.remove(&[range], Some("mail"));
        assert_eq!(subjects(&refusals, 0), ["jail web"]);
        refusals.remove(&[range], None);
        assert!(subjects(&refusals, 0).is_empty());
    }
}
