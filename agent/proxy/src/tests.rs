//! Tests authorization and trust against a scripted agent. The tests run in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_api::{Call, Client, Error, RawResponse, Transport};
use agent_mesh_rules::access::ConnectionAccess;
use agent_mesh_rules::authority::SpiffeId;
use agent_runtime::env::{BoxFuture, Env, SystemClock};
use agent_tls::issue::{self, CertificateNames, Validity};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::*;
use crate::identity::ProxyIdentity;
use crate::inbound::authorizer::{Authorizer, VerifiedMeshClient};
use crate::remote_roots::RemoteRootsCache;

const AUTHORIZE_PATH: &str = "/v1/agent/connect/authorize";
const INTENTIONS_PATH: &str = "/v1/connect/intentions/match";
const POLICY_PATH: &str = "/v1/internal/connect/policy/db";
const MINUTE: Duration = Duration::from_secs(60);

/// A scripted agent with one response for each path. A blocking query waits until the response's index differs from the
/// index in the query.
#[derive(Clone, Default)]
struct ScriptedAgent {
    responses: watch::Sender<BTreeMap<String, RawResponse>>,
    requested_paths: Arc<Mutex<Vec<String>>>,
}

impl Transport for ScriptedAgent {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            let is_new = |raw: &RawResponse| !call.query.contains(&("index".to_owned(), raw.index().to_string()));
            self.requested_paths.lock().push(call.path.clone());
            let mut rx = self.responses.subscribe();
            let responses = rx.wait_for(|responses| responses.get(&call.path).is_some_and(is_new)).await.unwrap();
            Ok(responses[&call.path].clone())
        })
    }
}

impl ScriptedAgent {
    /// Changes a response, and then waits long enough for every backoff and cache entry to expire.
    async fn set_response_and_wait(&self, path: &str, status: u16, index: u64, body: Value) {
        let mut raw = RawResponse { status, body: body.to_string().into(), ..RawResponse::default() };
        raw.headers.insert("x-consul-index", index.into());
        self.responses.send_modify(|responses| drop(responses.insert(path.to_owned(), raw)));
        tokio::time::sleep(MINUTE).await;
    }

    async fn set_authorization_decision(&self, status: u16, index: u64, allowed: bool) {
        self.set_response_and_wait(AUTHORIZE_PATH, status, 0, json!({"Authorized": allowed, "Reason": ""})).await;
        self.set_response_and_wait(INTENTIONS_PATH, status, index, json!({})).await;
    }

    fn source(&self) -> Arc<dyn ProxySource> {
        Arc::new(HttpSource(Client::new(self.clone())))
    }
}

fn service_spiffe_id(name: &str) -> SpiffeId {
    SpiffeId { trust_domain: "a.consul".to_owned(), datacenter: "dc1".to_owned(), service: name.to_owned() }
}

fn client(name: &str, peer: &str) -> VerifiedMeshClient {
    VerifiedMeshClient { id: service_spiffe_id(name), peer: peer.to_owned() }
}

fn is_denied(access: &ConnectionAccess, _revision: u64) -> bool {
    matches!(access, ConnectionAccess::Deny(_))
}

async fn allows(authorizer: &Authorizer, client: &VerifiedMeshClient) -> Result<bool, String> {
    authorizer.access_for_client(client).await.map(|(access, revision)| !is_denied(&access, revision))
}

/// Returns an agent that provides no inbound policy, an `Authorizer` for the service `db` that uses this agent, and a
/// caller named `web`.
async fn setup_without_policy() -> (ScriptedAgent, Authorizer, VerifiedMeshClient) {
    let agent = ScriptedAgent::default();
    let authorizer = Authorizer::start(agent.source(), "db");
    agent.set_response_and_wait(POLICY_PATH, 404, 0, Value::Null).await;
    (agent, authorizer, client("web", ""))
}

#[tokio::test(start_paused = true)]
async fn the_last_intentions_apply_during_an_outage_until_the_proxy_token_is_rejected() {
    let agent = ScriptedAgent::default();
    let authorizer = Authorizer::start(agent.source(), "db");
    let entry =
        json!({"Kind": "service-intentions", "Name": "db", "Fields": {"Sources": [{"Name": "api", "Action": "deny"}]}});
    agent.set_response_and_wait(POLICY_PATH, 200, 1, json!({"DefaultAllow": true, "Entries": [entry]})).await;
    agent.set_authorization_decision(500, 0, false).await;
    agent.set_response_and_wait(POLICY_PATH, 500, 0, Value::Null).await;
    for (name, peer, expected) in [("web", "", true), ("api", "", false), ("web", "deleted", false)] {
        assert_eq!(allows(&authorizer, &client(name, peer)).await, Ok(expected), "{name} {peer}");
    }

    agent.set_authorization_decision(403, 0, true).await;
    agent.set_response_and_wait(POLICY_PATH, 403, 0, Value::Null).await;
    assert_eq!(allows(&authorizer, &client("web", "")).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_denial_returns_for_a_caller_that_is_already_denied() {
    let (agent, authorizer, web) = setup_without_policy().await;
    agent.set_authorization_decision(200, 1, true).await;
    assert!(allows(&authorizer, &web).await.unwrap());
    agent.set_authorization_decision(200, 2, false).await;
    assert!(timeout(MINUTE, authorizer.wait_for_access_condition(&web, is_denied)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_proxy_keeps_using_cached_authorization_decisions_until_its_token_is_deleted() {
    let (agent, authorizer, web) = setup_without_policy().await;
    agent.set_authorization_decision(200, 1, true).await;
    assert!(allows(&authorizer, &web).await.unwrap());
    let mut revoked = Box::pin(authorizer.wait_for_access_condition(&web, is_denied));

    agent.set_authorization_decision(500, 0, false).await;
    assert!(timeout(MINUTE, &mut revoked).await.is_err());
    assert!(allows(&authorizer, &web).await.unwrap());
    assert!(allows(&authorizer, &client("api", "")).await.is_err());
    assert!(allows(&authorizer, &client("web", "east")).await.is_err());

    agent.set_authorization_decision(403, 0, true).await;
    assert!(timeout(MINUTE, revoked).await.is_ok());
    assert!(!allows(&authorizer, &web).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_removed_ca_root_is_no_longer_trusted_after_a_leaf_certificate_renewal() {
    let validity = Validity { from_ms: 0, until_ms: Env::real().clock.wall_ms() + 86_400_000 };
    let [(old_root, old_leaf), (new_root, new_leaf)] = ["old", "new"].map(|name| {
        let root = issue::mesh::create_mesh_root(name, "a.consul", 1, None, validity).unwrap();
        let signer = issue::SigningCa::read(root.certificate.as_bytes(), root.key.as_bytes()).unwrap();
        let names = CertificateNames {
            common_name: "web".to_owned(),
            uris: vec![service_spiffe_id("web").uri()],
            ..CertificateNames::default()
        };
        (json!({"RootCert": root.certificate}), signer.issue(&names, validity).unwrap())
    });
    let old_chain = [CertificateDer::from_pem_slice(old_leaf.certificate.as_bytes()).unwrap()];
    let agent = ScriptedAgent::default();
    let mut tasks = JoinSet::new();
    let identity = ProxyIdentity::watch(&mut tasks, agent.source(), Arc::new(SystemClock), "web");
    agent.set_response_and_wait("/v1/config/mesh/global", 404, 1, Value::Null).await;
    for (leaf_index, roots, is_trusted) in [(1, json!([new_root, old_root]), true), (2, json!([new_root]), false)] {
        agent.set_response_and_wait("/v1/agent/connect/ca/roots", 200, 1, json!({"Roots": roots})).await;
        let leaf = json!({"CertPEM": new_leaf.certificate, "PrivateKeyPEM": new_leaf.key});
        agent.set_response_and_wait("/v1/agent/connect/ca/leaf/web", 200, leaf_index, leaf).await;
        assert_eq!(
            identity.current_tls_config().await.unwrap().verify_chain_and_get_names(&old_chain, &SystemClock).is_ok(),
            is_trusted
        );
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_connections_share_one_request_for_remote_ca_roots() {
    const ROOTS_PATH: &str = "/v1/connect/ca/roots";
    let validity = Validity { from_ms: 0, until_ms: Env::real().clock.wall_ms() + 86_400_000 };
    let root = issue::mesh::create_mesh_root("remote", "a.consul", 1, None, validity).unwrap();
    let agent = ScriptedAgent::default();
    let cache = Arc::new(RemoteRootsCache::new(agent.source()));
    agent.set_response_and_wait("/v1/internal/connect/peer", 404, 0, Value::Null).await;
    for (round, (status, has_roots)) in [(500, false), (200, true), (500, true)].into_iter().enumerate() {
        agent.responses.send_modify(|responses| drop(responses.remove(ROOTS_PATH)));
        let mut connections = JoinSet::new();
        for cache in std::iter::repeat_n(Arc::clone(&cache), 20) {
            connections.spawn(async move { cache.roots_for_spiffe_id(&service_spiffe_id("web")).await.is_ok() });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        agent.set_response_and_wait(ROOTS_PATH, status, 1, json!({"Roots": [{"RootCert": root.certificate}]})).await;
        assert_eq!(connections.join_all().await, [has_roots; 20]);
        assert_eq!(agent.requested_paths.lock().iter().filter(|path| *path == ROOTS_PATH).count(), round + 1);
    }
}
