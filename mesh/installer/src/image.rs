//! An image of Portolan, and the identity of its files.

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::json::{items, text};

/// An image of Portolan.
#[derive(Debug, Clone, Default)]
pub(super) struct Image {
    /// The name as the operator knows it.
    pub(super) name: String,
    /// The name by which the nodes look it up. It has a digest if a registry has the image.
    pub(super) reference: String,
    /// The identity of the manager's copy, if no registry has the image.
    pub(super) build: Option<String>,
    /// The architectures that it runs on. Empty if they are unknown.
    pub(super) architectures: Vec<String>,
    /// The reason why the registry did not provide the image, if one was asked.
    pub(super) registry_error: Option<String>,
    /// True if this process runs in a container of the image, which has no ssh.
    pub(super) is_own: bool,
}

impl Image {
    /// Returns false if the image certainly has no variant for an architecture.
    pub(super) fn runs_on(&self, architecture: &str) -> bool {
        self.architectures.is_empty() || self.architectures.iter().any(|it| it == architecture)
    }
}

/// Identifies the files of an inspected image. Its id would not do, because Docker's two image stores compute it
/// differently.
pub(super) fn build(image: &Value) -> String {
    let layers: String = items(image, "/RootFS/Layers").iter().map(|it| text(it, "")).collect();
    Sha256::digest(layers).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The step `check` of one version computes it for the command of another.
    #[test]
    fn a_build_is_the_beginning_of_the_sum_of_its_layers() {
        let image = serde_json::json!({"RootFS": {"Layers": ["a", "bc"]}});
        // The first example of FIPS 180.
        assert_eq!(build(&image), "ba7816bf8f01cfea");
    }
}
