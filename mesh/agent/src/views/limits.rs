//! The limits of gossip and of the DNS server, which refuse no command.

use portolan_api::{Code, Problem, Subject};
use portolan_gossip::Limits;

use super::Facts;

impl Facts {
    pub(super) fn limit_problems(&self) -> impl Iterator<Item = Problem> {
        let limits = Limits::default();
        let view = &self.cx.view;
        let is_full = view.members.len() >= limits.members || view.owners.len() >= limits.owners;
        let nodes = is_full.then(|| {
            let observed =
                format!("it has {} nodes, so additional nodes are ignored", limits.members);
            Problem::new(Code::LimitReached, Subject::cluster("cluster"), observed)
                .remedy("remove the nodes that are gone, or start a second cluster")
        });
        let queries = self.was_dns_overloaded.then(|| {
            let observed = "DNS queries for external names failed in the last minute, because too many were waiting for the node's resolvers";
            Problem::of_node(Code::LimitReached, observed)
                .remedy("check that those resolvers answer quickly, or give the busiest container a cache")
        });
        nodes.into_iter().chain(queries)
    }
}

#[cfg(test)]
mod tests {
    use portolan_model::NodeId;

    use super::{super::testing::facts, *};

    fn subjects(facts: &Facts) -> Vec<String> {
        let problems = facts.problems().into_iter();
        let reached = problems.filter(|problem| problem.is(Code::LimitReached));
        reached.map(|problem| problem.subject).collect()
    }

    #[test]
    fn a_full_cluster_and_an_overloaded_dns_server_are_problems() {
        let mut facts = facts();
        assert!(subjects(&facts).is_empty());
        let mut view = portolan_gossip::View::clone(&facts.cx.view);
        let member = view.members[&view.me].clone();
        for number in view.members.len()..Limits::default().members {
            view.members.insert(NodeId::of_name(&format!("more{number}")), member.clone());
        }
        facts.cx.view = view.into();
        facts.was_dns_overloaded = true;
        assert_eq!(subjects(&facts), ["cluster", Problem::THIS_NODE]);
    }
}
