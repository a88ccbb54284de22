//! End-to-end tests of ACLs through the API.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::{AccessControl, AccessSettings, TokenOverrides};
use agent_core::acl::DefaultPolicy as ByDefault;
use agent_core::level::{HIGHEST_SUPPORTED_LEVEL, raise_level_command};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{Request, Response, Sender};
use agent_runtime::env::Env;
use bytes::Bytes;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::{Value, json};

use crate::routes::{self, RoutePermission};
use crate::tests::api_with_acls;
use crate::{Api, respond_by_value};

/// An agent with ACLs enabled, and the secret of its bootstrap token.
struct AclTestAgent {
    api: Arc<Api>,
    first: String,
}

async fn start_agent_with_acls(data_dir: Option<PathBuf>) -> Arc<Api> {
    let settings = AccessSettings { enabled: true, default: ByDefault::Deny, data_dir, ..AccessSettings::default() };
    let access = AccessControl::new(settings, TokenOverrides::default(), Env::real(), ("dc1", "n1"), 1 << 20);
    let api = api_with_acls(Arc::new(access)).await;
    let Api::Server(server) = &*api else { unreachable!("it is a server") };
    let level = raise_level_command(&server.store.snapshot(), HIGHEST_SUPPORTED_LEVEL);
    server.consensus.write(level).await.expect("it leads");
    api
}

async fn send(api: &Api, token: &str, method: Method, target: &str, body: &str) -> Response {
    let uri = target.parse().expect("a path");
    let request = Request::new(method, &uri, &HeaderMap::new(), Bytes::from(body.to_owned()), None);
    let authorizer = Authorizer::new(token.to_owned());
    respond_by_value(api, Request { authorizer, ..request.expect("a good request") }).await
}

impl AclTestAgent {
    async fn new() -> AclTestAgent {
        let api = start_agent_with_acls(None).await;
        let made = send(&api, "", Method::PUT, "/v1/acl/bootstrap", "").await;
        let made: Value = serde_json::from_slice(made.body_bytes()).expect("a token");
        AclTestAgent { api, first: made["SecretID"].as_str().expect("a secret").to_owned() }
    }

    /// Sends a request with `token`, or with the bootstrap token for `None`. Returns the status and body.
    async fn ask(&self, token: Option<&str>, method: Method, target: &str, body: &str) -> (u16, String) {
        let response = send(&self.api, token.unwrap_or(&self.first), method, target, body).await;
        (response.status.as_u16(), String::from_utf8_lossy(response.body_bytes()).trim_end().to_owned())
    }

    async fn put(&self, target: &str, body: &Value) -> Value {
        let (status, said) = self.ask(None, Method::PUT, target, &body.to_string()).await;
        assert_eq!(status, 200, "{target}: {said}");
        serde_json::from_str(&said).expect("JSON")
    }

    /// Creates a policy with these rules and a token that links to it. Returns the token's secret.
    async fn create_token_with_rules(&self, policy: &str, rules: &str) -> String {
        self.put("/v1/acl/policy", &json!({"Name": policy, "Rules": rules})).await;
        let token = self.put("/v1/acl/token", &json!({"Policies": [{"Name": policy}]})).await;
        token["SecretID"].as_str().expect("a secret").to_owned()
    }

    /// Creates an agent with sample services, checks and keys.
    async fn with_sample_data() -> AclTestAgent {
        let world = AclTestAgent::new().await;
        let service = r#"{"Name": "web", "ID": "web1", "Port": 80, "Check": {"CheckID": "c1", "TTL": "1h"}}"#;
        let record = r#"{"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "db", "ID": "db1"},
            "Check": {"CheckID": "c2", "Name": "c2", "ServiceID": "db1", "Status": "passing"}}"#;
        for (target, body) in [
            ("/v1/agent/service/register", service),
            ("/v1/catalog/register", record),
            ("/v1/kv/a/b", "x"),
            ("/v1/kv/a/c", "x"),
            ("/v1/session/create", "{}"),
            ("/v1/event/fire/deploy", ""),
        ] {
            assert_eq!(world.ask(None, Method::PUT, target, body).await.0, 200, "{target}");
        }
        world
    }
}

#[tokio::test]
async fn a_list_of_tokens_hides_its_secrets_from_a_caller_on_a_site_connection() {
    use agent_core::sites::caller::{AclRuleSet, Caller};
    let world = AclTestAgent::new().await;
    let Api::Server(server) = &*world.api else { unreachable!("it is a server") };
    let management = server.access.resolve(&server.store, &world.first).await.unwrap().unwrap();
    let caller = Caller { limits: vec![AclRuleSet::from(&management.rights)], ..Caller::default() };
    let delegated = server.access.create_delegated_token(caller, 0);

    let (status, list) = world.ask(Some(delegated.secret()), Method::GET, "/v1/acl/tokens", "").await;

    assert!(status == 200 && list.contains("AccessorID") && !list.contains(&world.first), "{status} {list}");
    assert!(world.ask(None, Method::GET, "/v1/acl/tokens", "").await.1.contains(&world.first));
}

/// Whether a web UI response contains no data.
fn is_empty_ui_response(body: &str) -> bool {
    let view: Value = serde_json::from_str(body).unwrap_or_default();
    let is_nothing = |value: &Value| value.is_u64() || *value == json!([]) || *value == "unchecked";
    view.as_object().is_some_and(|members| members.values().all(is_nothing))
}

#[tokio::test]
async fn protected_routes_return_no_data_to_a_token_without_permissions() {
    let world = AclTestAgent::with_sample_data().await;
    let nothing = world.create_token_with_rules("nothing", "").await;
    let Api::Server(server) = &*world.api else { unreachable!("it is a server") };
    let index = server.store.snapshot().index;
    let mut wrong = Vec::new();
    // Skip the routes that need no permission, which the route table marks. Also skip these two routes, because every
    // token may read itself and its permissions.
    let own = ["/v1/acl/token/self", "/v1/internal/acl/rights"];
    for route in routes::all_routes() {
        let is_register = route.pattern.starts_with("/v1/catalog/") && route.method == Method::PUT;
        let is_open = route.right == RoutePermission::Nothing && !is_register;
        for rest in ["", "web", "web1", "n1", "n2", "a/b", "c1", "?recurse", "?keys"] {
            let is_prefix = route.pattern.ends_with('/') && route.pattern.len() > 1;
            if is_open || own.contains(&route.pattern) || !is_prefix && !rest.is_empty() {
                continue;
            }
            let target = format!("{}{rest}", route.pattern);
            let (status, body) = world.ask(Some(&nothing), route.method.clone(), &target, "").await;
            let is_empty = matches!(body.as_str(), "" | "[]" | "{}" | "null" | r#"{"Node":null,"Services":null}"#)
                || route.pattern.starts_with("/v1/internal/ui/") && is_empty_ui_response(&body);
            if (200..300).contains(&status) && !is_empty || body == "Permission denied" {
                wrong.push(format!("{} {target}: {status} {body}", route.method));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(server.store.snapshot().index, index, "something was written");
}

#[tokio::test]
async fn no_request_without_a_token_writes_whatever_its_origin() {
    let world = AclTestAgent::new().await;
    // The first read of the roots creates the mesh CA, for any caller.
    assert_eq!(world.ask(Some(""), Method::GET, "/v1/connect/ca/roots", "").await.0, 200);
    let Api::Server(server) = &*world.api else { unreachable!("it is a server") };
    let index = server.store.snapshot().index;
    let address = "127.0.0.1:4000".parse().ok();
    let senders = [
        Sender::InProcess { client: None },
        Sender::Client { client: address, session: None },
        Sender::Client { client: None, session: None },
        Sender::Forwarded { client: address, agent: "c1".into() },
        Sender::Forwarded { client: None, agent: "c1".into() },
    ];
    for route in routes::all_routes().filter(|route| route.right == RoutePermission::Nothing) {
        for sender in &senders {
            let uri = route.pattern.parse().expect("patterns are paths");
            let body = Bytes::from_static(br#"{"Node": "n2", "Address": "10.0.0.2"}"#);
            let request = || {
                let request = Request::new(route.method.clone(), &uri, &HeaderMap::new(), body.clone(), None);
                Request { sender: sender.clone(), ..request.expect("a good request") }
            };

            respond_by_value(&world.api, request()).await;
            crate::respond_to_forwarded_request(Arc::clone(server), request()).await;

            assert_eq!(server.store.snapshot().index, index, "{} {} from {sender:?}", route.method, route.pattern);
        }
    }
}

#[tokio::test]
async fn list_responses_are_filtered_by_acls_and_a_header_reports_the_filtering() {
    let world = AclTestAgent::with_sample_data().await;
    let rules =
        "key \"a/b\" { policy = \"read\" }\nservice \"db\" { policy = \"read\" }\nnode \"n2\" { policy = \"read\" }";
    let some = world.create_token_with_rules("some", rules).await;
    for (target, expected) in [
        ("/v1/kv/?keys", r#"["a/b"]"#),
        ("/v1/catalog/services", r#"{"db":[]}"#),
        ("/v1/catalog/node/n1", "null"),
        ("/v1/agent/services", "{}"),
    ] {
        assert_eq!(world.ask(Some(&some), Method::GET, target, "").await.1, expected, "{target}");
    }
    let (status, denial) = world.ask(Some(&some), Method::GET, "/v1/kv/a/c", "").await;
    assert!(status == 403 && denial.starts_with("Permission denied: token with AccessorID '"), "{denial}");
    assert!(denial.ends_with(r#"' lacks permission 'key:read' on "a/c""#) && !denial.contains(&some), "{denial}");
    let (status, entries) = world.ask(Some(&some), Method::GET, "/v1/kv/a/?recurse", "").await;
    assert!(status == 200 && entries.contains("a/b") && !entries.contains("a/c"), "{entries}");
    let (status, _) = world.ask(Some(&some), Method::GET, "/v1/kv/a/c?recurse", "").await;
    assert_eq!(status, 404, "as if it were not there");
    for token in [&some, &world.first] {
        // The second response comes from the cache.
        for _ in 0..2 {
            let response = send(&world.api, token, Method::GET, "/v1/catalog/services", "").await;
            let lacks = response.headers.contains_key("x-consul-results-filtered-by-acls");
            assert_eq!(lacks, *token == some);
        }
    }
}

#[tokio::test]
async fn a_transaction_reports_denied_operations_and_filters_its_results() {
    let world = AclTestAgent::with_sample_data().await;
    let rules = "key_prefix \"a/\" { policy = \"write\" }\nkey \"a/b\" { policy = \"deny\" }";
    let some = world.create_token_with_rules("some", rules).await;
    let operation =
        |verb: &str, key: &str| format!(r#"{{"KV": {{"Verb": "{verb}", "Key": "{key}", "Value": "eA=="}}}}"#);
    let body = format!("[{},{},{}]", operation("set", "a/c"), operation("set", "b"), operation("get", "a/b"));
    // This is the response of Consul 1.8.7.
    let refused = r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"Permission denied"}]}"#;
    let (status, errors) = world.ask(Some(&some), Method::PUT, "/v1/txn", &body).await;
    assert!(status == 409 && real::cases::is_explained_denial(refused, &errors), "{errors}");
    assert!(errors.contains(r#"'key:write' on \"b\""#), "{errors}");
    let body = format!("[{}]", operation("get-tree", "a/"));
    let (status, seen) = world.ask(Some(&some), Method::PUT, "/v1/txn", &body).await;
    assert!(status == 200 && seen.contains("a/c") && !seen.contains("a/b"), "{seen}");
}

#[tokio::test]
async fn write_permission_on_a_service_allows_catalog_changes_to_that_service_only() {
    let world = AclTestAgent::with_sample_data().await;
    let service = world.create_token_with_rules("db", "service \"db\" { policy = \"write\" }").await;
    for (target, body, expected) in [
        // The node is unchanged, so no node permission is needed.
        (
            "register",
            r#"{"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "db", "ID": "db1", "Port": 5}}"#,
            200,
        ),
        ("register", r#"{"Node": "n2", "Address": "10.0.0.9", "Service": {"Service": "db", "ID": "db1"}}"#, 403),
        ("register", r#"{"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "web", "ID": "db1"}}"#, 403),
        (
            "register",
            r#"{"Node": "n2", "Address": "10.0.0.2", "Check": {"CheckID": "c2", "Name": "c2", "ServiceID": "db1", "Status": "critical"}}"#,
            200,
        ),
        (
            "register",
            r#"{"Node": "n2", "Address": "10.0.0.2", "Check": {"CheckID": "c3", "Name": "c3", "Status": "critical"}}"#,
            403,
        ),
        ("deregister", r#"{"Node": "n1", "ServiceID": "web1"}"#, 403),
        ("deregister", r#"{"Node": "n2", "CheckID": "c2"}"#, 200),
        ("deregister", r#"{"Node": "n2", "ServiceID": "db1"}"#, 200),
        ("deregister", r#"{"Node": "n2"}"#, 403),
    ] {
        let (status, said) = world.ask(Some(&service), Method::PUT, &format!("/v1/catalog/{target}"), body).await;
        assert_eq!(status, expected, "{target} {body}: {said}");
    }
    let (status, said) = world.ask(Some("nobody's"), Method::PUT, "/v1/catalog/deregister", r#"{"Node": "n2"}"#).await;
    assert_eq!((status, said.as_str()), (403, "ACL not found"));
}

#[tokio::test]
async fn acls_are_enforced_before_bootstrap_and_the_bootstrap_can_be_reset() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let api = start_agent_with_acls(Some(folder.path().to_owned())).await;
    let Api::Server(server) = &*api else { unreachable!("it is a server") };
    let status = async |token: &str| send(&api, token, Method::PUT, "/v1/kv/a", "x").await.status.as_u16();
    assert_eq!(status("").await, 403);
    let write = agent_core::state::command::KvWrite { key: "old".to_owned(), ..Default::default() };
    let write = agent_core::state::Command::Kv(agent_core::state::command::KvOp::Set(write));
    server.consensus.write(write).await.expect("it leads");
    assert_eq!(status("").await, 403);

    let bootstrap = async || {
        let response = send(&api, "", Method::PUT, "/v1/acl/bootstrap", "").await;
        (response.status.as_u16(), String::from_utf8_lossy(response.body_bytes()).into_owned())
    };
    let (made, first) = bootstrap().await;
    let first: Value = serde_json::from_str(&first).expect("a token");
    let first = first["SecretID"].as_str().expect("a secret");
    assert_eq!((made, status("").await, status(first).await), (200, 403, 200));
    let (again, why) = bootstrap().await;
    let index = why.strip_prefix("Permission denied: ACL bootstrap no longer allowed (reset index: ");
    let index = index.and_then(|rest| rest.strip_suffix(")")).expect("the index");
    assert_eq!(again, 403);
    std::fs::write(folder.path().join("acl-bootstrap-reset"), format!("{index}\r\n")).expect("a new file");
    assert_eq!(bootstrap().await.0, 200, "who has lost all tokens gets another one");
    assert_eq!(bootstrap().await.0, 403, "once");
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_is_authorized_again_before_it_returns() {
    let world = AclTestAgent::with_sample_data().await;
    let some = world.create_token_with_rules("some", "key_prefix \"a/\" { policy = \"read\" }").await;
    let list = send(&world.api, &some, Method::GET, "/v1/kv/a/?recurse", "").await;
    let index = list.headers["x-consul-index"].to_str().expect("an index").to_owned();
    let target = format!("/v1/kv/a/?recurse&index={index}&wait=60s");
    let (waited, ()) = tokio::join!(world.ask(Some(&some), Method::GET, &target, ""), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let policy = world.ask(None, Method::GET, "/v1/acl/policy/name/some", "").await.1;
        let policy: Value = serde_json::from_str(&policy).expect("a policy");
        let id = policy["ID"].as_str().expect("an id");
        let narrower = json!({"Name": "some", "Rules": "key \"a/b\" { policy = \"read\" }"});
        world.put(&format!("/v1/acl/policy/{id}"), &narrower).await;
        assert_eq!(world.ask(None, Method::PUT, "/v1/kv/a/d", "x").await.0, 200);
    });
    assert!(waited.0 == 200 && waited.1.contains("a/b") && !waited.1.contains("a/c"), "{waited:?}");

    let target = "/v1/kv/a/b?index=100000&wait=60s";
    let (waited, ()) = tokio::join!(world.ask(Some(&some), Method::GET, target, ""), async {
        let tokens = world.ask(None, Method::GET, "/v1/acl/tokens", "").await.1;
        let tokens: Value = serde_json::from_str(&tokens).expect("tokens");
        let with_policy = |token: &&Value| token["Policies"][0]["Name"] == "some";
        let token = tokens.as_array().and_then(|tokens| tokens.iter().find(with_policy)).expect("it is there");
        let target = format!("/v1/acl/token/{}", token["AccessorID"].as_str().expect("an id"));
        assert_eq!(world.ask(None, Method::DELETE, &target, "").await.0, 200);
    });
    assert_eq!(waited, (403, "ACL not found".to_owned()));
}

#[tokio::test]
async fn a_tunnel_to_a_proxy_in_a_peer_cluster_requires_service_read_permission() {
    use agent_cluster::rpc::frame::ProxyAddress;
    use agent_wan_rules::target::RemoteTarget;

    use crate::mesh::proxy::open_outbound_tunnel;

    let world = AclTestAgent::new().await;
    let reader = world.create_token_with_rules("db", r#"service "db" { policy = "read" }"#).await;
    let Api::Server(server) = &*world.api else { unreachable!("it is a server") };
    let open = async |service: &str, token: &str| {
        let proxy = ProxyAddress { service: service.into(), host: "10.0.0.1".into(), port: 1, token: token.into() };
        open_outbound_tunnel(server, RemoteTarget::Peer("west"), &proxy)
            .await
            .map(|_| ())
            .expect_err("there is no peer")
    };
    assert_eq!(open("db", &reader).await, "No path to datacenter", "it may, and has nobody to ask");
    for (service, token) in [("web", reader.as_str()), ("db", "")] {
        assert!(open(service, token).await.ends_with(&format!("lacks permission 'service:read' on {service:?}")));
    }
    assert_eq!(open("db", "unknown").await, "ACL not found");
}

#[test]
fn every_route_is_covered_by_the_acl_test_matrix() {
    let asked = include_str!("../../../../tests/cases/acl/matrix.txt").lines();
    let asked: Vec<&str> = asked.chain(include_str!("../../../../tests/cases/acl/own.txt").lines()).collect();
    let missing = routes::all_routes().filter(|route| {
        let start = format!("{} {}", route.method, route.pattern);
        let is_it = |rest: &str| rest.is_empty() || rest.starts_with([' ', '?']) || route.pattern.ends_with('/');
        // Skip `HEAD` routes, because they are the same as `GET` routes without a body.
        route.method != Method::HEAD && !asked.iter().any(|line| line.strip_prefix(&start).is_some_and(is_it))
    });
    let missing: Vec<String> = missing.map(|route| format!("{} {}", route.method, route.pattern)).collect();
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

#[tokio::test]
async fn a_templated_policy_grants_write_access_only_to_the_named_service() {
    let world = AclTestAgent::with_sample_data().await;
    let (status, shown) =
        world.ask(None, Method::POST, "/v1/acl/templated-policy/preview/builtin/service", r#"{"Name": "db"}"#).await;
    assert!(status == 200 && shown.contains(r#"service \"db-sidecar-proxy\""#), "{shown}");
    let policies = json!([{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}}]);
    world.put("/v1/acl/role", &json!({"Name": "db", "TemplatedPolicies": policies})).await;
    let token = world.put("/v1/acl/token", &json!({"Roles": [{"Name": "db"}]})).await;
    let token = token["SecretID"].as_str().expect("a secret");
    for (name, expected) in [("db", 200), ("web", 403)] {
        let service = json!({"Name": name, "ID": "new"}).to_string();
        let (status, said) = world.ask(Some(token), Method::PUT, "/v1/agent/service/register", &service).await;
        assert_eq!(status, expected, "{name}: {said}");
    }
    for (policy, why) in [
        (json!({}), "templated policy is missing the template name field on this token"),
        (json!({"TemplateName": "builtin/x"}), "no such ACL templated policy with Name \"builtin/x\""),
        (json!({"TemplateName": "builtin/node"}), "templated policy \"builtin/node\" needs the variable Name"),
    ] {
        let token = json!({"TemplatedPolicies": [policy]}).to_string();
        assert_eq!(world.ask(None, Method::PUT, "/v1/acl/token", &token).await, (500, why.to_owned()));
    }
}

#[tokio::test]
async fn an_invalid_expiration_time_does_not_create_a_permanent_token() {
    let world = AclTestAgent::new().await;
    for (time, expected) in [("tomorrow", 400), ("2030-01-02T15:04:05", 400), ("1970-01-01T00:00:00Z", 500)] {
        let body = json!({"ExpirationTime": time}).to_string();
        let (status, message) = world.ask(None, Method::PUT, "/v1/acl/token", &body).await;
        assert!(status == expected && message.contains("ExpirationTime"), "{time}: {status} {message}");
    }
}
