//! Delivers connections and requests to the local service.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_mesh_rules::routing::{AttemptOutcome, InboundSettings, Protocol};
use agent_runtime::dial::connect;
use agent_runtime::env::{BoxFuture, Env, Stream};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

use crate::http::{
    Body, Connect, Deadline, OutgoingRequest, Pool, PoolLimits, WarningRateLimiter, run_until_deadline, text_response,
};
use crate::{CONNECT_TIMEOUT, NOT_DELIVERED_HEADER};

/// The header that identifies the authenticated caller to the service.
pub(super) const CLIENT_CERT_HEADER: HeaderName = HeaderName::from_static("x-forwarded-client-cert");

/// Opens plaintext TCP connections to an address of the form `HOST:PORT`.
pub(crate) struct PlaintextConnector(pub Env, pub String);

impl Connect for PlaintextConnector {
    fn connect(&self, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(connect(&self.0, &self.1, timeout))
    }
}

/// The service behind a proxy.
pub(crate) struct LocalService {
    address: Arc<dyn Connect>,
    /// The settings in the registration.
    pub config: InboundSettings,
    pool: Pool,
    log: WarningRateLimiter,
}

impl LocalService {
    pub fn new(address: Arc<dyn Connect>, config: InboundSettings) -> LocalService {
        LocalService { address, config, pool: Pool::for_application_server(), log: WarningRateLimiter::default() }
    }

    /// Returns a copy of this service with a new address and new settings. Connections that are already open count
    /// toward the copy's connection limit.
    pub fn with_settings(&self, address: Arc<dyn Connect>, config: InboundSettings) -> LocalService {
        LocalService { address, config, pool: self.pool.create_replacement_pool(), log: WarningRateLimiter::default() }
    }

    /// Whether any request waits because of the connection limit.
    pub fn has_waiting_requests(&self) -> bool {
        self.pool.has_waiting_requests()
    }

    pub async fn connect(&self, settings: &InboundSettings) -> Result<Box<dyn Stream>, String> {
        self.address.connect(settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT)).await
    }

    /// Sends a request to the service. A failure becomes a response with status 502, 503 or 504.
    pub async fn send(&self, service: &str, settings: &InboundSettings, head: Parts, body: Body) -> Response<Body> {
        let mut deadline = Deadline::new(settings.request_timeout, settings.idle_timeout);
        let protocol = settings.protocol.unwrap_or(Protocol::Http);
        let outgoing = OutgoingRequest::new(head, body, protocol, service, deadline.as_ref());
        let connect_timeout = settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT);
        let limits = PoolLimits { connect_timeout, max_connections: settings.max_connections };
        let sent = run_until_deadline(&mut deadline, pin!(self.pool.send(&*self.address, limits, &outgoing))).await;
        match sent {
            None => text_response(StatusCode::GATEWAY_TIMEOUT, "the request to the local service timed out"),
            Some(Ok(mut response)) => {
                response.headers_mut().remove(NOT_DELIVERED_HEADER);
                response.body_mut().set_deadline(deadline);
                response
            }
            Some(Err(failure)) if failure.outcome == AttemptOutcome::Reset => {
                failure.into_response(service, &outgoing, &self.log)
            }
            Some(Err(failure)) => mark_not_delivered(failure.into_response(service, &outgoing, &self.log), service),
        }
    }
}

/// Marks a response to show that the service did not receive the request, so the caller's proxy may safely try another
/// instance.
pub(super) fn mark_not_delivered(mut response: Response<Body>, service: &str) -> Response<Body> {
    if let Ok(service) = HeaderValue::from_bytes(service.as_bytes()) {
        response.headers_mut().insert(NOT_DELIVERED_HEADER, service);
    }
    response
}
