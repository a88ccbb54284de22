//! Tests for compiling discovery chains and for rejecting changes that would break them.

use super::*;

const TRUST_DOMAIN: &str = "11111111-2222-3333-4444-555555555555.consul";

fn validated_entries(written: &[Value]) -> Vec<Entry> {
    let entry = |written| {
        let mut entry = Entry::decode(written).expect("it is one");
        crate::check_entry(&mut entry).expect("it is right");
        entry
    };
    written.iter().map(entry).collect()
}

fn compile_chain_in_dc1(entries: &[Entry], service: &str) -> Result<Chain, String> {
    let find = |kind: Kind, name: &str| entries.iter().find(|one| one.kind == kind && one.name == name).cloned();
    compile(
        &find,
        &ChainRequest {
            service,
            datacenter: "dc1",
            here: "dc1",
            trust_domain: TRUST_DOMAIN,
            ..ChainRequest::default()
        },
    )
    .map_err(|error| error.to_string())
}

fn service_defaults_entry(name: &str, protocol: &str) -> Value {
    json!({"Kind": "service-defaults", "Name": name, "Protocol": protocol})
}

#[test]
fn a_service_without_config_entries_is_the_only_target_of_its_chain() {
    let found = compile_chain_in_dc1(&[], "web").expect("there is nothing to fit");
    assert_eq!((&*found.protocol, &*found.start_node), ("tcp", "resolver:web.default.dc1"));
    let resolver = json!({"ConnectTimeout": "5s", "Default": true, "Target": "web.default.dc1"});
    assert_eq!(
        json!(found.nodes[&found.start_node]),
        json!({"Type": "resolver", "Name": "web.default.dc1", "Resolver": resolver})
    );
    let name = format!("web.default.dc1.internal.{TRUST_DOMAIN}");
    let target = json!({
        "ID": "web.default.dc1", "Service": "web", "Namespace": "default", "Datacenter": "dc1", "MeshGateway": {},
        "Subset": {}, "SNI": name, "Name": name,
    });
    assert_eq!(json!(found.targets["web.default.dc1"]), target);
}

#[test]
fn nested_splitters_are_flattened() {
    let splits = |name: &str, splits: Value| json!({"Kind": "service-splitter", "Name": name, "Splits": splits});
    let http = json!({"Kind": "proxy-defaults", "Config": {"protocol": "http"}});
    let s1 = splits("s1", json!([{"Weight": 50, "Service": "s2"}, {"Weight": 50}]));
    let s2 = splits("s2", json!([{"Weight": 30, "Service": "s3"}, {"Weight": 70}]));
    let all = validated_entries(&[http.clone(), s1.clone(), s2]);
    let found = compile_chain_in_dc1(&all, "s1").expect("they fit");
    let shares = json!([
        {"Weight": 15, "NextNode": "resolver:s3.default.dc1"},
        {"Weight": 35, "NextNode": "resolver:s2.default.dc1"},
        {"Weight": 50, "NextNode": "resolver:s1.default.dc1"},
    ]);
    assert_eq!((json!(found.nodes[&found.start_node])["Splits"].clone(), found.nodes.len()), (shares, 4));

    let circle = splits("s2", json!([{"Weight": 100, "Service": "s1"}]));
    let why = compile_chain_in_dc1(&validated_entries(&[http, s1, circle]), "s1").expect_err("it never ends");
    assert_eq!(why, "detected circular reference: [s1 -> s2 -> s1]");
}

#[test]
fn a_splitter_that_only_leads_to_other_services_has_their_protocol() {
    let protocol = |own: &str, more: &[Value], splits: Value| {
        let splitter = json!({"Kind": "service-splitter", "Name": "web", "Splits": splits});
        let written = [&[service_defaults_entry("web", own), service_defaults_entry("a", "http"), splitter], more];
        compile_chain_in_dc1(&validated_entries(&written.concat()), "web").map(|chain| chain.protocol)
    };
    for own in ["tcp", "grpc", "http"] {
        assert_eq!(protocol(own, &[], json!([{"Weight": 100, "Service": "a"}])).as_deref(), Ok("http"), "{own}");
    }
    let with_itself = protocol("grpc", &[], json!([{"Weight": 50, "Service": "a"}, {"Weight": 50}]));
    assert!(with_itself.expect_err("web is a target too").contains("inconsistent protocols"));

    let redirect = json!({"Kind": "service-resolver", "Name": "old", "Redirect": {"Service": "a"}});
    assert_eq!(protocol("http", &[redirect], json!([{"Weight": 100, "Service": "old"}])).as_deref(), Ok("http"));
}

#[test]
fn resolvers_support_subsets_redirects_and_failover() {
    let resolver = |name: &str, mut members: Value| {
        members["Kind"] = "service-resolver".into();
        members["Name"] = name.into();
        members
    };
    let all = validated_entries(&[
        resolver(
            "db",
            json!({"DefaultSubset": "v1", "Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}}, "ConnectTimeout": "15s"}),
        ),
        resolver("old", json!({"Redirect": {"Service": "db"}})),
        resolver("far", json!({"Redirect": {"Service": "db2", "Datacenter": "dc2"}})),
        resolver("safe", json!({"Failover": {"*": {"Datacenters": ["dc2", "dc3"]}}})),
        resolver("loop", json!({"Redirect": {"Service": "loop2"}})),
        resolver("loop2", json!({"Redirect": {"Service": "loop"}})),
        resolver("self", json!({"Redirect": {"Service": "self"}})),
    ]);
    for (service, start) in [
        ("db", "resolver:v1.db.default.dc1"),
        ("old", "resolver:v1.db.default.dc1"),
        ("far", "resolver:db2.default.dc2"),
        ("self", "resolver:self.default.dc1"),
    ] {
        assert_eq!(compile_chain_in_dc1(&all, service).map(|chain| chain.start_node), Ok(start.to_owned()));
    }
    let safe = compile_chain_in_dc1(&all, "safe").expect("it fits");
    let spare = json!({"Targets": ["safe.default.dc2", "safe.default.dc3"]});
    assert_eq!((json!(safe.nodes[&safe.start_node])["Resolver"]["Failover"].clone(), safe.targets.len()), (spare, 3));
    let circle = "detected circular resolver redirect: [loop.default.dc1 -> loop2.default.dc1 -> loop.default.dc1]";
    assert_eq!(compile_chain_in_dc1(&all, "loop"), Err(circle.to_owned()));
}

#[test]
fn a_config_entry_change_is_rejected_if_it_breaks_a_discovery_chain() {
    let splitter = json!({"Kind": "service-splitter", "Name": "db", "Splits": [{"Weight": 100}]});
    let tcp = validated_entries(&[service_defaults_entry("db", "tcp"), splitter.clone()]);
    let http = validated_entries(&[service_defaults_entry("db", "http"), splitter]);
    let put = |stored: &[Entry], entry: &Entry| {
        let state = agent_core::state::test_harness::cluster_with_documents(
            stored.iter().map(|entry| entry.put_op(None)).collect(),
        )
        .state;
        check_chains_after_change(&state, entry, Some(entry), "dc1")
    };
    let why =
        "discovery chain \"db\" uses a protocol \"tcp\" that does not permit advanced routing or splitting behavior";
    assert_eq!(put(&http, &tcp[0]).map_err(|error| error.to_string()), Err(why.to_owned()));
    assert_eq!(put(&http[..1], &http[1]), Ok(()));
    // A change is accepted if the chain was already broken before the change.
    assert_eq!(put(&tcp, &tcp[0]), Ok(()));
}

#[test]
fn a_service_can_redirect_or_fail_over_to_a_peer() {
    let resolver = |name: &str, member: &str, to: Value| json!({"Kind": "service-resolver", "Name": name, member: to});
    let all = validated_entries(&[
        resolver("web", "Redirect", json!({"Peer": "east"})),
        resolver("db", "Failover", json!({"*": {"Targets": [{"Peer": "east", "Service": "pg"}]}})),
    ]);
    let web = compile_chain_in_dc1(&all, "web").expect("it fits");
    let target = &json!(web.targets["web.default.default.external.east"]);
    assert_eq!((&target["Peer"], &target["Datacenter"]), (&json!("east"), &json!("")));
    let db = compile_chain_in_dc1(&all, "db").expect("it fits");
    assert_eq!(
        json!(db.nodes[&db.start_node])["Resolver"]["Failover"]["Targets"],
        json!(["pg.default.default.external.east"])
    );
}

#[test]
fn a_chain_has_a_customization_hash_only_if_an_override_changes_a_setting() {
    let question = ChainRequest {
        service: "web",
        datacenter: "dc2",
        here: "dc1",
        protocol: "grpc".to_owned(),
        connect_timeout: "22s".to_owned(),
        mesh_gateway: "local".to_owned(),
        ..ChainRequest::default()
    };
    let hash = |question: &ChainRequest<'_>| {
        let chain = compile(&|_, _| None, question).expect("it fits");
        json!(chain)["CustomizationHash"].as_str().map(str::to_owned)
    };
    assert_eq!(hash(&question).as_deref(), Some("98809527"));
    let same =
        ChainRequest { protocol: "tcp".to_owned(), connect_timeout: "5s".to_owned(), datacenter: "dc1", ..question };
    assert_eq!(hash(&same), None, "it is so anyway");
}
