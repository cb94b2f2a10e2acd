//! The labels with rules.

use portolan_model::{Rule, Service};
use portolan_provider::Labels;

pub(crate) fn run(text: &str) {
    let mut service = Service::new("db".parse().unwrap());
    Labels::apply([("portolan.from", text)], "service db", &mut service);
    // No text opens the service, and each rule that is kept can be read again.
    for kept in service.rules.unwrap().from.unwrap() {
        assert_eq!(kept.parse::<Rule>().unwrap().to_string(), kept);
    }
}
