//! Fuzzes filter expressions against several kinds of records. Each input must be evaluated or rejected with a message,
//! and must never cause a panic or take long.
#![no_main]

use agent_core::filter::{Filter, Filterable, HealthRow, InstanceRow, JsonRow, NodeRow, RecordKind};
use agent_core::state::tables::{Node, Service};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let node = Node::default();
    let service = Service { proxy_json: r#"{"Upstreams":[{"DestinationName":"u"}]}"#.to_owned(), ..Service::default() };
    let datacenter = "dc1";
    let json = r#"{"Name":"n","Port":1,"Tags":{"a":"b"},"Routes":[{"On":true,"Codes":[1.5],"Methods":["GET"]}]}"#;
    let json = json.parse().expect("valid JSON");
    let rows: [(RecordKind, &dyn Filterable); 6] = [
        (RecordKind::Members, &JsonRow(&json)),
        (RecordKind::ConfigEntries, &JsonRow(&json)),
        (RecordKind::Nodes, &NodeRow { node: &node, datacenter }),
        (RecordKind::Instances, &InstanceRow { node: &node, service: &service, datacenter }),
        (RecordKind::Services, &service),
        (RecordKind::Health, &HealthRow { node: &node, service: &service, checks: &[], datacenter }),
    ];
    for (family, row) in rows {
        match Filter::compile(family, text) {
            Ok(filter) => drop(filter.matches(row)),
            Err(refused) => assert!(!refused.to_string().is_empty()),
        }
    }
});
