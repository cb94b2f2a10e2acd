use std::sync::Arc;

use portolan_docker::{
    EngineLink, EngineState, LabelPolicy, NamedContainer, NetnsLocation, Observed,
};
use portolan_overlay::NetnsRef;
use rustix::io::Errno;

use super::{inventory::RETRY_DELAY, netns::classify, *};

/// Returns an engine that runs these containers, each with the pid of its namespace.
fn engine(containers: &[(&str, u32)]) -> EngineView {
    let observed = Observed::default();
    let mut wanted = portolan_docker::translate(&observed, &LabelPolicy::default());
    for (name, pid) in containers {
        let made = portolan_fixtures::sandbox(name, 2, Some(name));
        wanted.containers.push(NamedContainer {
            record: made.record.unwrap(),
            place: NetnsLocation::Pid(*pid),
            network: made.network,
            is_placeholder: false,
            swarm_rules: None,
            bindings: made.bindings,
            restrictions: made.restrictions,
        });
    }
    EngineView { link: EngineLink::Up, known: Some(Arc::new(EngineState { observed, wanted })) }
}

fn scan(scanner: &mut Scanner, engine: &EngineView, kernel_works: bool, now: Instant) -> Inventory {
    let read = |at| match at {
        NetnsRef::Pid(pid) if kernel_works => {
            Ok(Netns { at, inode: pid.into(), cookie: None, addresses: Vec::new() })
        }
        _ => Err(NetnsError::Failed("too many open files".into())),
    };
    scanner.scan(read, Some(engine), OtherTasks::new(), now)
}

#[test]
fn only_a_namespace_that_is_gone_has_ended() {
    let has_ended = |errno: Errno| classify(&NetnsRef::Pid(7), &errno.into()) == NetnsError::Ended;
    assert_eq!([Errno::NOENT, Errno::SRCH, Errno::INVAL].map(has_ended), [true; 3]);
    assert_eq!([Errno::MFILE, Errno::ACCESS, Errno::PERM, Errno::NOMEM].map(has_ended), [false; 4]);
    let missing = NetnsRef::Path("/no/such/netns".into());
    assert_eq!(enter(&missing).unwrap_err(), NetnsError::Ended);
    assert!(matches!(Netns::read(missing), Err(NetnsError::Failed(_))), "its container runs");
}

#[test]
fn an_unreadable_namespace_is_listed_and_tried_again() {
    let (mut scanner, engine, now) = (Scanner::default(), engine(&[("db", 7)]), Instant::now());
    assert!(scan(&mut scanner, &engine, false, now).all[0].netns.is_err());
    assert_eq!(scanner.retry_at, Some(now + RETRY_DELAY));
    let entered = scan(&mut scanner, &engine, true, now + RETRY_DELAY);
    assert!(entered.all[0].netns.is_ok() && scanner.retry_at.is_none());
    assert_eq!(scan(&mut scanner, &engine, false, now), entered, "it is entered only once");
}

#[test]
fn an_engine_that_does_not_answer_is_not_an_empty_one() {
    let (mut scanner, now) = (Scanner::default(), Instant::now());
    let mut view = EngineView { link: EngineLink::Down("refused".into()), known: None };
    assert!(!scan(&mut scanner, &view, true, now).is_complete);
    view.known = engine(&[("db", 7)]).known;
    let remembered = scan(&mut scanner, &view, true, now);
    assert!(remembered.is_complete && remembered.all.len() == 1);
    Arc::make_mut(view.known.as_mut().unwrap()).observed.awaits_containers = true;
    assert!(!scan(&mut scanner, &view, true, now).is_complete);
}

#[test]
fn containers_in_one_namespace_are_one_sandbox_with_the_rules_of_both() {
    let engine = engine(&[("app", 7), ("sidecar", 7), ("db", 8)]);
    let all = scan(&mut Scanner::default(), &engine, true, Instant::now()).all;
    let callers = all.iter().map(|it| it.record.clone().unwrap().rules.unwrap().from.unwrap());
    assert_eq!(callers.collect::<Vec<_>>(), [vec!["app", "sidecar"], vec!["db"]]);
}

#[test]
fn the_containers_that_0_4_has_stored_open_whole() {
    let state =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/e2e/stored/3b041830/state");
    let stored: serde_json::Value = cache::read(&state.join(FILE)).unwrap();
    let opened: Remembered = cache::read(&state.join(FILE)).unwrap();
    assert_eq!(opened.len(), 1);
    assert_eq!(serde_json::to_value(opened).unwrap(), stored);
}
