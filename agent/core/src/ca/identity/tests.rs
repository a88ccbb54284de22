//! Example and property tests for certificate names, and tests for every cell of the permission table.

use proptest::prelude::*;

use super::*;

fn client_principal(datacenter: &str, node: Option<&str>) -> Principal {
    Principal::Client { datacenter: datacenter.to_owned(), node: node.map(str::to_owned) }
}

fn server_principal(datacenter: &str, node: Option<&str>) -> Principal {
    Principal::Server { datacenter: datacenter.to_owned(), node: node.map(str::to_owned) }
}

fn principal_of(names: &[SubjectAltName<'_>]) -> Principal {
    Principal::of(names.iter().copied(), "consul", "dc1")
}

#[test]
fn agent_identities_are_parsed_from_consul_and_lictor_certificate_names() {
    let cases = [
        (SubjectAltName::Dns("server.dc1.consul"), server_principal("dc1", None)),
        (SubjectAltName::Dns("*.dc1.consul"), server_principal("dc1", None)),
        (SubjectAltName::Dns("*.client.dc1.consul"), client_principal("dc1", None)),
        (SubjectAltName::Dns("client.dc1.consul"), client_principal("dc1", None)),
        (SubjectAltName::Dns("n1.server.dc1.consul"), server_principal("dc1", Some("n1"))),
        (SubjectAltName::Dns("N1.example.Client.DC2.Consul."), client_principal("dc2", Some("N1.example"))),
        (SubjectAltName::Uri("spiffe://consul/agent/client/dc/dc1/id/n1"), client_principal("dc1", Some("n1"))),
        (
            SubjectAltName::Uri("spiffe://1234.consul/agent/server/dc/dc1/id/a%20b"),
            server_principal("dc1", Some("a b")),
        ),
    ];
    for (name, expected) in cases {
        assert_eq!(principal_of(&[name]), expected, "{name:?}");
    }
}

#[test]
fn a_certificate_is_anonymous_if_its_names_identify_no_agent() {
    let names = [
        SubjectAltName::Dns("localhost"),
        SubjectAltName::Dns("consul"),
        SubjectAltName::Dns("dc1.consul"),
        SubjectAltName::Dns("server..consul"),
        SubjectAltName::Dns(".server.dc1.consul"),
        SubjectAltName::Dns("server.dc1.notconsul"),
        SubjectAltName::Dns("web.service.consul"),
        SubjectAltName::Dns("*.consul"),
        SubjectAltName::Dns("*.service.consul"),
        SubjectAltName::Dns("*.service.dc1.consul"),
        SubjectAltName::Uri("spiffe://elsewhere/agent/server/dc/dc1/id/n1"),
        SubjectAltName::Uri("spiffe://consul/agent/server/dc/dc1/id/"),
        SubjectAltName::Uri("spiffe://consul/agent/server/dc/dc1/id/%zz"),
        SubjectAltName::Uri("spiffe://consul/ns/default/dc/dc1/svc/web"),
        SubjectAltName::Uri("https://consul/agent/server/dc/dc1/id/n1"),
    ];
    for name in names {
        assert_eq!(principal_of(&[name]), Principal::Anonymous, "{name:?}");
    }
    assert_eq!(principal_of(&[]), Principal::Anonymous);
}

#[test]
fn a_caller_with_a_non_server_certificate_is_never_identified_as_a_server() {
    let cases: [(&[&str], _); 4] = [
        (&["web1.example.test"], client_principal("dc1", None)),
        (&["client.dc2.consul"], client_principal("dc2", None)),
        (&["spiffe://1234.consul/ns/default/dc/dc1/svc/web"], Principal::Anonymous),
        (&["server.dc1.consul", "spiffe://consul/agent/client/dc/dc1/id/n1"], Principal::Anonymous),
    ];
    for (names, expected) in cases {
        assert_eq!(
            Principal::of_caller(names.iter().copied().map(SubjectAltName::from), "consul", "dc1"),
            expected,
            "{names:?}"
        );
    }
}

#[test]
fn certificate_names_are_recognized_only_in_the_configured_dns_domain() {
    let names = [SubjectAltName::Dns("server.dc1.edge.example.com"), SubjectAltName::Dns("server.dc1.consul")];
    let of = |name, domain| Principal::of([name], domain, "dc1");
    assert_eq!(of(names[0], "edge.example.com."), server_principal("dc1", None));
    assert_eq!(of(names[1], "edge.example.com."), Principal::Anonymous);
}

#[test]
fn the_most_privileged_name_in_a_certificate_determines_its_identity() {
    let [ours, theirs] = [SubjectAltName::Dns("server.dc1.consul"), SubjectAltName::Dns("server.dc2.consul")];
    let [a, b] = [SubjectAltName::Dns("a.client.dc1.consul"), SubjectAltName::Dns("b.client.dc1.consul")];
    let [node, any] = [SubjectAltName::Dns("n1.server.dc1.consul"), SubjectAltName::Dns("client.dc1.consul")];
    let cases = [
        (vec![theirs, ours], server_principal("dc1", None)),
        (vec![theirs, any], client_principal("dc1", None)),
        (vec![any, ours, SubjectAltName::Dns("localhost")], server_principal("dc1", None)),
        (vec![ours, node], server_principal("dc1", Some("n1"))),
        (vec![node, ours], server_principal("dc1", Some("n1"))),
        (vec![any, a, b], client_principal("dc1", Some("a"))),
    ];
    for (names, expected) in cases {
        assert_eq!(principal_of(&names), expected, "{names:?}");
    }
}

#[test]
fn rpc_authorization_depends_on_the_role_datacenter_and_node_of_the_caller() {
    let own = RpcOperation::Records { node: "N1" };
    let other = RpcOperation::Records { node: "n2" };
    let asks = [RpcOperation::Query, own, other, RpcOperation::Raft];
    let table = [
        (Principal::Anonymous, [false, false, false, false]),
        (client_principal("dc1", None), [true, true, true, false]),
        (client_principal("dc1", Some("n1")), [true, true, false, false]),
        (client_principal("dc2", Some("n1")), [false; 4]),
        (server_principal("dc1", None), [true, true, true, true]),
        (server_principal("dc1", Some("n1")), [true, true, true, true]),
        (server_principal("dc2", Some("n1")), [false; 4]),
    ];
    for (who, expected) in table {
        assert_eq!(asks.map(|asks| is_rpc_authorized(&who, asks, "dc1")), expected, "{who:?}: {asks:?}");
    }
}

proptest! {
    #[test]
    fn parsing_a_malformed_name_never_panics(
        name in r"(spiffe://|agent/|server|client|/dc/|/id/|\.|%|dc1|consul|\PC){0,12}", domain in r"(consul|\.|\PC){0,3}",
    ) {
        for name in [SubjectAltName::Dns(&name), SubjectAltName::Uri(&name)] {
            let _ = Principal::of([name], &domain, "dc1");
        }
    }

    #[test]
    fn a_uri_round_trips(node in r"\PC{1,20}", is_server in any::<bool>()) {
        let who = if is_server { server_principal("dc1", Some(&node)) } else { client_principal("dc1", Some(&node)) };
        let uri = who.uri("consul").expect("it has a node");
        prop_assert_eq!(principal_of(&[SubjectAltName::Uri(&uri)]), who, "{}", uri);
    }
}
