//! Join tokens, signed statements, and the messages between agents about them.

use std::sync::LazyLock;

use portolan_identity::{
    NodeKey, Roster, Secret, Statement, Token,
    message::{Note, Reply, Request},
};

static ROSTER: LazyLock<Roster> =
    LazyLock::new(|| Roster::found(&NodeKey::new(Secret::new([1; 32])), "n1", 0).unwrap());

pub(crate) fn run(data: &[u8]) {
    let tokens = [str::from_utf8(data).ok().and_then(|text| text.parse().ok()), Token::fuzz(data)];
    for token in tokens.into_iter().flatten() {
        assert!(token.reveal().parse().ok().is_none_or(|again: Token| again == token));
    }
    drop((serde_json::from_slice::<Note>(data), serde_json::from_slice::<Reply>(data)));
    let mut statements = Statement::parse_list(data).unwrap_or_default();
    statements.extend(Statement::parse(data));
    if let Ok(Request::Exchange(exchange)) = serde_json::from_slice(data) {
        statements.extend(exchange.statements);
    }
    if !statements.is_empty() {
        assert_eq!(
            Statement::parse_list(&Statement::encode_list(&statements)).as_ref(),
            Ok(&statements)
        );
        drop(Roster::restore(&statements));
        // No input has a signature of the roster's only signer.
        assert_eq!(ROSTER.clone().merge(&statements).accepted, 0);
    }
}
