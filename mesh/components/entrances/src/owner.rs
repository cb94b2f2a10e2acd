//! The service or container behind an entrance.

use portolan_api::Subject;
use portolan_model::{Restrictions, Service, ServiceId, Snapshot};
use serde::{Deserialize, Serialize};

/// A service or a container, with its restrictions. Later versions read its JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    /// The subject of its problems, such as `service web`.
    pub name: String,
    pub service: Option<ServiceId>,
    pub restrictions: Restrictions,
    /// True if this node has never seen the declaration of the container's service, which may have more restrictions.
    pub is_unknown: bool,
}

impl Owner {
    pub(crate) fn of(service: &Service) -> Self {
        Self {
            name: format!("service {}", service.name),
            service: Some(service.id.clone()),
            restrictions: service.restrictions(),
            is_unknown: false,
        }
    }

    pub(crate) fn subject(&self, snapshot: &Snapshot) -> Subject {
        let view = self.service.as_ref().and_then(|id| snapshot.declaration(id));
        Subject::local(&self.name).of_service(view.map(|view| view.service.name.as_str()))
    }
}
