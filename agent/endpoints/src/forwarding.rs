//! Forwards HTTP requests: from a client agent to a server, and from a server to the leader, another datacenter or a
//! peer.
//!
//! This module decides which requests may be retried and how long they may take. While no server is reachable, a
//! `?stale` query receives the cached response, with its age in the headers.

use std::sync::Arc;
use std::time::Duration;

use agent_api::Rejection;
use agent_cluster::ServerError;
use agent_cluster::acl::{TokenLookupOutcome, TokenPermissions, UnknownToken, is_delegated_token};
use agent_cluster::client::{ForwardError, ImportGate, RetryPolicy, SLOW_SERVER_TIME, Servers};
use agent_cluster::rpc::forward::buffer_for_caching;
use agent_cluster::rpc::frame::ProxyAddress;
use agent_cluster::rpc::tunnel::TunnelTarget;
use agent_cluster::rpc::{CallError, HttpHead, RequestHead};
use agent_cluster::wan::{RemoteError, UNSTREAMED_BODY_BYTES_MAX};
use agent_compat::go::encode_query;
use agent_core::acl::ResolvedToken;
use agent_core::acl::{Access, Resource};
use agent_core::wan::target::RemoteTarget;
use agent_http::Content;
use agent_http::message::authorize::Authorizer;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::request::Delivery;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::WriteError;
use agent_runtime::env::Stream;
use agent_runtime::silence::timeout;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::body_cache::cache_key_suffix;
use super::fleet::release::HUB_CONTACT_PATH;
use super::mesh::proxy::SILENCE_PATH;
use super::migration::import_gate;
use super::read::{Consistency, ReadOptions};
use super::routes::{named_peer, remote_datacenter};
use super::{ClientApi, ServerApi, question_of};

impl ClientApi {
    /// Forwards a request to a server.
    ///
    /// # Errors
    /// 500 with Consul's message if no server responds.
    pub(crate) async fn forward_to_server(&self, request: &Request) -> Result<Response, ApiError> {
        // Only agents may use the endpoint that polls for view updates. Reject an HTTP client's request for it, because
        // after forwarding, the server would assume that this agent had sent the request itself.
        if request.path == agent_cluster::views::wire::VIEW_POLL_PATH {
            return Err(permission_denied_error("this route is only for agents"));
        }
        let servers = &self.servers;
        let options = match request.method {
            Method::GET => ReadOptions::parse(self, request).ok(),
            _ => None,
        };
        let is_cached = is_cacheable(request) && self.access.settings.may_serve_cached_responses();
        let question = options.as_ref().filter(|_| is_cached).map(|_| question_of(request));
        let is_remote = remote_datacenter(self, request).is_some();
        let retry_policy = retry_policy_for_request(servers, request, options.as_ref(), question.as_deref(), is_remote);
        let budget = &self.shedding.responses;
        let started = Instant::now();
        // If such a request is slow, later ones prefer another server. Lock holders such as Patroni cancel their
        // requests before any timeout of the agent, and would otherwise keep getting the same server.
        let is_urgent = !is_remote
            && options.as_ref().is_none_or(|options| options.index == 0)
            && ["/v1/kv/", "/v1/session/"].iter().any(|prefix| request.path.starts_with(prefix));
        // Other reads stay spread over the servers, because their results can be large.
        let needs_leader = match request.method {
            Method::GET | Method::HEAD => is_urgent && !accepts_stale(options.as_ref()),
            _ => !is_remote,
        };
        let leader = needs_leader.then(|| servers.shortcut_to_leader(retry_policy)).flatten();
        let gate = if servers.is_expecting_import() { import_gate(self, request) } else { ImportGate::Wait };
        let answered = servers.call_leader_first(leader, retry_policy, gate, |to| {
            let mut head = HttpHead::of(request, &self.identity.node_name).with_flow_control(request, budget);
            if let Some(wait) = request.remaining_wait(started.elapsed()) {
                head = head.with_wait(wait);
            }
            let (head, body) = (RequestHead::Http(head), request.body.clone());
            async move {
                let mut call = std::pin::pin!(servers.pool.forward_http(to, &head, body));
                let response = match timeout(if is_urgent { SLOW_SERVER_TIME } else { Duration::MAX }, &mut call).await
                {
                    Ok(response) => response?,
                    Err(_) => {
                        servers.mark_failed(to);
                        call.await?
                    }
                };
                // If the request was for another datacenter, the server only passed it on. Do not mark that server as
                // failed because of an error that came from the other datacenter.
                match server_failure_reason(&response).filter(|_| !is_remote) {
                    Some(Rejection::ServerStopped) if retry_policy.repeatable => {
                        Err(CallError::Lost("raft has stopped".to_owned()))
                    }
                    Some(_) => {
                        servers.mark_failed(to);
                        Ok(response)
                    }
                    None if is_remote && response.body.length() >= Some(UNSTREAMED_BODY_BYTES_MAX) => Ok(response),
                    None if matches!(response.body, Content::Whole(_)) => Ok(response),
                    None => Box::pin(buffer_for_caching(response, budget)).await,
                }
            }
        });
        match (answered.await, question) {
            (Ok(response), question) => {
                // Fall back to the cached response, because a server rejects even stale reads while it catches up after
                // a power failure.
                if accepts_stale(options.as_ref())
                    && server_failure_reason(&response) == Some(Rejection::NoLeader)
                    && let Some((seen, age_ms)) =
                        question.as_ref().and_then(|question| servers.seen.cached_response(question))
                {
                    return Ok(seen.into_response_with_age(age_ms));
                }
                if is_request_token_rejected(request, &response) && !is_remote {
                    self.evict_token_caches(request.authorizer.token());
                }
                if let Some(question) = question {
                    servers.seen.cache_response(&question, &response);
                }
                Ok(response)
            }
            (Err(failure), Some(question)) if accepts_stale(options.as_ref()) => servers
                .seen
                .cached_response(&question)
                .map(|(seen, age_ms)| seen.into_response_with_age(age_ms))
                .ok_or_else(|| to_api_error(&failure)),
            (Err(failure), _) => Err(to_api_error(&failure)),
        }
    }
}

impl ClientApi {
    /// Opens a connection through a server to a proxy outside this datacenter.
    ///
    /// # Errors
    /// No server could open the connection.
    pub async fn connect_to_remote_proxy(
        &self,
        to: RemoteTarget<'_>,
        proxy: &ProxyAddress<'_>,
    ) -> Result<Box<dyn Stream>, String> {
        let place = &match to {
            RemoteTarget::Datacenter(name) => TunnelTarget::Datacenter(name.to_owned()),
            RemoteTarget::Peer(name) => TunnelTarget::Peer(name.to_owned()),
        };
        let retry_policy = RetryPolicy { until: Instant::now(), repeatable: true, per_server_timeout: None };
        let open = |server| async move {
            match self.servers.pool.tunnel(server, place, proxy).await {
                Err(error @ CallError::NotSent(_)) => Err(error),
                // The server has received the request, so it may be healthy even if it could not reach the proxy.
                // Return such an error inside `Ok`, so that `call_with_retries` does not mark the server as failed.
                other => Ok(other.map_err(|error| error.to_string())),
            }
        };
        self.servers.call_with_retries(retry_policy, open).await.map_err(|failure| failure.to_string())?
    }
}

/// The time limit for refreshing cached permissions.
const PERMISSIONS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

fn build_permissions_lookup<'a>(agent: &'a str, token: &'a str) -> RequestHead<'a> {
    RequestHead::Http(HttpHead { method: "GET", uri: "/v1/internal/acl/rights?stale".into(), token, agent, peer: None })
}

impl ServerApi {
    /// Forwards a request to the leader while this server's disk accepts no writes. Returns `None` otherwise.
    pub(crate) async fn forward_to_leader_if_disk_faulty(
        &self,
        request: &Request,
    ) -> Option<Result<Response, ApiError>> {
        self.consensus.leader_if_local_disk_is_faulty()?;
        self.forward_to_leader(request).await
    }

    /// Fetches a token's permissions from the leader while this server cannot write to its disk. Returns `None` if the
    /// disk is writable, the token is a temporary token of a site connection, no other server is the leader, or the
    /// leader gives no usable response.
    pub(crate) async fn fetch_permissions_from_leader(
        &self,
        secret: &str,
    ) -> Option<Result<TokenPermissions, UnknownToken>> {
        let leader = self.consensus.leader_if_local_disk_is_faulty().filter(|_| !is_delegated_token(secret))?;
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let request = self.servers.forward_http(leader.address, &head, Bytes::new());
        decode_permissions(&Box::pin(timeout(PERMISSIONS_LOOKUP_TIMEOUT, request)).await.ok()?.ok()?)
    }
}

/// Decodes the response to a [`build_permissions_lookup`]. Returns `None` if the response contains neither permissions
/// nor an "unknown token" error.
fn decode_permissions(response: &Response) -> Option<Result<TokenPermissions, UnknownToken>> {
    if response.status != StatusCode::OK {
        return is_unknown_token(response).then_some(Err(UnknownToken));
    }
    let token = postcard::from_bytes::<Option<ResolvedToken>>(response.body_bytes()).ok()?;
    Some(Ok(token.map(Arc::new)))
}

impl ClientApi {
    /// Returns a token's permissions, from a server or the cache.
    ///
    /// # Errors
    /// There is no such token.
    pub async fn permissions(&self, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        let last = match self.access.fresh_cached_lookup(secret) {
            Ok(fresh) => return self.access.permissions_from_lookup(fresh),
            Err(last) => last,
        };
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let now = Instant::now();
        let (until, limit) = match &last {
            Some(_) => (now, PERMISSIONS_LOOKUP_TIMEOUT),
            None => (now + self.servers.hold_time, self.servers.hold_time),
        };
        let retry_policy = RetryPolicy { until, repeatable: true, per_server_timeout: Some(limit) };
        let answered = self
            .servers
            .call_with_retries(retry_policy, |to| self.servers.pool.forward_http(to, &head, Bytes::new()))
            .await;
        let lookup = match answered {
            Ok(response) if response.status == StatusCode::OK => {
                match postcard::from_bytes::<Option<ResolvedToken>>(response.body_bytes()) {
                    Ok(None) => return Ok(None),
                    Ok(Some(token)) if token.is_from_down_policy() => TokenLookupOutcome::Unreachable,
                    Ok(Some(token)) => TokenLookupOutcome::Found(Arc::new(token)),
                    Err(error) => {
                        tracing::warn!(%error, "could not decode the token permissions that a server sent");
                        TokenLookupOutcome::Unknown
                    }
                }
            }
            Ok(response) if is_unknown_token(&response) => {
                self.evict_token_caches(secret);
                return Err(UnknownToken);
            }
            // Servers that do not support ACLs lack this endpoint.
            Ok(response) if response.status == StatusCode::NOT_FOUND => return Ok(None),
            Ok(_) | Err(_) => TokenLookupOutcome::Unreachable,
        };
        self.access.record_lookup_result(secret, lookup)
    }

    /// Fetches a token's permissions without using or changing the cache. Returns `None` if no server gives a usable
    /// response.
    pub(crate) async fn fetch_current_permissions(
        &self,
        secret: &str,
    ) -> Option<Result<TokenPermissions, UnknownToken>> {
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let retry_policy = RetryPolicy {
            until: Instant::now(),
            repeatable: true,
            per_server_timeout: Some(PERMISSIONS_LOOKUP_TIMEOUT),
        };
        let request = |to| self.servers.pool.forward_http(to, &head, Bytes::new());
        decode_permissions(&self.servers.call_with_retries(retry_policy, request).await.ok()?)
    }

    /// Drops everything that is cached for a token that the servers no longer know.
    fn evict_token_caches(&self, secret: &str) {
        self.servers.seen.evict_by_query_suffix(&cache_key_suffix(secret));
        self.subscriptions.evict_token(secret);
        // Cache the token as unknown. The result is ignored, because it is always an `UnknownToken` error for this
        // input.
        let _ = self.access.record_lookup_result(secret, TokenLookupOutcome::Unknown);
    }
}

fn is_unknown_token(response: &Response) -> bool {
    classify_error_response(response) == Some(Rejection::UnknownToken)
}

/// Whether a response rejects the request's own token as unknown. The error message is not enough to decide this,
/// because the ACL API uses the same message for a missing record.
fn is_request_token_rejected(request: &Request, response: &Response) -> bool {
    is_unknown_token(response) && (!request.path.starts_with("/v1/acl/") || request.path == "/v1/acl/token/self")
}

impl ServerApi {
    /// Forwards a request to another datacenter. While that datacenter is unreachable, a `?stale` query receives the
    /// cached response.
    ///
    /// # Errors
    /// 500 with Consul's message if the datacenter is unknown or unreachable.
    pub async fn forward_to_datacenter(&self, datacenter: &str, request: &Request) -> Result<Response, ApiError> {
        let token = request.authorizer.token();
        // Only the remote datacenter can authorize this request, so answering from the cache means skipping that check.
        // The ACL down policy decides whether that is acceptable.
        let uses_cache = self.access.settings.may_serve_cached_responses() && !is_delegated_token(token);
        let result = match self.cache_options_for_read(request).filter(|_| uses_cache) {
            Some((query, allows_stale)) => {
                self.wan.forward_and_cache_read(datacenter, request, &query, allows_stale).await
            }
            None => self.wan.send_remote_http(RemoteTarget::Datacenter(datacenter), request, false).await,
        };
        let response = result.map_err(ApiError::internal)?;
        if is_request_token_rejected(request, &response) {
            self.wan.evict_responses_for_token(datacenter, token);
            self.subscriptions.views.evict_token(datacenter, token);
        }
        Ok(response)
    }

    /// Forwards a request that names this datacenter, or none, to the primary datacenter.
    pub(crate) async fn forward_to_primary(&self, primary: &str, request: &mut Request) -> Result<Response, ApiError> {
        if request.has_parameter("dc") {
            request.query.retain(|(name, _)| name != "dc");
            request.raw_query = Some(encode_query(&request.query));
        }
        self.forward_to_datacenter(primary, request).await
    }

    /// Forwards a request to another datacenter or a peer. A request for a peer must already be authorized.
    ///
    /// # Errors
    /// The same as for [`ServerApi::forward_to_datacenter`].
    pub(crate) async fn forward_to_datacenter_or_peer(
        &self,
        to: RemoteTarget<'_>,
        request: &Request,
    ) -> Result<Response, ApiError> {
        if let RemoteTarget::Datacenter(datacenter) = to {
            return self.forward_to_datacenter(datacenter, request).await;
        }
        let (cache, read) = (&self.wan.peer_cache, self.cache_options_for_read(request));
        let stale = || {
            read.as_ref().filter(|(_, allows_stale)| *allows_stale).and_then(|(query, _)| cache.cached_response(query))
        };
        let has_stale = stale().is_some();
        match self.wan.send_remote_http(to, request, has_stale).await {
            Ok(response) => {
                if let Some((query, _)) = &read {
                    cache.cache_response(query, &response);
                }
                Ok(response)
            }
            Err(error) => match stale().filter(|_| error != RemoteError::NoPath) {
                Some((cached, age_ms)) => Ok(cached.into_response_with_age(age_ms)),
                None => Err(ApiError::internal(error.to_string())),
            },
        }
    }

    /// Returns the cache key of a read, and whether the read accepts a stale response.
    fn cache_options_for_read(&self, request: &Request) -> Option<(String, bool)> {
        let options =
            (request.method == Method::GET && is_cacheable(request)).then(|| ReadOptions::parse(self, request))?;
        Some((question_of(request), options.ok()?.consistency == Consistency::Stale))
    }

    /// Lets the leader check the token of a KV write along with the write, which saves this follower the round trip of
    /// catching up. Returns `None` if the leader has not received the request, or if this server's own state or
    /// configuration would deny it.
    pub(crate) async fn forward_kv_write(&self, request: &mut Request) -> Option<Result<Response, ApiError>> {
        let (leader, lost) = self.consensus.remote_leader()?;
        let token = self.access.resolve_cached(&self.store, request.authorizer.token()).ok()?;
        let mut local = Authorizer::new(request.authorizer.token().to_owned());
        local.restrict_to_permissions(Ok(token.clone()));
        if request.has_parameter("recurse") || !local.allows(Access::Write, Resource::Key(request.path_after_route())) {
            return None;
        }
        // The audit log names the token.
        request.authorizer.restrict_to_permissions(Ok(token));
        let head = RequestHead::Http(HttpHead::of(request, &self.identity.node_name));
        let answer = tokio::select! {
            biased;
            answer = self.servers.forward_http(leader.address, &head, request.body.clone()) => Some(answer),
            () = lost => None,
        };
        match answer {
            Some(Ok(response)) => Some(Ok(response)),
            Some(Err(CallError::NotSent(_) | CallError::Refused(_))) => None,
            Some(Err(CallError::Lost(_))) | None => Some(Err(ServerError::from(WriteError::Unknown).into())),
        }
    }

    /// Forwards a request to the leader. Returns `None` if this server is the leader or there is no leader.
    ///
    /// # Errors
    /// The leader could not be reached.
    pub(crate) async fn forward_to_leader(&self, request: &Request) -> Option<Result<Response, ApiError>> {
        let leadership = self.consensus.leadership();
        let leader = leadership.leader.filter(|_| !leadership.is_self)?;
        let mut head = HttpHead::of(request, &self.identity.node_name);
        if request.delivery == Delivery::Streamed {
            head = head.with_flow_control(request, &self.shedding.responses);
        }
        let answer = self.servers.forward_http(leader.address, &RequestHead::Http(head), request.body.clone()).await;
        Some(answer.map_err(|error| ApiError::internal(format!("rpc error making call: {error}"))))
    }
}

fn to_api_error(failure: &ForwardError) -> ApiError {
    match failure {
        ForwardError::AwaitsImport => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, failure.to_string()),
        ForwardError::NoServers | ForwardError::Unreachable(_) | ForwardError::Unknown(_) => {
            ApiError::internal(failure.to_string())
        }
    }
}

/// Whether the response to a request may be cached. A request is not cached if it has the `since` parameter or reads a
/// chunk of a release file, because such requests are never repeated.
fn is_cacheable(request: &Request) -> bool {
    !request.has_parameter("since") && !request.path.starts_with(crate::fleet::release::CHUNK_PATH)
}

fn accepts_stale(options: Option<&ReadOptions>) -> bool {
    options.is_some_and(|options| options.consistency == Consistency::Stale)
}

/// Returns the reason for a failure that is specific to the responding server. Another server might succeed.
fn server_failure_reason(response: &Response) -> Option<Rejection> {
    classify_error_response(response).filter(|reason| matches!(reason, Rejection::NoLeader | Rejection::ServerStopped))
}

fn classify_error_response(response: &Response) -> Option<Rejection> {
    (!response.status.is_success()).then(|| Rejection::classify(response.status.as_u16(), response.body_bytes()))
}

/// Whether the server uses a WAN link to answer a request that names no other datacenter.
fn waits_for_wan(request: &Request) -> bool {
    named_peer(request).is_some() || request.path == SILENCE_PATH || request.path.starts_with(HUB_CONTACT_PATH)
}

/// Returns the retry policy of a request. A query that accepts a cached response does not wait for unreachable servers,
/// unless it blocks for newer data.
fn retry_policy_for_request(
    servers: &Servers,
    request: &Request,
    options: Option<&ReadOptions>,
    question: Option<&str>,
    is_remote: bool,
) -> RetryPolicy {
    let (now, hold_time) = (Instant::now(), servers.hold_time);
    let kept = question.filter(|_| accepts_stale(options)).and_then(|question| servers.seen.cached_response(question));
    let waits = options.filter(|options| options.index > 0);
    let until = match (kept, waits) {
        (Some((seen, _)), Some(options)) if seen.index() == Some(options.index) => now + options.wait,
        (Some(_), _) => now,
        (None, _) => now + hold_time,
    };
    // A renewal must not wait for a server that hangs or is cut off, because the session would expire meanwhile.
    if request.path.starts_with("/v1/session/renew/") && !is_remote {
        return RetryPolicy { until, repeatable: true, per_server_timeout: Some(hold_time / 2) };
    }
    let repeatable = matches!(request.method, Method::GET | Method::HEAD);
    // `per_server_timeout` must exceed `hold_time`, which is how long a server may wait for a leader before it
    // responds. Only the server sees the progress of a request to another datacenter, and limits that request itself.
    let per_server_timeout =
        (repeatable && waits.is_none() && !is_remote && !waits_for_wan(request)).then(|| hold_time + hold_time / 2);
    RetryPolicy { until, repeatable, per_server_timeout }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderMap;

    use super::*;
    use agent_cluster::acl::AccessControl;
    use agent_cluster::rpc::{PeerIdentity, Pool};
    use agent_http::message::response::names;
    use agent_runtime::env::Env;
    use agent_runtime::telemetry::{Metrics, NamingConfig};

    const REQUEST_HOLD_TIME: Duration = Duration::from_secs(7);

    fn no_servers() -> Arc<Servers> {
        let env = Env::real();
        let identity = PeerIdentity {
            datacenter: "dc1".into(),
            node: "c1".into(),
            cluster: Arc::new(|| None),
            tls: Arc::default(),
        };
        let metrics = Arc::new(Metrics::new(env.clock.clone(), NamingConfig::default(), &[]));
        Servers::new(
            env.clone(),
            Pool::new(env.clone(), identity),
            metrics,
            AccessControl::with_acls_disabled(env),
            REQUEST_HOLD_TIME,
            1 << 20,
        )
    }

    fn request(uri: &str) -> Request {
        let uri = uri.parse().expect("a URI");
        Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request")
    }

    fn options(consistency: Consistency, index: u64) -> ReadOptions {
        let wait = Duration::from_secs(300);
        ReadOptions { consistency, ..ReadOptions::blocking(index, wait) }
    }

    fn response_with_index(index: u64) -> Response {
        let mut response = Response::text(StatusCode::OK, "value");
        response.set_static_header(&names::INDEX, index.into());
        response
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_query_gets_the_cached_response_and_its_age() {
        let servers = no_servers();
        let question = question_of(&request("/v1/kv/a"));
        servers.seen.cache_response(&question, &response_with_index(5));
        tokio::time::advance(Duration::from_millis(2_500)).await;

        let asked = question_of(&request("/v1/kv/a?stale&index=3&wait=1s"));
        let (seen, age_ms) = servers.seen.cached_response(&asked).expect("it was seen");
        let response = seen.into_response_with_age(age_ms);

        let header = |name: &str| response.headers[name].to_str().expect("text").to_owned();
        assert_eq!(response.body_bytes(), b"value");
        assert_eq!((header("x-consul-lastcontact"), header("age")), ("2500".into(), "2".into()));
        assert_eq!((header("x-consul-knownleader"), header("x-consul-index")), ("false".into(), "5".into()));
        assert!(servers.seen.cached_response(&question_of(&request("/v1/kv/b?stale"))).is_none());
    }

    #[tokio::test]
    async fn a_cached_response_is_not_served_after_its_token_expires() {
        let servers = no_servers();
        for (expires_ms, is_served) in [(1, false), (u64::MAX, true)] {
            let mut response = response_with_index(5);
            response.set_static_header(&names::TOKEN_EXPIRES, expires_ms.into());
            servers.seen.cache_response("question", &response);
            assert_eq!(servers.seen.cached_response("question").is_some(), is_served);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_query_waits_for_a_server_only_if_the_cache_cannot_answer() {
        let servers = no_servers();
        let request = request("/v1/kv/a?stale");
        let question = question_of(&request);
        let held = |options: &ReadOptions| {
            let retry_policy = retry_policy_for_request(&servers, &request, Some(options), Some(&question), false);
            retry_policy.until - Instant::now()
        };
        // Nothing is cached yet, so the request waits for a server.
        assert_eq!(held(&options(Consistency::Stale, 0)), REQUEST_HOLD_TIME);
        servers.seen.cache_response(&question, &response_with_index(5));
        assert_eq!(held(&options(Consistency::Stale, 0)), Duration::ZERO);
        assert_eq!(held(&options(Consistency::Stale, 4)), Duration::ZERO);
        assert_eq!(held(&options(Consistency::Stale, 5)), Duration::from_secs(300));
        assert_eq!(held(&options(Consistency::Default, 0)), REQUEST_HOLD_TIME);
    }
}
