//! Routes one TCP connection through a discovery chain.

use serde_json::Value;

use super::entry::{items, text_in};

/// How many nodes a way may have: a chain that is longer leads in a circle.
const NODES_MAX: usize = 64;

/// Instances that a connection may go to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The service.
    pub service: String,
    /// The data centre where it runs; empty for a peer's.
    pub datacenter: String,
    /// The peer that exports it; empty for none.
    pub peer: String,
    /// What its instances must match; empty for all.
    pub filter: String,
    /// Whether warnings count as failures.
    pub only_passing: bool,
}

/// Where a chain leads a connection: the destination, and those that stand in for it, in their order. `drawn`, from 0 to 1, decides where
/// shares do. A route that looks at requests is passed by: the last one, which takes the rest, counts.
#[must_use]
pub fn way(chain: &Value, drawn: f64) -> Vec<Destination> {
    let mut node = &chain["Nodes"][text_in(chain, "StartNode")];
    for _ in 0..NODES_MAX {
        let next = match text_in(node, "Type") {
            "router" => items(node.get("Routes")).last().map(|route| text_in(route, "NextNode")),
            "splitter" => share(items(node.get("Splits")), drawn),
            _ => break,
        };
        node = &chain["Nodes"][next.unwrap_or_default()];
    }
    let resolver = &node["Resolver"];
    let spare = items(resolver["Failover"].get("Targets")).iter().filter_map(Value::as_str);
    let targets = [text_in(resolver, "Target")].into_iter().chain(spare).map(|id| &chain["Targets"][id]);
    targets.filter(|target| target.is_object()).map(destination).collect()
}

/// All destinations that a chain has.
#[must_use]
pub fn destinations(chain: &Value) -> Vec<Destination> {
    chain["Targets"].as_object().into_iter().flat_map(|targets| targets.values()).map(destination).collect()
}

fn share(splits: &[Value], drawn: f64) -> Option<&str> {
    let weight = |split: &Value| split.get("Weight").and_then(Value::as_f64).unwrap_or(0.0);
    let mut left = drawn * splits.iter().map(weight).sum::<f64>();
    let found = splits.iter().find(|split| {
        left -= weight(split);
        left < 0.0
    });
    found.or(splits.last()).map(|split| text_in(split, "NextNode"))
}

fn destination(target: &Value) -> Destination {
    let subset = &target["Subset"];
    Destination {
        service: text_in(target, "Service").to_owned(),
        datacenter: text_in(target, "Datacenter").to_owned(),
        peer: text_in(target, "Peer").to_owned(),
        filter: text_in(subset, "Filter").to_owned(),
        only_passing: subset["OnlyPassing"] == true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shares_decide_and_others_stand_in() {
        let target =
            |service: &str, datacenter: &str| json!({"Service": service, "Datacenter": datacenter, "Subset": {}});
        let resolver = |target: &str| json!({"Type": "resolver", "Resolver": {"Target": target}});
        let chain = json!({
            "StartNode": "r",
            "Nodes": {
                "r": {"Type": "router", "Routes": [{"NextNode": "admin"}, {"NextNode": "s"}]},
                "s": {"Type": "splitter", "Splits": [{"Weight": 10, "NextNode": "new"}, {"Weight": 90, "NextNode": "old"}]},
                "admin": resolver("a"), "new": resolver("n"),
                "old": {"Type": "resolver", "Resolver": {"Target": "o", "Failover": {"Targets": ["far"]}}},
            },
            "Targets": {"a": target("admin", "dc1"), "n": target("new", "dc1"), "o": target("old", "dc1"), "far": target("old", "dc2")},
        });
        let names =
            |drawn| way(&chain, drawn).iter().map(|to| format!("{}.{}", to.service, to.datacenter)).collect::<Vec<_>>();
        assert_eq!([names(0.05), names(0.5)], [vec!["new.dc1"], vec!["old.dc1", "old.dc2"]]);
        assert_eq!(names(1.0), names(0.5));
        assert_eq!(destinations(&chain).len(), 4);
        assert_eq!(
            way(&json!({"StartNode": "r", "Nodes": {"r": {"Type": "router", "Routes": [{"NextNode": "r"}]}}}), 0.5),
            []
        );
        assert_eq!(way(&Value::Null, 0.5), []);
    }
}
