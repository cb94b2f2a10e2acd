//! This node's part in a [repair](portolan_identity::repair). The orders come through the admin API, so they are the operator's.

use base::now_ms;
use portolan_gossip::{Credentials, Gossip, call_issuer};
use portolan_identity::{
    NodeKey, Roster, Secret, SwarmNode,
    message::{Reply, Request, Restriction, Stage},
    repair::{Keyholder, Repair, Summary, Survey},
};

use crate::{
    Identities, IdentityError, Voucher, encode,
    restrict::parse_reply,
    start::no_answer,
    swarm_admit::{is_signer, later, role_of},
};

impl Identities {
    /// Returns the node's identity. Makes a key if the node needs one.
    pub async fn survey(&self) -> Result<Survey, IdentityError> {
        let stage = self.trust.read(|own| own.stage);
        if stage.is_some_and(|stage| stage < Stage::Required) {
            return Err(IdentityError::Moving);
        }
        let needs_key = stage.is_some() || self.trust.refusal().borrow().is_some();
        let key = if needs_key { Some(self.usable_key().await?.public()) } else { None };
        let roster = key.and_then(|key| self.trust.read(|own| Summary::of(&own.roster, &key)));
        Ok(Survey { name: self.config.name.clone(), key, roster })
    }

    /// Makes one attempt to carry out the orders. It fails until the other nodes have done their parts.
    pub async fn repair(&self, gossip: &Gossip, repair: &Repair) -> Result<(), IdentityError> {
        if self.trust.read(|own| own.roster.cluster() != repair.cluster) == Some(true) {
            return Err(IdentityError::Refused("this node belongs to another cluster".to_owned()));
        }
        let key = self.usable_key().await?;
        if key.public() == repair.leader.key {
            self.lead(key, repair).await?;
            gossip.join(repair.nodes.iter().map(|node| node.address).collect());
        } else {
            self.obey(key, repair).await?;
            gossip.join(vec![repair.leader.address]);
        }
        Ok(())
    }

    /// Becomes a signer if need be, and admits the nodes in place of their earlier keys.
    async fn lead(&self, key: NodeKey, repair: &Repair) -> Result<(), IdentityError> {
        let lookup = self.lookup().await?;
        if let Some(source) = &repair.source
            && self.trust.read(is_signer) != Some(true)
        {
            let own = self.trust.read(|own| own.roster.log().to_vec()).unwrap_or_default();
            let (mut roster, restriction) = if source.key == key.public() {
                (Roster::restore(&own)?, Restriction::default())
            } else {
                let (roster, answer) = self.roster_of(source, &key, &Request::Log).await?;
                (roster, parse_reply(&answer).1)
            };
            roster.merge(&own);
            roster.take_over(&key, &self.config.name, now_ms())?;
            tracing::info!("making this manager a signer at the operator's request");
            self.enter(key, roster, Stage::Required, restriction).await?;
        }
        let mut done = Ok(());
        for Keyholder { node, name, key, .. } in &repair.nodes {
            let Some(listed) = lookup.node(node).await.map_err(|error| later(&error))? else {
                continue;
            };
            let place = SwarmNode { swarm: lookup.swarm().to_owned(), node: node.clone() };
            let earlier = self.trust.read(|own| {
                let placed = own.roster.members().values();
                placed.filter(|it| it.swarm.as_ref() == Some(&place)).map(|it| it.key).collect()
            });
            let mut retired: Vec<_> = earlier.unwrap_or_default();
            retired.extend(self.absent_namesake(&lookup, name, &place).await?);
            retired.retain(|other| other != key);
            let role = role_of(listed.is_manager);
            let placed = self.place((name.clone(), *key), place, role, &retired).await;
            let named = |error: IdentityError| {
                IdentityError::Refused(format!("cannot admit {name}: {}", error.describe()))
            };
            done = done.and(placed.map_err(named));
        }
        done
    }

    /// Takes the leader's roster, once that admits this node.
    async fn obey(&self, key: NodeKey, repair: &Repair) -> Result<(), IdentityError> {
        let leader = &repair.leader;
        self.trust.change(|own: &mut Credentials| {
            if repair.source.is_some() && own.roster.check_signer(&leader.key).is_err() {
                own.roster.await_root(Some(leader.key));
            }
        });
        // A key that is admitted needs no token.
        let request =
            Request::Join { name: self.config.name.clone(), secret: Secret::new([0; 32]) };
        let (roster, answer) = self.roster_of(leader, &key, &request).await?;
        if roster.check_signer(&leader.key).is_err() {
            return Err(IdentityError::Later(format!("{} is not a signer yet", leader.name)));
        }
        self.take_admission(key, &answer, Voucher::Operator).await
    }

    /// Sends a request whose answer is a node's log. Returns the roster and the answer.
    async fn roster_of(
        &self,
        node: &Keyholder,
        key: &NodeKey,
        request: &Request,
    ) -> Result<(Roster, bytes::Bytes), IdentityError> {
        let (to, request) = ((node.address, node.key.fingerprint()), encode(request));
        let answer = call_issuer(to, &self.config.cluster, key, &request).await;
        let answer =
            answer.map_err(|error| IdentityError::Later(no_answer(node.address, &error)))?;
        match parse_reply(&answer).0 {
            Some(Reply::Admitted(log)) => Ok((Roster::restore(&log)?, answer)),
            _ => {
                Err(IdentityError::Later(format!("{} does not accept this node's key", node.name)))
            }
        }
    }
}
