//! The metrics of identities.

use base::metrics::Exposition;
use portolan_identity::message::Stage;

use crate::report::Summary;

base::define_metrics! {
    IDENTITY_REQUIRED = Gauge "portolan_identity_required" []
        "1 if this node accepts only admitted nodes, 0 if a shared key is enough.";
    WORKERS_RESTRICTED = Gauge "portolan_identity_workers_restricted" []
        "1 if only signers may change the cluster, 0 if every member may.";
    IDENTITY_NODES = Gauge "portolan_identity_nodes" ["role"]
        "Admitted nodes, by role: signer or member.";
    IDENTITY_UNCONFIRMED = Gauge "portolan_identity_unconfirmed_nodes" []
        "Admitted nodes not confirmed to have the same admissions and removals as this node.";
}

impl Summary {
    /// Adds the component's samples.
    pub fn expose(&self, to: &mut Exposition) {
        to.add(&IDENTITY_REQUIRED, &[], self.stage == Some(Stage::Required));
        to.add(&WORKERS_RESTRICTED, &[], self.restricts_workers);
        to.add(&IDENTITY_NODES, &["signer"], self.signers);
        to.add(&IDENTITY_NODES, &["member"], self.members - self.signers);
        to.add(&IDENTITY_UNCONFIRMED, &[], self.unconfirmed);
    }
}
