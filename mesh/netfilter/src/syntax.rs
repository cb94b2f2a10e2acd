//! The syntax of `nft`.

use std::fmt::Display;

/// Returns the elements in the syntax of an `nft` set, or `None` if there are none.
pub(super) fn list(elements: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let elements: Vec<String> = elements.into_iter().map(|one| one.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

/// Returns the commands that delete a table of some families. Only an existing table can be deleted, so they add it first.
pub(super) fn removal(families: &[&str], name: &str) -> String {
    families
        .iter()
        .map(|family| format!("table {family} {name}\ndelete table {family} {name}\n"))
        .collect::<Vec<_>>()
        .concat()
}
