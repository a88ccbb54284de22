//! Tests that request bodies get the same responses as in Consul 1.8.7.

use agent_core::state::tables::{ServiceAddress, Status, Weights};
use agent_node_rules::health::spec::{CheckKind, TlsOptions};
use serde_json::{Value, json};

use super::{Defaults, Proxy, Source, decode_check, decode_service, decode_services, warnings_of};

fn error_text_for_service(body: Value) -> String {
    decode_service(&body, &Defaults::http()).map_or_else(|e| e.http_text(), |_| "accepted".to_owned())
}

fn error_text_for_check(body: Value) -> String {
    decode_check(&body, &Defaults::http()).map_or_else(|e| e.http_text(), |_| "accepted".to_owned())
}

#[test]
fn invalid_services_are_rejected_with_consuls_messages() {
    let cases = [
        (json!({}), "Missing service name"),
        (json!({"ID": "x"}), "Missing service name"),
        (json!({"Name": "a", "Foo": 1}), "Request decode failed: json: unknown field \"Foo\""),
        (
            json!({"Name": "a", "Port": "80"}),
            "Request decode failed: json: cannot unmarshal string into Go struct field .Port of type int",
        ),
        (
            json!({"Name": "a", "Port": 1.5}),
            "Request decode failed: json: cannot unmarshal number 1.5 into Go struct field .Port of type int",
        ),
        (
            json!({"Name": "a", "Tags": "x"}),
            "Request decode failed: json: cannot unmarshal string into Go struct field .Tags of type []string",
        ),
        (
            json!({"Name": "a", "Meta": {"a": 1}}),
            "Request decode failed: json: cannot unmarshal number into Go struct field .Meta of type string",
        ),
        (json!({"Name": "a", "Weights": {"Warning": 5}}), "Invalid Weights: Passing must be greater than 0"),
        (
            json!({"Name": "a", "Weights": {"Passing": 70000}}),
            "Invalid Weights: DNS Weight must be between 0 and 65535",
        ),
        (json!({"Name": "a", "Address": "0.0.0.0"}), "Invalid service address"),
        (
            json!({"Name": "a", "Kind": "connect-proxy"}),
            "2 errors occurred:\n\t* Proxy.DestinationServiceName must be non-empty for Connect proxy services\n\t* Port must be set for a Connect proxy\n\n",
        ),
        (
            json!({"Name": "a", "Kind": "mesh-gateway"}),
            "1 error occurred:\n\t* Port must be non-zero for a mesh-gateway\n\n",
        ),
        (json!({"Name": "a", "Proxy": {"Foo": "x"}}), "Request decode failed: json: unknown field \"Foo\""),
    ];
    for (body, expected) in cases {
        assert_eq!(error_text_for_service(body.clone()), expected, "{body}");
    }
}

#[test]
fn invalid_service_meta_is_rejected_with_consuls_messages() {
    let long = "k".repeat(129);
    let too_many: serde_json::Map<String, Value> = (0..65).map(|i| (format!("k{i}"), json!("x"))).collect();
    let key_error =
        |key: &str, reason: &str| format!("Invalid Service Meta: Couldn't load metadata pair ('{key}', 'x'): {reason}");
    let cases = [
        (json!({"Name": "a", "Meta": {"a b": "x"}}), key_error("a b", "Key contains invalid characters")),
        (json!({"Name": "a", "Meta": {"a.b": "x"}}), key_error("a.b", "Key contains invalid characters")),
        (json!({"Name": "a", "Meta": {"": "x"}}), key_error("", "Key cannot be blank")),
        (json!({"Name": "a", "Meta": {&long: "x"}}), key_error(&long, "Key is too long (limit: 128 characters)")),
        (
            json!({"Name": "a", "Meta": {"consul-x": "x"}}),
            key_error("consul-x", "Key prefix 'consul-' is reserved for internal use"),
        ),
        (
            json!({"Name": "a", "Meta": too_many}),
            "Invalid Service Meta: Node metadata cannot contain more than 64 key/value pairs".to_owned(),
        ),
    ];
    for (body, expected) in cases {
        assert_eq!(error_text_for_service(body.clone()), expected, "{body}");
    }
}

#[test]
fn invalid_service_checks_are_rejected_with_consuls_messages() {
    let cases = [
        (json!({"Name": "a", "Checks": [{}]}), "Invalid check: TTL must be > 0 for TTL checks"),
        (
            json!({"Name": "a", "Check": {"TTL": "10s", "Interval": "10s"}}),
            "Invalid check: Interval and TTL cannot both be specified",
        ),
        (
            json!({"Name": "a", "Check": {"HTTP": "http://x"}}),
            "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks",
        ),
        (
            json!({"Name": "a", "Check": {"AliasService": "z", "HTTP": "x", "Interval": "10s"}}),
            "Invalid check: Interval cannot be set for Alias checks",
        ),
        (
            json!({"Name": "a", "Check": {"AliasService": "z", "TTL": "10s"}}),
            "Invalid check: TTL must be not be set for Alias checks",
        ),
        (
            json!({"Name": "a", "Check": {"TTL": "10s", "OutputMaxSize": -1}}),
            "Invalid check: MaxOutputMaxSize must be positive",
        ),
        (
            json!({"Name": "a", "Check": {"TTL": "10s", "Status": "Passing"}}),
            "Status for checks must 'passing', 'warning', 'critical'",
        ),
        (json!({"Name": "a", "Check": {"TTL": "x"}}), "Request decode failed: time: invalid duration \"x\""),
        (
            json!({"Name": "a", "Check": {"Interval": "1"}}),
            "Request decode failed: time: missing unit in duration \"1\"",
        ),
        (json!({"Name": "a", "Check": {"TTL": "10s", "Foo": 1}}), "Request decode failed: json: unknown field \"Foo\""),
    ];
    for (body, expected) in cases {
        assert_eq!(error_text_for_service(body.clone()), expected, "{body}");
    }
}

/// Empty unknown fields must be accepted, because newer clients send every field they know.
#[test]
fn a_service_definition_may_contain_empty_unknown_fields() {
    let body = json!({"Name": "a", "A": null, "B": "", "C": 0, "D": false, "E": [], "F": {"G": {"H": 0.0}},
        "Namespace": "default", "Locality": {"Region": "eu", "Zone": "eu-1"}});
    assert_eq!(error_text_for_service(body), "accepted");
    for said in [json!("x"), json!(1), json!(true), json!([0]), json!({"G": {"H": 1}})] {
        let body = json!({"Name": "a", "F": said});
        assert_eq!(error_text_for_service(body), "Request decode failed: json: unknown field \"F\"");
    }
    let namespace = json!({"Name": "a", "Namespace": "team"});
    assert_eq!(error_text_for_service(namespace), "Request decode failed: json: unknown field \"Namespace\"");
}

#[test]
fn invalid_checks_are_rejected_with_consuls_messages() {
    let cases = [
        (json!({"ID": "x", "TTL": "10s"}), "Missing check name"),
        (json!({"Name": "x"}), "Invalid check: TTL must be > 0 for TTL checks"),
        (json!({"Name": "x", "TTL": "10s", "Foo": 1}), "Request decode failed: json: unknown field \"Foo\""),
        (json!({"Name": "x", "HTTP": "x", "Status": "bad"}), "Bad check status"),
        (json!({"Name": "x", "CheckID": "y", "TTL": "10s"}), "Request decode failed: json: unknown field \"CheckID\""),
        (json!({"Name": "x", "Script": "y", "TTL": "10s"}), "Request decode failed: json: unknown field \"Script\""),
        (json!({"Name": "x", "TTL": true}), "Invalid check: TTL must be > 0 for TTL checks"),
        (
            json!({"Name": "x", "Interval": "10s", "TLSSkipVerify": "x"}),
            "Request decode failed: json: cannot unmarshal string into Go struct field .TLSSkipVerify of type bool",
        ),
        (
            json!({"Name": "x", "HTTP": "x", "Interval": "10s", "Header": {"a": "b"}}),
            "Request decode failed: json: cannot unmarshal string into Go struct field .Header of type []string",
        ),
    ];
    for (body, expected) in cases {
        assert_eq!(error_text_for_check(body.clone()), expected, "{body}");
    }
}

#[test]
fn the_error_for_an_unsupported_check_suggests_an_alternative() {
    let service = error_text_for_check(json!({"Name": "x", "OSService": "c", "Interval": "10s"}));
    assert_eq!(service, "Invalid check: OSService checks are not supported; use a script check (Args) instead");
}

#[test]
fn an_unsupported_check_in_a_file_is_critical_with_the_reason_in_its_notes() {
    let service = json!({"name": "web", "check": {"os_service": "c", "interval": "10s",
        "status": "passing", "deregister_critical_service_after": "1m"}});
    let spec = decode_service(&service, &Defaults::file()).expect("valid");
    let check = &spec.checks[0];
    assert_eq!((&check.kind, check.initial_status), (&CheckKind::Fixed, Some(Status::Critical)));
    assert_eq!(check.notes, "OSService checks are not supported; use a script check (Args) instead");
    assert_eq!((check.id.as_str(), check.deregister_critical_service_after_ms), ("service:web", 0));
    let said = warnings_of(&[service], &[], Source::File);
    assert!(said.len() == 1 && said[0].contains("lictor does not support os_service"), "{said:?}");
}

#[test]
fn a_sidecar_inherits_omitted_fields_from_its_service() {
    let body = json!({"Name": "web", "ID": "w1", "Port": 80, "Address": "10.0.0.1", "Tags": ["t"], "Token": "secret",
        "Connect": {"SidecarService": {"Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}]}}}});
    let found = decode_services(&body, &Defaults::http()).expect("valid");
    let [_, sidecar] = &found[..] else { panic!("there are two: {found:?}") };
    let service = &sidecar.service;
    let names = [&service.id, &service.name, &service.kind, &service.address, &service.tags[0], &sidecar.token];
    assert_eq!(names, ["w1-sidecar-proxy", "web-sidecar-proxy", "connect-proxy", "10.0.0.1", "t", "secret"]);
    assert_eq!((service.port, service.tagged_addresses["lan_ipv4"].port), (0, 0), "others know which port is free");
    let proxy = Proxy::from_json(&service.proxy_json);
    let leads = (&*proxy.destination_service_name, &*proxy.local_service_address, proxy.local_service_port);
    assert_eq!((leads, &*proxy.upstreams[0].destination_name), (("web", "127.0.0.1", 80), "db"));
    let checks: Vec<_> = sidecar.checks.iter().map(|check| (&*check.id, check.kind.as_str())).collect();
    assert_eq!(checks, [("service:w1-sidecar-proxy:1", "tcp"), ("service:w1-sidecar-proxy:2", "alias")]);
}

#[test]
fn an_invalid_sidecar_in_a_file_is_dropped_with_a_warning() {
    let wrong = json!({"name": "web", "port": 80, "connect": [{"sidecar_service": [{"id": "x"}]}]});
    let odd = json!({"name": "api", "connect": [{"sidecar_service": [{"proxy": [{"x": 1}]}]}]});
    let plain = json!({"name": "db", "connect": [{"sidecar_service": [{}]}]});
    let count = |written| decode_services(written, &Defaults::file()).expect("valid").len();
    assert_eq!([&wrong, &odd, &plain].map(count), [1, 1, 2]);
    let said = warnings_of(&[wrong.clone(), odd, plain], &[], Source::File);
    assert!(
        said.len() == 1 && said[0].contains("\"web\": ") && said[0].contains("\"api\": invalid config key x"),
        "{said:?}"
    );
    let refused = decode_services(&wrong, &Defaults::http()).map_err(|error| error.http_text());
    assert!(refused.is_err());
}

#[test]
fn a_missing_duration_unit_is_inferred_with_a_warning() {
    let check = json!({"name": "a", "http": "http://a", "interval": 10, "timeout": 2500,
        "deregister_critical_service_after": 90_000_000_000_i64});
    let spec = decode_check(&check, &Defaults::file()).expect("valid");
    assert_eq!((spec.interval_ms, spec.timeout_ms), (10_000, 2_500));
    assert_eq!(spec.deregister_critical_service_after_ms, 90_000);
    assert_eq!(
        warnings_of(&[], std::slice::from_ref(&check), Source::File),
        [
            r#""a": interval = 10 has no time unit and is read as 10s. Write "10s" instead."#,
            r#""a": timeout = 2500 has no time unit and is read as 2.5s. Write "2.5s" instead."#,
        ]
    );
    let service =
        json!({"ID": "web-1", "Name": "web", "Check": {"TTL": 0.5}, "Checks": [{"TTL": "10s", "Timeout": 0}]});
    let spec = decode_service(&service, &Defaults::http()).expect("valid");
    assert_eq!(spec.checks[0].kind, CheckKind::Ttl { ttl_ms: 500 });
    let said = warnings_of(&[service], &[], Source::Http);
    assert_eq!(said, [r#""web-1": TTL = 0.5 has no time unit and is read as 500ms. Write "500ms" instead."#]);
}

#[test]
fn omitted_service_fields_get_default_values() {
    let spec = decode_service(&json!({"name": "web", "enable_tag_override": true}), &Defaults::http()).expect("valid");
    assert_eq!((spec.service.id.as_str(), spec.service.name.as_str()), ("web", "web"));
    assert_eq!(spec.service.weights, Weights { passing: 1, warning: 1 });
    assert!(spec.service.enable_tag_override);
    assert_eq!(spec.checks, []);
}

#[test]
fn missing_tagged_addresses_default_to_the_ip_address_of_the_service() {
    let body = json!({"Name": "web", "Address": "1.1.1.1", "Port": 5,
        "TaggedAddresses": {"lan_ipv4": {"Address": "2.2.2.2", "Port": 6}}});
    let tagged = decode_service(&body, &Defaults::http()).expect("valid").service.tagged_addresses;
    let address = |address: &str, port| ServiceAddress { address: address.to_owned(), port };
    let expected =
        [("lan_ipv4".to_owned(), address("2.2.2.2", 6)), ("wan_ipv4".to_owned(), address("1.1.1.1", 5))].into();
    assert_eq!(tagged, expected);
}

#[test]
fn an_api_request_numbers_the_check_field_before_the_checks_list() {
    let body = json!({"Name": "m1", "Check": {"TTL": "20s"},
        "Checks": [{"TTL": "10s"}, {"TTL": "10s", "CheckID": "own"}, {"TTL": "10s", "Name": "named"}]});
    let spec = decode_service(&body, &Defaults::http()).expect("valid");
    let seen: Vec<_> = spec.checks.iter().map(|c| (c.id.as_str(), c.name.as_str(), c.service_id.as_str())).collect();
    let plain = "Service 'm1' check";
    let expected = [
        ("service:m1:1", plain, "m1"),
        ("service:m1:2", plain, "m1"),
        ("own", plain, "m1"),
        ("service:m1:4", "named", "m1"),
    ];
    assert_eq!(seen, expected);
}

#[test]
fn a_config_file_numbers_the_check_field_after_the_checks_list() {
    let body = json!({"name": "m1", "check": [{"ttl": "20s", "name": "single"}], "checks": [{"ttl": "10s"}]});
    let spec = decode_service(&body, &Defaults::file()).expect("valid");
    let seen: Vec<_> = spec.checks.iter().map(|c| (c.id.as_str(), c.name.as_str())).collect();
    assert_eq!(seen, [("service:m1:1", "Service 'm1' check"), ("service:m1:2", "single")]);
}

#[test]
fn a_check_id_has_no_numeric_suffix_if_the_service_has_only_one_check() {
    let body = json!({"Name": "m", "ID": "i", "Checks": [{"ttl": 10_000_000_000_i64, "Status": "passing"}]});
    let spec = decode_service(&body, &Defaults::http()).expect("valid");
    assert_eq!(spec.checks[0].id, "service:i");
    assert_eq!(spec.checks[0].kind, CheckKind::Ttl { ttl_ms: 10_000 });
    assert_eq!(spec.checks[0].initial_status, Some(Status::Passing));
}

#[test]
fn short_intervals_are_raised_to_the_minimum() {
    let body = json!({"Name": "x", "HTTP": "http://a", "Interval": "1ms", "TLSSkipVerify": true,
        "FailuresBeforeCritical": 3, "DeregisterCriticalServiceAfter": "10s", "Timeout": "1m30.5s"});
    let spec = decode_check(&body, &Defaults::http()).expect("valid");
    assert_eq!((spec.interval_ms, spec.deregister_critical_service_after_ms, spec.timeout_ms), (1_000, 60_000, 90_500));
    assert_eq!((spec.failures_before_warning, spec.failures_before_critical), (3, 3));
    let CheckKind::Http { tls, .. } = spec.kind else { panic!("an HTTP check, not {:?}", spec.kind) };
    assert_eq!(tls, TlsOptions { server_name: String::new(), skip_verify: true });
}

#[test]
fn http_takes_precedence_over_tcp_and_args_in_a_check_definition() {
    let body = json!({"Name": "x", "TCP": "a:1", "HTTP": "http://a", "Args": ["true"], "Interval": "10s"});
    let spec = decode_check(&body, &Defaults::http()).expect("valid");
    assert_eq!(spec.kind.as_str(), "http");
}

#[test]
fn a_block_in_a_file_may_be_written_as_a_list() {
    let body = json!({"name": "web", "check": [{"id": "c", "args": ["true"], "interval": "10s"}],
        "weights": [{"passing": 3}], "meta": [{"a": "b"}]});
    let spec = decode_service(&body, &Defaults::file()).expect("valid");
    assert_eq!(spec.checks[0].id, "c");
    assert_eq!(spec.service.weights, Weights { passing: 3, warning: 0 });
    assert_eq!(spec.service.meta["a"], "b");
}

#[test]
fn integers_in_a_file_may_be_written_as_floats() {
    for (text, port) in [("80.0", 80), ("8e1", 80), ("80.5", 80), ("443", 443)] {
        let body: Value = serde_json::from_str(&format!(r#"{{"name": "web", "port": {text}}}"#)).expect("JSON");
        assert_eq!(decode_service(&body, &Defaults::file()).expect("valid").service.port, port, "{text}");
    }
}

#[test]
fn a_check_in_a_file_needs_an_id_or_a_name() {
    let spec = decode_check(&json!({"id": "c", "ttl": "10s"}), &Defaults::file()).expect("valid");
    assert_eq!((spec.id.as_str(), spec.name.as_str()), ("c", ""));
    let refusal = decode_check(&json!({"ttl": "10s"}), &Defaults::file()).expect_err("refused").to_string();
    assert_eq!(refusal, "Missing check name");
}

#[test]
fn a_config_file_error_contains_the_key_in_its_original_spelling() {
    let cases = [
        (json!({"name": "a", "port": "80"}), "'port' expected type 'int', got unconvertible type 'string'"),
        (json!({"name": "a", "tags": "x"}), "'tags': source data must be an array or slice, got string"),
        (json!({"name": "a", "foo": 1}), "invalid config key foo"),
        (
            json!({"name": "a", "check": {"tcp": "a:1", "interval": "10"}}),
            r#"interval: invalid duration: "10": time: missing unit in duration "10""#,
        ),
    ];
    for (body, expected) in cases {
        let refusal = decode_service(&body, &Defaults::file()).expect_err("refused").to_string();
        assert_eq!(refusal, expected, "{body}");
    }
}

#[test]
fn a_proxy_is_stored_with_canonical_field_names() {
    let body = json!({"Name": "p", "Kind": "connect-proxy", "Port": 9,
        "Proxy": {"destination_service_name": "web", "Upstreams": [{"destination_name": "db", "local_bind_port": 1}]}});
    let spec = decode_service(&body, &Defaults::http()).expect("valid");
    let proxy = super::Proxy::from_json(&spec.service.proxy_json);
    assert_eq!(proxy.destination_service_name, "web");
    assert_eq!(proxy.upstreams[0].destination_type, "service");
}

#[test]
fn tls_settings_that_would_have_no_effect_are_rejected() {
    let pins = ["ab".repeat(32)];
    for (mut body, expected) in [
        (json!({"Plugin": "p", "TLSPins": pins, "TLSSkipVerify": true}), "set only one of"),
        (json!({"Plugin": "p", "TLSPins": pins, "TLSCAFile": "/ca"}), "set only one of"),
        (json!({"Plugin": "p", "TLSPins": ["ab:cd"]}), "64 hexadecimal digits"),
        (json!({"Plugin": "p", "TLSCAPem": "/etc/ca.pem"}), "tls_ca_pem must contain"),
        (json!({"Plugin": "p", "TLSKeyFile": "/key"}), "set both or neither"),
        (json!({"HTTP": "https://h/", "TLSPins": pins}), "only valid for plugin checks"),
        (json!({"HTTP": "https://h/", "Plugin": "p", "TLSPins": pins}), "only valid for plugin checks"),
    ] {
        (body["Name"], body["Interval"]) = ("c".into(), "1s".into());
        let error = decode_check(&body, &Defaults::http()).unwrap_err().to_string();
        assert!(error.contains(expected), "{body}: {error}");
    }
}

#[test]
fn a_secret_reference_in_a_token_causes_a_warning() {
    let said = warnings_of(&[json!({"name": "web", "token": "${secret:web}"})], &[], Source::File);
    assert!(said.len() == 1 && said[0].contains("is not replaced in token"), "{said:?}");
}

#[test]
fn an_address_with_a_port_causes_a_warning() {
    for (address, count) in [("10.0.0.1:80", 1), ("db.test:80", 1), ("[fd00::1]:80", 1), ("fd00::1:80", 0), ("db", 0)] {
        let service = json!({"name": "web", "address": address});
        assert_eq!(warnings_of(&[service], &[], Source::File).len(), count, "{address}");
    }
}
