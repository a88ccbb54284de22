//! Tests for the validation, routing and links of gateways.

use agent_core::state::test_harness::StateHarness;
use agent_core::state::{Command, State};
use serde_json::json;

use super::*;
use crate::access::tests::Request;
use crate::gateway::GatewaySnapshots;
use crate::report;

const CERTIFICATE_CHAIN_PEM: &str = "-----BEGIN CERTIFICATE-----";
const PRIVATE_KEY_PEM: &str = "-----BEGIN PRIVATE KEY-----";

fn validated_entry(written: &Value) -> Result<Entry, String> {
    let mut entry = Entry::decode(written).map_err(|error| error.to_string())?;
    crate::check_entry(&mut entry).map(|()| entry).map_err(|error| error.to_string())
}

fn state_with_gateway_entries(entries: &[Value]) -> State {
    let mut trial = StateHarness::new();
    for entry in entries {
        trial.apply(Command::Documents(vec![validated_entry(entry).expect("a valid entry").put_op(None)]));
    }
    trial.state
}

/// Returns the listeners of the gateway `gw`, after serializing and parsing its snapshot as if it were sent to an
/// agent.
fn listeners(kind: Kind, entries: &[Value]) -> Vec<Result<Listener, ListenerError>> {
    let sent = serde_json::to_vec(&state_with_gateway_entries(entries).gateway_snapshot(kind, "gw").value)
        .expect("plain data");
    serde_json::from_slice::<Snapshot>(&sent).expect("the same data").listeners()
}

/// Routes a request, and returns the selected service and any rewritten path; empty if no rule matches.
fn route(listener: &Result<Listener, ListenerError>, host: &str, line: &str, random: u64) -> String {
    let Ok(Listener { routes: Routes::Http(hosts), .. }) = listener else { panic!("not an open HTTP listener") };
    let routed = hosts.route(&Request(line, &[("host", host), ("x-version", "2")]), random);
    let Some((backend, rewrite)) = routed else { return String::new() };
    format!("{}{}", backend.service, rewrite.map(|new| new.path).unwrap_or_default())
}

fn gateway(kind: Kind, listeners: Value) -> Value {
    json!({"Kind": kind, "Name": "gw", "Listeners": listeners})
}

fn http_route(name: &str, hosts: &[&str], rules: Value) -> Value {
    json!({"Kind": Kind::HttpRoute, "Name": name, "Parents": {"Name": "gw"}, "Hostnames": hosts, "Rules": rules})
}

fn rule(kind: &str, path: &str, service: &str) -> Value {
    json!({"Matches": {"Path": {"Match": kind, "Value": path}}, "Services": {"Name": service}})
}

#[test]
fn an_ingress_gateway_selects_the_most_specific_host() {
    let services = json!([
        {"Name": "any", "Hosts": ["*"]}, {"Name": "shop", "Hosts": ["*.shop.test"]},
        {"Name": "cart", "Hosts": ["Cart.shop.test:8080"]}, {"Name": "web"},
    ]);
    let open = listeners(
        Kind::IngressGateway,
        &[gateway(Kind::IngressGateway, json!({"Port": 8080, "Protocol": "http", "Services": services}))],
    );
    for (host, expected) in [
        ("cart.SHOP.test.:80", "cart"),
        ("a.b.shop.test", "shop"),
        ("shop.test", "any"),
        ("web.ingress.dc1.consul:8080", "web"),
        ("shop.ingress.consul", "any"),
        ("[::1]:8080", "any"),
    ] {
        assert_eq!(route(&open[0], host, "GET /", 0), expected, "{host}");
    }
}

#[test]
fn an_invalid_or_unsupported_ingress_listener_stays_closed_and_is_reported() {
    for (tls, service, expected) in [
        (json!({"SDS": {"ClusterName": "a"}}), json!({"Name": "web"}), "TLS.SDS is not supported"),
        (json!({"Enabld": true}), json!({"Name": "web"}), "invalid config key"),
        (json!({"Enabled": true, "TLSMaxVersion": "TLSv1_0"}), json!({"Name": "web"}), "TLS.TLSMaxVersion"),
        (Value::Null, json!({"Name": "web", "Namespace": "team"}), "Namespace is not supported"),
    ] {
        let entry = gateway(Kind::IngressGateway, json!({"Port": 80, "TLS": tls, "Services": service}));
        let warnings = report::warnings(&validated_entry(&entry).unwrap(), &|_, _| None);
        assert!(warnings.iter().any(|warning| warning.contains(expected)), "{warnings:?}");
        assert!(listeners(Kind::IngressGateway, &[entry])[0].is_err(), "{expected}");
    }
}

#[test]
fn a_listener_cannot_disable_tls_if_the_gateway_enables_tls() {
    let services = json!([{"Name": "web", "Hosts": ["Web.test:443", "*"]}]);
    let mut entry = gateway(
        Kind::IngressGateway,
        json!({"Port": 443, "Protocol": "http", "TLS": {"Enabled": false}, "Services": services}),
    );
    assert_eq!(certificate_names(&validated_entry(&entry).unwrap(), "dc1"), Vec::<String>::new());
    entry["TLS"] = json!([{"enabled": true}]);
    assert_eq!(
        certificate_names(&validated_entry(&entry).unwrap(), "dc1"),
        ["*.ingress.consul", "*.ingress.dc1.consul", "web.test"]
    );
    assert!(listeners(Kind::IngressGateway, &[entry])[0].as_ref().unwrap().tls.is_some());
}

#[test]
fn an_api_gateway_uses_the_most_specific_route_rule_for_the_requested_host() {
    let mut by_header = rule("exact", "/v1", "second");
    by_header["Matches"]["Headers"] = json!({"Match": "exact", "Name": "X-Version", "Value": "2"});
    let mut rewriting = rule("prefix", "/old", "new");
    rewriting["Filters"] = json!({"URLRewrite": {"Path": "/v2/"}});
    let weighted = json!({"Services": [{"Name": "blue", "Weight": 3}, {"Name": "green"}]});
    let rules = json!([weighted, rule("prefix", "/v", "prefix"), rule("exact", "/v1", "first"), by_header, rewriting]);
    let open = listeners(
        Kind::ApiGateway,
        &[
            gateway(Kind::ApiGateway, json!({"Name": "http", "Port": 80, "Protocol": "http", "Hostname": "*.test"})),
            http_route("all", &[], rules),
            http_route("admin", &["admin.test", "admin.other"], rule("regex", "/[a-z]+", "admin")),
        ],
    );
    for (host, line, random, expected) in [
        ("a.test", "GET /v1", 0, "second"),
        ("a.test", "GET /v2", 0, "prefix"),
        ("a.test", "GET /", 2, "blue"),
        ("a.test", "GET /", 3, "green"),
        ("a.test", "GET /old/x", 0, "new/v2/x"),
        ("a.test", "GET /old", 0, "new/v2/"),
        ("a.test", "GET /older", 0, "new/v2/er"),
        ("admin.test", "GET /users", 0, "admin"),
        ("admin.test", "GET /v1", 0, ""),
        ("admin.other", "GET /users", 0, ""),
    ] {
        assert_eq!(route(&open[0], host, line, random), expected, "{host} {line}");
    }
}

#[test]
fn a_service_with_weight_0_gets_no_traffic_unless_all_have_it() {
    for (green, expected) in [(2, ["green", "green"]), (0, ["blue", "green"])] {
        let rule = json!({"Services": [{"Name": "blue", "Weight": 0}, {"Name": "green", "Weight": green}]});
        let listener = json!({"Name": "http", "Port": 80, "Protocol": "http"});
        let open = listeners(Kind::ApiGateway, &[gateway(Kind::ApiGateway, listener), http_route("all", &[], rule)]);
        assert_eq!([0, 1].map(|random| route(&open[0], "a.test", "GET /", random)), expected);
    }
}

#[test]
fn an_invalid_or_unenforceable_entry_is_rejected_with_an_error_that_names_the_field() {
    let jwt = json!({"JWT": {"Providers": [{"Name": "idp"}]}});
    let listener =
        |field: &str, value: Value| gateway(Kind::ApiGateway, json!({"Name": "a", "Port": 80, field: value}));
    let inline = |chain: &str, key: &str| {
        let kind = Kind::InlineCertificate;
        json!({"Kind": kind, "Name": "c", "Certificate": chain, "PrivateKey": key})
    };
    for (entry, expected) in [
        (gateway(Kind::ApiGateway, json!([])), "Listeners must"),
        (gateway(Kind::ApiGateway, json!([null])), "Listeners[0].Name"),
        (gateway(Kind::ApiGateway, json!([{"Name": "a", "Port": 80}, {"Name": "b", "Port": 80}])), "Listeners[1].Port"),
        (listener("Protocol", json!("udp")), "Listeners[0].Protocol"),
        (listener("Override", jwt.clone()), "Listeners[0].Override.JWT"),
        (listener("Default", json!({"JWT": {}})), "Listeners[0].Default.JWT"),
        (http_route("r", &[], json!({"Filters": {"JWT": {"Providers": []}}})), "Rules[0]: Filters.JWT"),
        (listener("TLS", json!({"MinVersion": "TLSv1_3"})), "Listeners[0].TLS.Certificates"),
        (http_route("r", &["a.*"], Value::Null), "Hostnames"),
        (http_route("r", &[], json!({"Filters": jwt})), "Rules[0]: Filters.JWT"),
        (http_route("r", &[], rule("regex", "(", "web")), "Rules[0].Matches[0]: Path.Value"),
        (http_route("r", &[], rule("", "/", "web")), "Rules[0].Matches[0]: Path.Match"),
        (
            http_route("r", &[], json!({"Services": {"Name": "web", "Partition": "p"}})),
            "Rules[0].Services[0]: Partition",
        ),
        (json!({"Kind": Kind::TcpRoute, "Name": "r", "Services": [{"Name": "a"}, {"Name": "b"}]}), "Services must"),
        (inline(CERTIFICATE_CHAIN_PEM, "hidden"), "PrivateKey must"),
        (inline(&format!("{CERTIFICATE_CHAIN_PEM}{PRIVATE_KEY_PEM}"), PRIVATE_KEY_PEM), "Certificate must"),
    ] {
        let error = validated_entry(&entry).expect_err(expected);
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_private_key_is_sent_only_to_the_gateway_that_references_its_certificate() {
    let certificate = json!({"Kind": Kind::InlineCertificate, "Name": "c", "Certificate": CERTIFICATE_CHAIN_PEM, "PrivateKey": PRIVATE_KEY_PEM});
    let secured = gateway(
        Kind::ApiGateway,
        json!({"Name": "a", "Port": 443, "Protocol": "http", "TLS": {"Certificates": {"Name": "c"}}}),
    );
    assert!(listeners(Kind::ApiGateway, std::slice::from_ref(&secured))[0].is_err(), "the certificate is missing");
    let state = state_with_gateway_entries(&[certificate.clone(), secured]);
    let has_key =
        |name| json!(state.gateway_snapshot(Kind::ApiGateway, name).value).to_string().contains(PRIVATE_KEY_PEM);
    assert_eq!([has_key("gw"), has_key("other")], [true, false]);
    assert!(!validated_entry(&certificate).unwrap().to_redacted_api_json().to_string().contains(PRIVATE_KEY_PEM));
}
