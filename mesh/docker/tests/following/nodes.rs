//! Tests the question whether a Swarm still has a node.

use portolan_docker::NodeLookup;

use crate::fake::Fake;

#[tokio::test]
async fn a_node_is_gone_only_if_the_swarms_list_lacks_it_too() {
    let fake = Fake::manager();
    let answer = |path: &str, status, body: &str| {
        fake.state().instead.insert(path.to_owned(), (status, body.to_owned()));
    };
    answer("/swarm", 200, r#"{"ID": "swarm"}"#);
    let lookup = NodeLookup::connect(&fake.socket()).await.unwrap();
    let refusal = r#"{"message": "any words"}"#;
    for (of_node, of_list, listed, is_gone) in [
        (404, 200, "[]", true),
        // A proxy in front of the socket knows only the list, or neither path.
        (404, 200, r#"[{"ID": "abc"}]"#, false),
        (404, 404, refusal, false),
        // The Swarm has no leader.
        (404, 503, refusal, false),
        (503, 200, "[]", false),
    ] {
        answer("/nodes/abc", of_node, refusal);
        answer("/nodes", of_list, listed);
        let expected = is_gone.then_some(None);
        assert_eq!(lookup.node("abc").await.ok(), expected, "{of_node} {of_list} {listed}");
    }
}
