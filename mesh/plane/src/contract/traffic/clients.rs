//! The clauses about bans, limits and the counts of clients.

use std::sync::Arc;

use portolan_model::{ClientRate, Protocol};

use super::{Bench, Traffic};
use crate::{BanList, Clients};

pub(super) fn bans<T: Traffic>(bench: &mut Bench<'_, T>) {
    let list =
        Arc::new(BanList::new([(bench.traffic.client(0).into(), u64::MAX)], &Clients::none()));
    bench.serve(Protocol::Tcp, |_| {});
    let (banned, mut other) = ([bench.open(), bench.open(), bench.open()], bench.open_from(1));
    bench.traffic.set_bans(Arc::clone(&list));
    for pair in &banned {
        bench.expect_reset(pair, "its connections are reset");
    }
    expect_refusal(bench, "banned");
    bench.holds(other.exchange().is_ok(), "other clients keep their connections");
    bench.traffic.set_bans(Arc::default());
    bench.open();
    bench.remove(Protocol::Tcp);

    bench.serve(Protocol::Udp, |_| {});
    let sockets = [0, 1].map(|client| bench.traffic.socket(client));
    let answered = |bench: &mut Bench<'_, T>| bench.ask_all(&sockets).map(|task| task.is_some());
    bench.until("both clients have flows", |bench| answered(bench) == [true, true]);
    bench.traffic.set_bans(list);
    bench.until("only the banned client's flow ends", |bench| answered(bench) == [false, true]);
    bench.traffic.set_bans(Arc::default());
    bench.until("the client is served after the ban", |bench| answered(bench) == [true, true]);
}

pub(super) fn connection_limit<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |spec| spec.policy.limits.connections = Some(2));
    let before = counts(bench);
    let (first, mut second) = (bench.open(), bench.open());
    expect_refusal(bench, "client_connections");
    bench.until("the client is counted", |bench| {
        let [open, attempts, refused] = counts(bench);
        open == 2
            && (3..=before[1] + 3).contains(&attempts)
            && (1..=before[2] + 1).contains(&refused)
    });
    bench.holds(second.exchange().is_ok(), "open connections stay");
    drop(first);
    bench.until("the connection has ended", |bench| counts(bench)[0] == 1);
    let _third = bench.open();
    bench.serve(Protocol::Tcp, |_| {});
    bench.open();
    bench.remove(Protocol::Tcp);

    bench.serve(Protocol::Udp, |spec| spec.policy.limits.connections = Some(2));
    expect_two_udp_flows(bench);
}

pub(super) fn rate_limit<T: Traffic>(bench: &mut Bench<'_, T>) {
    let rate = Some(ClientRate { count: 2, period_s: 3600 });
    bench.serve(Protocol::Tcp, |spec| spec.policy.limits.rate = rate);
    bench.count(2);
    expect_refusal(bench, "client_rate");
    bench.serve(Protocol::Tcp, |spec| {
        spec.policy.limits.rate = Some(ClientRate { count: 5, period_s: 1 });
    });
    bench.count(5);
    bench.pause(std::time::Duration::from_millis(250));
    bench.open();
    bench.remove(Protocol::Tcp);

    bench.serve(Protocol::Udp, |spec| spec.policy.limits.rate = rate);
    expect_two_udp_flows(bench);
}

/// Expects that the first client is refused, and the second one served.
fn expect_refusal<T: Traffic>(bench: &mut Bench<'_, T>, reason: &str) {
    let is_kept_out = bench.traffic.is_kept_out(0) && bench.traffic.accept().is_none();
    bench.holds(is_kept_out, "the next connection reaches no task");
    bench.until("the refusal is counted", |bench| bench.refused(reason) == 1);
    bench.open_from(1);
}

fn expect_two_udp_flows<T: Traffic>(bench: &mut Bench<'_, T>) {
    let sockets = [0, 0, 0, 1].map(|client| bench.traffic.socket(client));
    let answered = bench.ask_all(&sockets).map(|task| task.is_some());
    bench.holds(answered == [true, true, false, true], "a client's third UDP flow is dropped");
    let again = bench.traffic.ask(&sockets[0]);
    bench.holds(again.is_some(), "its open flows stay");
}

/// Returns the first client's open flows, attempts and refusals.
fn counts<T: Traffic>(bench: &mut Bench<'_, T>) -> [u64; 3] {
    let client = bench.traffic.client(0);
    let found = bench.traffic.clients().into_iter().find(|it| it.client == client);
    found.map_or([0; 3], |it| [it.open, it.attempts, it.refused])
}
