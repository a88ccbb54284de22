//! Routes one TCP connection through a discovery chain.

use super::{Chain, Node, Resolver, Split, Target};

/// The longest path through a chain. A longer one is a cycle.
const NODES_MAX: usize = 64;

/// The part of a [`Target`] that selects instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The service.
    pub service: String,
    /// The datacenter; empty for a peer's service.
    pub datacenter: String,
    /// The peer that exports the service; empty for none.
    pub peer: String,
    /// A filter expression; empty for all instances.
    pub filter: String,
    /// Whether instances with warnings are excluded.
    pub only_passing: bool,
}

impl From<&Target> for Destination {
    fn from(target: &Target) -> Destination {
        Destination {
            service: target.service.clone(),
            datacenter: target.datacenter.clone(),
            peer: target.peer.clone(),
            filter: target.subset.filter.clone(),
            only_passing: target.subset.only_passing,
        }
    }
}

impl Chain {
    /// The chain of a peer's service, to which local config entries do not apply.
    pub fn for_peer(service: &str, peer: &str) -> Chain {
        let name = service.to_owned();
        let target = Target { service: name.clone(), peer: peer.to_owned(), ..Target::default() };
        let resolver = Resolver { target: name.clone(), ..Resolver::default() };
        let node = Node::Resolver { name: name.clone(), resolver, load_balancer: Default::default() };
        Chain {
            start_node: node.id(),
            nodes: [(node.id(), node)].into(),
            targets: [(name, target)].into(),
            ..Chain::default()
        }
    }

    /// The destination of one connection, followed by its failover destinations. `random`, from 0 to 1, selects a
    /// split. A router always takes its catch-all route, because TCP connections have no request to match.
    pub fn route(&self, random: f64) -> Vec<Destination> {
        let Some(resolver) = self.resolver(random) else { return Vec::new() };
        let failover = resolver.failover.iter().flat_map(|failover| &failover.targets);
        let ids = std::iter::once(&resolver.target).chain(failover);
        ids.filter_map(|id| self.targets.get(id)).map(Destination::from).collect()
    }

    /// Every destination of the chain.
    pub fn destinations(&self) -> Vec<Destination> {
        self.targets.values().map(Destination::from).collect()
    }

    fn resolver(&self, random: f64) -> Option<&Resolver> {
        let mut id = &self.start_node;
        for _ in 0..NODES_MAX {
            id = match self.nodes.get(id)? {
                Node::Router { routes, .. } => &routes.last()?.next_node,
                Node::Splitter { splits, .. } => &select(splits, random)?.next_node,
                Node::Resolver { resolver, .. } => return Some(resolver),
            };
        }
        None
    }
}

fn select(splits: &[Split], random: f64) -> Option<&Split> {
    let mut remaining = random * splits.iter().map(|split| split.weight).sum::<f64>();
    let selected = splits.iter().find(|split| {
        remaining -= split.weight;
        remaining < 0.0
    });
    selected.or(splits.last())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn weights_select_a_target_and_its_failover_targets_follow() {
        let target =
            |service: &str, datacenter: &str| json!({"Service": service, "Datacenter": datacenter, "Subset": {}});
        let resolver = |target: &str| json!({"Name": "", "Type": "resolver", "Resolver": {"Target": target}});
        let chain = json!({
            "StartNode": "r",
            "Nodes": {
                "r": {"Name": "", "Type": "router", "Routes": [{"NextNode": "admin"}, {"NextNode": "s"}]},
                "s": {"Name": "", "Type": "splitter", "Splits": [{"Weight": 10, "NextNode": "new"}, {"Weight": 90, "NextNode": "old"}]},
                "admin": resolver("a"), "new": resolver("n"),
                "old": {"Name": "", "Type": "resolver", "Resolver": {"Target": "o", "Failover": {"Targets": ["far"]}}},
            },
            "Targets": {"a": target("admin", "dc1"), "n": target("new", "dc1"), "o": target("old", "dc1"), "far": target("old", "dc2")},
        });
        let mut chain: Chain = serde_json::from_value(chain).unwrap();
        let names =
            |drawn| chain.route(drawn).iter().map(|to| format!("{}.{}", to.service, to.datacenter)).collect::<Vec<_>>();
        assert_eq!([names(0.05), names(0.5)], [vec!["new.dc1"], vec!["old.dc1", "old.dc2"]]);
        assert_eq!(names(1.0), names(0.5));
        assert_eq!(chain.destinations().len(), 4);
        chain.nodes.insert("s".to_owned(), chain.nodes["r"].clone());
        assert_eq!(chain.route(0.5), [], "a cycle");
        assert_eq!(Chain::default().route(0.5), []);
    }

    #[test]
    fn the_chain_of_a_peers_service_has_one_destination() {
        let expected = Destination { service: "db".to_owned(), peer: "east".to_owned(), ..Destination::default() };
        assert_eq!(Chain::for_peer("db", "east").route(0.5), [expected]);
    }
}
