//! Endpoints for leaf certificates and connection authorization.
//!
//! The agent generates the key and a server signs the public key. The agent caches a certificate for half of its
//! lifetime, or until the root changes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_core::mesh::authority::{ServiceName, leaf_renewal_ms};
use agent_core::mesh::intention::{Verdict, decide};
use agent_core::mesh::namespaced::Namespaced;
use agent_core::state::State;
use agent_core::state::tables::{Index, UnixMs};
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::decode::{first_value, text_of};
use agent_http::message::response::{Content, names};
use agent_http::message::{ApiError, Request, Response};
use agent_tls::issue::mesh::marks;
use agent_tls::issue::{Authority, Names, NewKey, Validity};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::authority::authority;
use super::root::{REPLACE, renewed};
use super::settings::{PEERING_DISABLED, default_decision};
use super::signing_limits::SigningLimits;
use crate::read::{Consistency, barrier, parse_wait};
use crate::routes::{Reach, Route, route};
use crate::view::time;
use crate::{Api, ServerApi, respond_to_agent};

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/connect/ca/leaf/" => show),
    route!(POST "/v1/agent/connect/authorize" => authorize).reaching(Reach::Here),
    route!(POST "/v1/internal/connect/sign" => sign).reaching(Reach::Ours),
];

/// Certificates hold from this long before they were made: clocks of small hosts are slow sometimes.
const EARLIER_MS: UnixMs = 60 * 60 * 1000;

/// How many services' certificates an agent keeps.
const KEPT_MAX: usize = 1024;

/// The longest time between two looks at the roots.
const LOOK: Duration = Duration::from_secs(60);

/// A certificate with its key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Leaf {
    /// The certificates from that of the service upwards, as PEM.
    chain: String,
    /// The key, as PEM: only the agent has it that made it.
    #[serde(default, skip_serializing)]
    key: String,
    uri: String,
    from_ms: UnixMs,
    until_ms: UnixMs,
    /// The index of the roots when it was requested.
    authority: Index,
    /// The index for blocking queries. A server sets it to the time of signing.
    index: Index,
    /// The period, by this agent's clock, in which the certificate is served from the cache.
    #[serde(skip)]
    fresh_ms: Range<UnixMs>,
}

/// The certificates that an agent keeps, by service.
#[derive(Default)]
pub struct Leaves {
    cached: Mutex<BTreeMap<String, Arc<Leaf>>>,
    /// Used only on servers.
    signing: SigningLimits,
}

impl Leaves {
    /// The expiry of every cached leaf certificate, by service.
    pub fn expiries(&self) -> Vec<(String, UnixMs)> {
        let cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.iter().map(|(service, leaf)| (service.clone(), leaf.until_ms)).collect()
    }

    fn find(&self, service: &str) -> Option<Arc<Leaf>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner).get(service).cloned()
    }

    /// Caches a new certificate. Its index grows even if the signing server's clock is behind.
    fn keep(&self, service: &str, leaf: Leaf) -> Arc<Leaf> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.len() >= KEPT_MAX && !cached.contains_key(service) {
            cached.clear();
        }
        let index = cached.get(service).map_or(0, |previous| previous.index + 1).max(leaf.index);
        let leaf = Arc::new(Leaf { index, ..leaf });
        cached.insert(service.to_owned(), Arc::clone(&leaf));
        leaf
    }
}

/// Asks a server, which may be this agent.
async fn ask(api: &Api, method: Method, target: &str, token: &str, body: Vec<u8>) -> Result<Response, ApiError> {
    let uri = target.parse().map_err(|_| ApiError::bad_request("invalid URL escape"))?;
    let request = Request::new(method, &uri, &HeaderMap::new(), Bytes::from(body), None)?;
    let request = Request { authorizer: Authorizer::new(token.to_owned()), ..request };
    let response = match api {
        Api::Server(server) => respond_to_agent(Arc::clone(server), request).await,
        Api::Client(client) => client.by_server(&request).await?,
    };
    match response.status {
        StatusCode::OK => Ok(response),
        status => Err(ApiError::new(status, String::from_utf8_lossy(response.whole()))),
    }
}

/// The index of the mesh's authority, once it is past `after` or the time is over.
async fn authority_index(api: &Api, after: Index, wait: Duration) -> Result<Index, ApiError> {
    let target = format!("/v1/connect/ca/roots?index={after}&wait={}ms", wait.as_millis().max(1));
    let response = ask(api, Method::GET, &target, "", Vec::new()).await?;
    let index = response.headers.get(&names::INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
    Ok(index.unwrap_or(1))
}

/// The certificate of a service under the authority of this index.
async fn current(api: &Api, service: &str, token: &str, authority: Index) -> Result<Arc<Leaf>, ApiError> {
    if let Some(kept) = api.leaves.find(service)
        && kept.authority == authority
        && kept.fresh_ms.contains(&api.env.clock.wall_ms())
    {
        return Ok(kept);
    }
    let key = NewKey::generate().map_err(ApiError::internal)?;
    let body = json!({"Service": service, "PublicKey": STANDARD.encode(key.public())});
    let response = ask(api, Method::POST, "/v1/internal/connect/sign", token, body.to_string().into_bytes()).await?;
    let Content::Whole(signed) = &response.body else {
        return Err(ApiError::internal("unexpected streaming response"));
    };
    let signed: Leaf = serde_json::from_slice(signed).map_err(|error| ApiError::internal(error.to_string()))?;
    let now_ms = api.env.clock.wall_ms();
    let fresh_ms = now_ms..leaf_renewal_ms(signed.index, signed.until_ms, now_ms);
    Ok(api.leaves.keep(service, Leaf { key: key.ec_pem(), fresh_ms, authority, ..signed }))
}

async fn show(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let service = request.rest();
    if service.is_empty() {
        return Err(ApiError::internal("URI must be either service or agent"));
    }
    request.require(Access::Write, Resource::Service(service))?;
    let (after, wait) = parse_wait(api, request)?;
    let deadline = Instant::now() + wait;
    let mut authority = authority_index(api, 0, Duration::ZERO).await?;
    let leaf = loop {
        let leaf = current(api, service, request.authorizer.token(), authority).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        if leaf.index > after || left.is_zero() {
            break leaf;
        }
        let now_ms = api.env.clock.wall_ms();
        let due = Duration::from_millis(leaf.fresh_ms.end.saturating_sub(now_ms));
        authority = authority_index(api, authority, left.min(due).min(LOOK)).await?;
    };
    let marks = marks(&leaf.chain).map_err(ApiError::internal)?;
    let view = json!({
        "SerialNumber": marks.serial, "CertPEM": leaf.chain, "PrivateKeyPEM": leaf.key, "Service": service,
        "ServiceURI": leaf.uri, "ValidAfter": time(leaf.from_ms), "ValidBefore": time(leaf.until_ms),
        "CreateIndex": leaf.index, "ModifyIndex": leaf.index,
    });
    let mut response = Response::json(request, api.limits.pretty, &view);
    response.header(&names::INDEX, leaf.index.into());
    response.header(&names::KNOWN_LEADER, HeaderValue::from_static("true"));
    response.header(&names::LAST_CONTACT, HeaderValue::from_static("0"));
    Ok(response)
}

/// Signs the key of a service.
async fn sign(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = first_value(&request.body).map_err(ApiError::bad_request)?;
    let service = text_of(&body, "Service");
    request.require(Access::Write, Resource::Service(service))?;
    let public_key =
        STANDARD.decode(text_of(&body, "PublicKey")).map_err(|error| ApiError::bad_request(error.to_string()))?;
    barrier(api, Consistency::Default).await?;
    let kept = renewed(api, authority(api).await?).await?;
    let (known, now_ms) = (&kept.content.known, api.env.clock.wall_ms());
    let root = known.active().ok_or_else(|| ApiError::internal("the mesh CA has no root certificate"))?;
    if root.until_ms <= now_ms {
        return Err(ApiError::internal(format!(
            "the mesh root certificate expired at {}: {REPLACE}",
            time(root.until_ms)
        )));
    }
    let _permit = api.leaves.signing.admit(&known.config, api.env.now())?;
    let trust_domain = known.trust_domain.clone();
    let short = trust_domain.split('-').next().unwrap_or_default();
    let common_name: String = format!("{service}.svc.default.{short}.consul").chars().take(64).collect();
    let datacenter = api.identity.datacenter.clone();
    let uri = ServiceName { trust_domain, datacenter, service: service.to_owned() }.uri();
    let names = Names { common_name, uris: vec![uri.clone()], ..Names::default() };
    let validity = Validity {
        from_ms: now_ms.saturating_sub(EARLIER_MS) / 1000 * 1000,
        until_ms: now_ms.saturating_add(known.leaf_ttl_ms()).min(root.until_ms) / 1000 * 1000,
    };
    let signer =
        Authority::read(root.certificate.as_bytes(), root.private_key.as_bytes()).map_err(ApiError::internal)?;
    let certificate = signer.sign(&public_key, &names, validity).map_err(ApiError::bad_request)?;
    let signed = Leaf {
        chain: format!("{certificate}{}", root.vouched),
        key: String::new(),
        uri,
        from_ms: validity.from_ms,
        until_ms: validity.until_ms,
        authority: kept.modify_index,
        // Time goes on where nothing is written.
        index: now_ms,
        fresh_ms: 0..0,
    };
    Ok(Response::json(request, false, &signed))
}

/// Whether a service may let in whoever shows a certificate.
async fn authorize(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let bad = |why: &str| ApiError::bad_request(format!("Bad request: {why}"));
    let body: Value = first_value(&request.body).map_err(|why| bad(&format!("Request decode failed: {why}")))?;
    let target = text_of(&body, "Target");
    if target.is_empty() {
        return Err(bad("Target service must be specified"));
    }
    let client = ServiceName::parse(text_of(&body, "ClientCertURI"));
    let client = client.ok_or_else(|| bad("ClientCertURI not a valid Connect identifier"))?;
    request.require(Access::Write, Resource::Service(target))?;
    barrier(api, Consistency::Default).await?;
    let peer = api.store.read(|state: &State| state.peer_of(&client.trust_domain)).map(|peer| peer.name);
    // The peer whose roots the proxy verified the certificate with. Without this check, the services of a deleted
    // peer would be treated as local services with the same names.
    let verified_peer = text_of(&body, "Peer");
    let (by_default, default_reason) = default_decision(api, request);
    let verdict = api.store.read(|state: &State| match &peer {
        peer if !verified_peer.is_empty() && peer.as_deref() != Some(verified_peer) => {
            Verdict { allowed: false, reason: format!("the peering with {verified_peer} was deleted") }
        }
        Some(_) if api.limits.mesh.peering_disabled => Verdict { allowed: false, reason: PEERING_DISABLED.to_owned() },
        Some(peer) if !state.exports(peer, target) => {
            Verdict { allowed: false, reason: format!("{target} is not exported to peer {peer}") }
        }
        peer => {
            let (source, target) = (Namespaced::new("", &client.service), Namespaced::new("", target));
            decide(state, &source, peer.as_deref().unwrap_or_default(), &target, by_default)
        }
    });
    let reason = if verdict.reason.is_empty() { default_reason } else { &verdict.reason };
    let view = json!({"Authorized": verdict.allowed, "Reason": reason});
    Ok(Response::json(request, api.limits.pretty, &view))
}
