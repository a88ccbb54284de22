//! Forwards a request from a client agent to a server, and falls back on cached responses.

use std::time::Duration;

use agent_api::Rejection;
use agent_cluster::client::{AttemptError, ForwardError, ImportGate, Servers};
use agent_cluster::rpc::forward::{DECLINED_HEADER, buffer_for_caching};
use agent_cluster::rpc::frame::ProxyAddress;
use agent_cluster::rpc::tunnel::TunnelTarget;
use agent_cluster::rpc::{CallError, HttpHead, RequestHead, TrafficLane};
use agent_cluster::wan::UNSTREAMED_BODY_BYTES_MAX;
use agent_core::forwarding::{Attempt, Policy};
use agent_http::Content;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::Stream;
use agent_wan_rules::target::RemoteTarget;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::{classify_error_response, declaration_of, is_cacheable, is_request_token_rejected};
use crate::migration::import_gate;
use crate::read::{Consistency, ReadOptions};
use crate::routes::{RouteKind, remote_datacenter};
use crate::{ClientApi, question_of};

impl ClientApi {
    /// Forwards a request to a server.
    ///
    /// # Errors
    /// 500 with Consul's message if no server responds.
    pub(crate) async fn forward_to_server(&self, request: &Request) -> Result<Response, ApiError> {
        let servers = &self.servers;
        let (mut needs, kind) = declaration_of(request);
        let started = Instant::now();
        if kind == RouteKind::AgentsOnly {
            return Err(permission_denied_error("this route is only for agents"));
        }
        let options = match request.method {
            Method::GET => ReadOptions::parse(self, request).ok(),
            _ => None,
        };
        let is_cached = is_cacheable(request, kind) && self.access.settings.may_serve_cached_responses();
        let question = options.as_ref().filter(|_| is_cached).map(|_| question_of(request));
        let is_remote = remote_datacenter(self, request).is_some();
        let is_stale = accepts_stale(options.as_ref());
        let is_blocking = options.as_ref().is_some_and(|options| options.index > 0);
        if is_remote || is_blocking {
            needs = needs.without_urgency();
        }
        needs.needs_leader &= !is_stale;
        let policy = Policy::for_route(needs, hold_time(servers, options.as_ref(), question.as_deref()), is_blocking);
        let lane = TrafficLane::for_http_request(needs.urgency, policy, &request.body);
        let works_without_leader = is_remote || is_stale || request.has_parameter("stale") || kind == RouteKind::Status;
        let gate = if servers.is_expecting_import() { import_gate(self, request) } else { ImportGate::Wait };
        let budget = &self.shedding.responses;
        let answered = servers.forward(policy, gate, |Attempt { to, may_decline, .. }| {
            let mut head = HttpHead::of(request, &self.identity.node_name);
            if may_decline && !works_without_leader {
                head = head.with_permission_to_decline();
            }
            if let Some(wait) = request.remaining_wait(started.elapsed()) {
                head = head.with_wait(wait);
            }
            let head = RequestHead::Http(head.with_flow_control(request, budget));
            async move {
                let response = servers.pool.forward_http_on_lane(to, lane, &head, request.body.clone()).await?;
                // An error of another datacenter says nothing about the server that has passed it on.
                match server_failure(&response).filter(|_| !is_remote) {
                    Some(failure) => Err(failure),
                    None if is_remote && response.body.length() >= Some(UNSTREAMED_BODY_BYTES_MAX) => Ok(response),
                    None if matches!(response.body, Content::Whole(_)) => Ok(response),
                    None => Ok(Box::pin(buffer_for_caching(response, budget)).await?),
                }
            }
        });
        let answered = answered.await.map_err(|failure| to_api_error(&failure));
        // A server rejects even stale reads while it catches up after a power failure, also in another datacenter.
        let has_failed = |response| classify_error_response(response) == Some(Rejection::NoLeader);
        if is_stale
            && answered.as_ref().map_or(true, has_failed)
            && let Some((seen, age_ms)) = question.as_ref().and_then(|question| servers.seen.cached_response(question))
        {
            return Ok(seen.into_response_with_age(age_ms));
        }
        let response = answered?;
        if !is_remote && is_request_token_rejected(request, &response) {
            self.evict_token_caches(request.authorizer.token());
        }
        if let Some(question) = question {
            servers.seen.cache_response(&question, &response);
        }
        Ok(response)
    }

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
        let open = |server| async move {
            match self.servers.pool.tunnel(server, place, proxy).await {
                Err(error @ CallError::NotSent(_)) => Err(error),
                // The server has received the request, so it may be healthy even if it could not reach the proxy.
                // Return such an error inside `Ok`, so that `call_with_retries` does not mark the server as failed.
                other => Ok(other.map_err(|error| error.to_string())),
            }
        };
        self.servers.call_with_retries(Policy::ONE_ROUND, open).await.map_err(|failure| failure.to_string())?
    }
}

fn to_api_error(failure: &ForwardError) -> ApiError {
    match failure {
        ForwardError::AwaitsImport => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, failure.to_string()),
        _ => ApiError::internal(failure.to_string()),
    }
}

fn accepts_stale(options: Option<&ReadOptions>) -> bool {
    options.is_some_and(|options| options.consistency == Consistency::Stale)
}

/// Recognizes a failure that is specific to the responding server. Another server might succeed.
fn server_failure(response: &Response) -> Option<AttemptError> {
    match classify_error_response(response)? {
        _ if response.headers.contains_key(DECLINED_HEADER) => Some(AttemptError::Declined),
        Rejection::NoLeader | Rejection::ServerStopped => {
            Some(AttemptError::NoLeader(String::from_utf8_lossy(response.body_bytes()).into_owned()))
        }
        _ => None,
    }
}

/// Returns how long a request waits for a server. A query that accepts a cached response does not wait, unless it blocks
/// for newer data.
fn hold_time(servers: &Servers, options: Option<&ReadOptions>, question: Option<&str>) -> Duration {
    let kept = question.filter(|_| accepts_stale(options)).and_then(|question| servers.seen.cached_response(question));
    match (kept, options.filter(|options| options.index > 0)) {
        (Some((seen, _)), Some(options)) if seen.index() == Some(options.index) => options.wait,
        (Some(_), _) => Duration::ZERO,
        (None, _) => servers.hold_time,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use agent_cluster::acl::AccessControl;
    use agent_cluster::rpc::{PeerIdentity, Pool};
    use agent_http::message::response::names;
    use agent_runtime::env::Env;
    use agent_runtime::telemetry::{Metrics, NamingConfig};
    use bytes::Bytes;
    use hyper::header::HeaderMap;

    use super::*;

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
        let held = |options: &ReadOptions| hold_time(&servers, Some(options), Some(&question));
        // Nothing is cached yet, so the request waits for a server.
        assert_eq!(held(&options(Consistency::Stale, 0)), REQUEST_HOLD_TIME);
        servers.seen.cache_response(&question, &response_with_index(5));
        assert_eq!(held(&options(Consistency::Stale, 0)), Duration::ZERO);
        assert_eq!(held(&options(Consistency::Stale, 4)), Duration::ZERO);
        assert_eq!(held(&options(Consistency::Stale, 5)), Duration::from_secs(300));
        assert_eq!(held(&options(Consistency::Default, 0)), REQUEST_HOLD_TIME);
    }
}
