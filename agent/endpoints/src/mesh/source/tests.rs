//! Tests that the in-process source returns the same results as the HTTP API does for the same token.

use agent_api::{Call, Rejection};
use agent_cluster::acl::{AccessControl, AccessSettings, TokenOverrides};
use agent_core::acl::DefaultPolicy;
use agent_core::level::{HIGHEST_SUPPORTED_LEVEL, raise_level_command};
use agent_mesh_rules::authority::SpiffeId;
use agent_runtime::env::Env;
use futures_util::FutureExt;
use serde_json::{Value, json};

use super::*;
use crate::tests::api_with_acls;

const ALL_SERVICES_RULES: &str = r#"service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }"#;

/// A server whose default policy is deny. The service `db` has config entries and three proxies: one passing, one
/// warning and one critical.
struct MeshFixture {
    api: Arc<Api>,
    root: String,
}

impl MeshFixture {
    async fn new() -> MeshFixture {
        let settings = AccessSettings { enabled: true, default: DefaultPolicy::Deny, ..AccessSettings::default() };
        let access = AccessControl::new(settings, TokenOverrides::default(), Env::real(), ("dc1", "n1"), 1 << 20);
        let api = api_with_acls(Arc::new(access)).await;
        let Api::Server(server) = &*api else { unreachable!("a server") };
        server.consensus.write(raise_level_command(&server.store.snapshot(), HIGHEST_SUPPORTED_LEVEL)).await.unwrap();
        let mut world = MeshFixture { api, root: String::new() };
        world.root = json_string(&world.put("acl/bootstrap", json!({})).await["SecretID"]);
        for (port, status) in [(1, "passing"), (2, "warning"), (3, "critical")] {
            let proxy = json!({"DestinationServiceName": "db"});
            let service = json!({"Kind": "connect-proxy", "Service": "db-proxy", "Port": port, "Proxy": proxy});
            let check = json!({"Name": "check", "Status": status});
            let body = json!({"Node": status, "Address": "127.0.0.1", "Service": service, "Check": check});
            world.put("catalog/register", body).await;
        }
        for entry in [
            json!({"Kind": "service-defaults", "Name": "db", "Protocol": "http", "MaxInboundConnections": 7}),
            json!({"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Datacenters": ["dc2"]}}}),
            json!({"Kind": "service-splitter", "Name": "db", "Splits": [{"Weight": 100}]}),
            json!({"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "allow"}]}),
            json!({"Kind": "mesh", "TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}}),
        ] {
            world.put("config", entry).await;
        }
        world
    }

    fn source(&self, token: &str) -> AgentProxySource {
        AgentProxySource::new(Arc::clone(&self.api), token)
    }

    async fn put(&self, path: &str, body: Value) -> Value {
        let call = Call::new("PUT", format!("/v1/{path}")).json(&body);
        self.source(&self.root).forwarded.0.json::<Value>(call).await.unwrap()
    }

    /// Creates a token with its own policy. Returns the secret and the policy's ID.
    async fn create_token_with_policy(&self, rules: &str) -> (String, String) {
        let policy = self.put("acl/policy", json!({"Name": self.api.env.uuid(), "Rules": rules})).await;
        let token = self.put("acl/token", json!({"Policies": [{"ID": policy["ID"]}]})).await;
        (json_string(&token["SecretID"]), json_string(&policy["ID"]))
    }
}

fn json_string(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn db_destination() -> Destination {
    Destination { service: "db".to_owned(), datacenter: "dc1".to_owned(), ..Destination::default() }
}

/// Runs a query in process and over HTTP, and asserts that the results agree. Returns the result; `None` for an error.
async fn assert_same_result<T: PartialEq>(
    source: &AgentProxySource,
    query: impl Fn(&dyn ProxySource) -> BlockingQuery<T>,
) -> Option<T> {
    let direct = query(source).next().await.map(|response| response.value);
    let over_http = query(&source.forwarded).next().await.map(|response| response.value);
    assert_eq!(direct.as_ref().err(), over_http.as_ref().err());
    assert!(direct == over_http, "{} differs", std::any::type_name::<T>());
    direct.ok()
}

/// Compares the in-process and HTTP results of every query. The three returned flags show whether the token can read
/// `db`'s leaf certificate, discovery chain and intentions. The last value is the number of instances that the token
/// can see.
async fn assert_in_process_matches_http(source: &AgentProxySource) -> (bool, bool, bool, Option<usize>) {
    assert!(assert_same_result(source, |source| source.roots()).await.is_some());
    for (kind, name) in [(Kind::ServiceDefaults, "DB"), (Kind::ProxyDefaults, "global"), (Kind::Mesh, "global")] {
        assert_same_result(source, |source| source.settings(kind, name)).await;
    }
    for (filter, only_passing) in [("", true), ("Service.Port == 2", false), ("invalid ==", false)] {
        let subset = Destination { filter: filter.to_owned(), only_passing, ..db_destination() };
        assert_same_result(source, |source| source.instances(&subset)).await;
    }
    for (name, peer) in [("web", ""), ("api", ""), ("web", "deleted")] {
        let client = &SpiffeId::parse(&format!("spiffe://a.consul/ns/default/dc/dc1/svc/{name}")).unwrap();
        let connection = Connection { target: "db", client, peer };
        assert_eq!(source.authorize(connection).await, source.forwarded.authorize(connection).await);
    }
    assert_same_result(source, |source| source.chain("db", "dc3")).await;
    assert_same_result(source, |source| source.inbound_policy("db")).await;
    (
        assert_same_result(source, |source| source.leaf("db")).await.is_some(),
        assert_same_result(source, |source| source.chain("db", "")).await.is_some(),
        assert_same_result(source, |source| source.intention_changes("db")).await.is_some(),
        assert_same_result(source, |source| source.instances(&db_destination())).await.map(|endpoints| endpoints.len()),
    )
}

#[tokio::test]
async fn in_process_queries_return_the_same_results_as_http_for_every_token() {
    let world = MeshFixture::new().await;
    for (rules, expected) in [
        (ALL_SERVICES_RULES, (true, true, true, Some(2))),
        (r#"service "db" { policy = "write" intentions = "deny" }"#, (true, true, false, Some(0))),
        (r#"service_prefix "db" { policy = "read" } node "passing" { policy = "read" }"#, (false, true, true, Some(1))),
        (
            r#"service "db-proxy" { policy = "write" } node_prefix "" { policy = "read" }"#,
            (false, false, false, Some(0)),
        ),
    ] {
        assert_eq!(
            assert_in_process_matches_http(&world.source(&world.create_token_with_policy(rules).await.0)).await,
            expected,
            "{rules}"
        );
    }
    assert_eq!(assert_in_process_matches_http(&world.source("unknown")).await, (false, false, false, None));
    let default = world.source("");
    assert_eq!(assert_in_process_matches_http(&default).await, (false, false, false, Some(0)));
    world.api.access.set_token(TokenPurpose::Default, &world.root);
    assert_eq!(assert_in_process_matches_http(&default).await, (true, true, true, Some(2)));
}

#[tokio::test]
async fn a_token_permission_change_applies_to_a_blocking_query_that_is_already_waiting() {
    let world = MeshFixture::new().await;
    let (token, policy) = world.create_token_with_policy(ALL_SERVICES_RULES).await;
    let source = world.source(&token);
    let mut leaf = source.leaf("db");
    let mut chain = source.chain("db", "");
    let mut instances = source.instances(&db_destination());
    assert!(leaf.next().await.is_ok() && chain.next().await.is_ok() && instances.next().await.is_ok());
    let mut blocked = Box::pin(async { tokio::join!(leaf.next(), chain.next(), instances.next()) });
    assert!(blocked.as_mut().now_or_never().is_none());

    world.put(&format!("acl/policy/{policy}"), json!({"Name": "nothing", "Rules": ""})).await;
    // The token has now lost its permissions. The leaf query is still blocked, so wake it with a new certificate:
    // change the CA's configuration, and request the certificate with the root token. This works because all tokens
    // share one certificate cache.
    source
        .server()
        .unwrap()
        .mesh_ca()
        .configure(json!({"LeafCertTTL": "2h"}).as_object().unwrap().clone(), None)
        .await
        .unwrap();
    assert!(world.source(&world.root).leaf("db").next().await.is_ok());

    let (leaf, chain, instances) = blocked.await;
    for error in [leaf.err(), chain.err()] {
        assert_eq!(error.unwrap().rejection(), Some(Rejection::PermissionDenied));
    }
    assert_eq!(instances.unwrap().value, []);
}

#[tokio::test]
async fn a_tunnel_is_authorized_only_for_an_instance_that_the_caller_may_read() {
    let world = MeshFixture::new().await;
    world
        .put("catalog/register", json!({"Node": "db", "Address": "127.0.0.1", "Service": {"Service": "db", "Port": 4}}))
        .await;
    let exports = json!([{"Name": "db", "Consumers": [{"Peer": "east"}]}]);
    world.put("config", json!({"Kind": "exported-services", "Services": exports})).await;
    let source = world.source("");
    let root = world.root.as_str();
    for (peer, token, host, port, is_allowed) in [
        (None, root, "127.0.0.1", 1, true),
        (None, root, "127.0.0.1", 4, false),
        (None, root, "127.0.0.2", 1, false),
        (None, "", "127.0.0.1", 1, false),
        (None, "unknown", "127.0.0.1", 1, false),
        (Some("east"), "", "127.0.0.1", 1, true),
        (Some("west"), root, "127.0.0.1", 1, false),
    ] {
        let to = ProxyAddress { service: "db".into(), host: host.into(), port, token: token.into() };
        let result = crate::mesh::proxy::authorize(source.server().unwrap(), peer, &to).await;
        assert_eq!(result.is_ok(), is_allowed, "{peer:?} {host}:{port}: {result:?}");
    }
}
