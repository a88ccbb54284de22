//! Tests of routing decisions, from config entries to the selected instance.

use std::borrow::Cow;

use agent_core::Instant;
use serde_json::json;

use super::*;
use crate::chain::{ChainRequest, compile};
use crate::typed_views::Field;
use crate::{Entry, Kind};

struct Request(&'static str, &'static str, &'static [(&'static str, &'static str)]);

impl RequestHead for Request {
    fn method(&self) -> &str {
        self.0
    }

    fn path(&self) -> &str {
        self.1.split_once('?').map_or(self.1, |(path, _)| path)
    }

    fn query(&self) -> &str {
        self.1.split_once('?').map_or("", |(_, query)| query)
    }

    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        self.2.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).into())
    }
}

fn compile_route_table(entries: &[Value]) -> RouteTable {
    let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}});
    let entries: Vec<Entry> =
        entries.iter().chain([&defaults]).map(|one| Entry::decode(one).expect("an entry")).collect();
    let find = |kind: Kind, name: &str| entries.iter().find(|one| one.kind == kind && one.name == name).cloned();
    let request = ChainRequest { service: "web", datacenter: "dc1", here: "dc1", ..ChainRequest::default() };
    let chain = compile(&find, &request).expect("a consistent chain");
    // Convert the chain to JSON and back, because proxies on client agents receive the chain as JSON.
    RouteTable::compile(&serde_json::from_value(json!(chain)).expect("a chain"))
}

fn destination_names(table: &RouteTable, resolution: &ResolvedDestinations) -> Vec<String> {
    let destinations = resolution.destinations.iter().map(|index| &table.destinations[*index]);
    destinations.map(|to| format!("{}.{}", to.service, to.datacenter)).collect()
}

#[test]
fn a_request_matches_only_if_it_meets_every_route_condition() {
    let request = Request("GET", "/Api/v1?debug&user=ann", &[("x-team", "Blue-7"), ("host", "web")]);
    for (http, expected) in [
        (json!(null), true),
        (json!({"path_prefix": "/Api"}), true),
        (json!({"PathPrefix": "/api"}), false),
        (json!({"PathPrefix": "/api", "CaseInsensitive": true}), true),
        (json!({"PathExact": "/Api/v1", "Methods": ["POST", "GET"]}), true),
        (json!({"PathExact": "/Api/v1", "Methods": ["POST"]}), false),
        (json!({"PathRegex": "/Api"}), false),
        (json!({"PathRegex": "/x|/Api/v[0-9]"}), true),
        (json!({"Header": {"Name": "X-Team", "Suffix": "-7"}}), true),
        (json!({"Header": {"Name": "x-team", "Contains": "LUE", "IgnoreCase": true}}), true),
        (json!({"Header": {"Name": "x-team", "Prefix": "Blue", "Invert": true}}), false),
        (json!({"Header": {"Name": "x-other", "Present": true, "Invert": true}}), true),
        (json!({"Header": {"Name": "x-other", "Exact": "a", "Invert": true}}), false),
        (json!({"Header": {"Name": ":authority", "Exact": "web"}}), true),
        (json!({"QueryParam": [{"Name": "debug", "Present": true}, {"Name": "user", "Regex": "a.*"}]}), true),
        (json!({"QueryParam": {"Name": "user", "Exact": "bob"}}), false),
    ] {
        assert_eq!(RequestMatch::read(&http).unwrap().matches(&request), expected, "{http}");
    }
    for invalid in [json!({"PathRegex": "a)|(b"}), json!({"Path": "/"}), json!({"Header": {"Name": "a"}})] {
        assert!(RequestMatch::read(&invalid).is_err(), "{invalid}");
    }
}

#[test]
fn a_request_is_routed_according_to_the_config_entries_of_the_discovery_chain() {
    let set = |name: &str| json!({"set": {name: "1"}});
    let table = compile_route_table(&[
        json!({"Kind": "service-router", "Name": "web", "Routes": [{
            "Match": {"HTTP": {"PathPrefix": "/admin/"}},
            "Destination": {"Service": "admin", "PrefixRewrite": "/", "RequestTimeout": "2s"},
        }]}),
        json!({"Kind": "service-splitter", "Name": "web", "Splits": [
            {"Weight": 0, "Service": "off"},
            {"Weight": 10, "Service": "new", "RequestHeaders": set("X-Outer")},
            {"Weight": 90},
        ]}),
        json!({"Kind": "service-splitter", "Name": "new", "Splits": {"Weight": 100, "RequestHeaders": set("X-Inner")}}),
        json!({"Kind": "service-resolver", "Name": "web", "RequestTimeout": "3s", "Failover": {"*": {"Datacenters": "dc2"}}}),
    ]);
    let admin = table.route_request(&Request("GET", "/admin/users", &[]), 0).unwrap();
    assert_eq!(destination_names(&table, admin.resolution), ["admin.dc1"]);
    assert_eq!(
        (admin.rewrite.as_ref().map(|new| new.path.as_str()), admin.policy.request_timeout),
        (Some("/users"), Some(Duration::from_secs(2)))
    );

    let canary = table.route_request(&Request("GET", "/", &[]), 0).unwrap();
    assert_eq!(destination_names(&table, canary.resolution), ["new.dc1"]);
    assert_eq!(canary.request_headers[0].to_api_json()["Set"], json!({"x-inner": "1", "x-outer": "1"}));

    let stable = table.route_connection(u64::MAX).unwrap();
    assert_eq!(destination_names(&table, stable), ["web.dc1", "web.dc2"]);
    assert_eq!(stable.request_timeout, Some(Duration::from_secs(3)));
}

#[test]
fn a_request_fails_if_routing_encounters_an_invalid_route() {
    let routes = [json!({"PathExact": "/ok"}), json!({"PathRegex": "("})].map(|http| json!({"Match": {"HTTP": http}}));
    let table = compile_route_table(&[json!({"Kind": "service-router", "Name": "web", "Routes": routes})]);
    assert!(table.route_request(&Request("GET", "/ok", &[]), 0).is_ok());
    assert!(table.route_request(&Request("GET", "/", &[]), 0).unwrap_err().to_string().contains("Routes[1]"));
    assert!(HeaderChanges::read(&json!({"Set": {"Content-Length": "0"}})).is_err());
    assert!(HeaderChanges::read(&json!({"Add": {"a": "b\r\nc: d"}})).is_err());
}

#[test]
fn a_request_is_retried_only_on_the_configured_conditions() {
    let status = |status, grpc_status| AttemptOutcome::Response { status, grpc_status, rate_limited: false };
    let outcomes = [
        AttemptOutcome::ConnectFailure,
        AttemptOutcome::Reset,
        status(500, None),
        status(503, None),
        status(200, Some(14)),
    ];
    for (fields, expected) in [
        (json!({"NumRetries": 3}), [false; 5]),
        (json!({"RetryOnConnectFailure": true}), [true, false, false, false, false]),
        (json!({"RetryOn": ["gateway-error"]}), [true, true, false, true, false]),
        (json!({"RetryOn": ["unavailable"], "RetryOnStatusCodes": [500]}), [false, false, true, false, true]),
    ] {
        let policy = RetryPolicy::new(&Field::decode(&fields));
        assert_eq!(outcomes.map(|outcome| policy.allows_retry(outcome, 0)), expected, "{fields}");
        assert!(outcomes.iter().all(|outcome| !policy.allows_retry(*outcome, 1)));
    }
}

fn candidates(weights: &[u32]) -> Vec<Candidate> {
    let candidate =
        |(index, weight): (usize, &u32)| Candidate { id: stable_hash(&index.to_string()), weight: *weight, active: 0 };
    weights.iter().enumerate().map(candidate).collect()
}

fn nth_selection_input(turn: u64) -> SelectionInput {
    SelectionInput {
        turn,
        random: stable_hash(&format!("random {turn}")),
        hash: Some(stable_hash(&format!("user {turn}"))),
    }
}

#[test]
fn every_load_balancing_policy_respects_instance_weights() {
    for policy in ["round_robin", "random", "least_request", "maglev"] {
        let balancer = LoadBalancer::read(&json!({"Policy": policy}));
        let candidates = candidates(&[1, 3]);
        let light = (0..4000).filter(|turn| balancer.pick(&candidates, nth_selection_input(*turn)) == Some(0)).count();
        assert!((900..1100).contains(&light), "{policy}: {light}");
        assert_eq!(balancer.pick(&[], nth_selection_input(0)), None);
    }
}

#[test]
fn the_least_request_policy_avoids_busy_instances_and_ring_hash_is_consistent() {
    let mut all = candidates(&[1; 4]);
    all[2].active = 9;
    let [least, hash] = ["least_request", "ring_hash"].map(|policy| LoadBalancer::read(&json!({"Policy": policy})));
    for turn in 0..500 {
        assert_ne!(least.pick(&all, nth_selection_input(turn)), Some(2));
        let before = hash.pick(&all, nth_selection_input(turn));
        assert!(before == Some(3) || hash.pick(&all[..3], nth_selection_input(turn)) == before);
    }
}

#[test]
fn an_affinity_cookie_gives_later_requests_the_same_load_balancing_hash() {
    let policy = json!({"Field": "cookie", "FieldValue": "id", "CookieConfig": {"TTL": "1m", "Path": "/"}});
    let balancer = LoadBalancer::read(&json!({"Policy": "maglev", "HashPolicies": [policy]}));
    let first = balancer.affinity(Some(&Request("GET", "/", &[])), None, 255);
    assert_eq!(first.cookies, ["id=00000000000000ff; Max-Age=60; Path=/; HttpOnly"]);
    let second = balancer.affinity(Some(&Request("GET", "/", &[("cookie", "a=b; id=00000000000000ff")])), None, 1);
    assert_eq!((second.hash, second.cookies.len()), (first.hash, 0));
    assert_eq!(balancer.affinity(None, None, 1), Affinity::default());
}

#[test]
fn consecutive_failures_eject_an_instance_and_a_repeated_ejection_lasts_longer() {
    let check = PassiveHealthCheck::read(&json!({"max_failures": 2, "base_ejection_time": "10s"}));
    let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
    let mut health = InstanceHealth::default();
    let due = [true, false, true, true].map(|failed| health.record_attempt(&check, failed, at(0), 99));
    assert_eq!(due, [false, false, false, true]);
    assert_eq!([0, 11, 100].map(|now| health.eject(&check, at(now)).as_secs()), [10, 20, 10]);
    assert_eq!([109, 110].map(|now| health.is_ejected(at(now))), [true, false]);
    assert_eq!([(0, 2), (1, 2), (1, 20)].map(|(ejected, total)| check.may_eject(ejected, total)), [true, false, true]);
    let off = PassiveHealthCheck::read(&json!({"MaxFailures": 1, "EnforcingConsecutive5xx": 0}));
    assert!(!InstanceHealth::default().record_attempt(&off, true, at(0), 0));
}
