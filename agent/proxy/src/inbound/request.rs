//! Authorizes each HTTP request of an inbound connection.

use std::sync::Arc;

use agent_mesh_rules::access::{ConnectionAccess, RequestRules};
use agent_runtime::env::BoxFuture;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};

use super::InboundProxy;
use super::authorizer::VerifiedMeshClient;
use super::local::{CLIENT_CERT_HEADER, mark_not_delivered};
use crate::context::Settings;
use crate::http::{
    Body, Handler, apply_request_header_changes, normalize_or_reject, remove_identity_headers, text_response,
    with_connection_close,
};
use crate::listener::Caller;

/// The response body for a denied request. It matches Envoy's text, which runbooks for Consul mention.
const ACCESS_DENIED_BODY: &str = "RBAC: access denied";

/// Handles the requests of one authenticated caller.
pub(super) struct InboundRequestHandler {
    proxy: Arc<InboundProxy>,
    pub client: VerifiedMeshClient,
    client_cert: Option<HeaderValue>,
}

impl Handler for InboundRequestHandler {
    fn serves_proxy(&self) -> bool {
        true
    }

    fn service(&self) -> Option<String> {
        Some(self.proxy.context.service.clone())
    }

    fn handle(self: Arc<Self>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let context = &self.proxy.context;
            let settings = match context.settings().await {
                Ok(settings) => settings,
                Err(error) => return self.unavailable_response(error),
            };
            let (mut head, mut body) = request.into_parts();
            let logged = settings.start_access_log_entry(&head);
            let response = match self.normalize_and_authorize(&mut head, &mut body, &settings).await {
                Some(rejection) => rejection,
                None => {
                    let in_flight = context.host.metrics.in_flight.try_acquire_slot(None);
                    let mut response = self.send_to_service(&settings, head, body).await;
                    response.body_mut().retain_until_end(in_flight);
                    response
                }
            };
            if let Some(entry) = logged {
                entry.write(&self.client.id.uri(), &context.service, &caller, response.status());
            }
            response
        })
    }
}

impl InboundRequestHandler {
    pub fn new(proxy: Arc<InboundProxy>, client: VerifiedMeshClient) -> InboundRequestHandler {
        // Omit a URI that contains separators. A remote CA chooses the names in its certificates, and could use
        // separators to inject fields into the header.
        let uri = Some(client.id.uri()).filter(|uri| !uri.contains([',', ';', '=', '"']));
        let client_cert = uri.and_then(|uri| HeaderValue::try_from(format!("URI={uri}")).ok());
        InboundRequestHandler { proxy, client, client_cert }
    }

    async fn send_to_service(&self, settings: &Settings, head: Parts, body: Body) -> Response<Body> {
        let context = &self.proxy.context;
        let local = self.proxy.local_service();
        let settings = settings.effective_inbound_settings(local.config);
        let search = self.proxy.dead_callers.monitor_callers_while_requests_wait(&context.host.env, &local);
        tokio::select! {
            biased;
            response = local.send(&context.service, &settings, head, body) => response,
            never = search, if settings.max_connections.is_some() => match never {},
        }
    }

    /// Normalizes and authorizes a request. If the request is rejected, returns the response to send to the caller.
    async fn normalize_and_authorize(
        &self,
        head: &mut Parts,
        body: &mut Body,
        settings: &Settings,
    ) -> Option<Response<Body>> {
        let normalization = settings.mesh.normalization;
        if let Some(rejection) = normalize_or_reject(head, normalization) {
            return Some(rejection);
        }
        remove_identity_headers(&mut head.headers);
        if let Some(value) = self.client_cert.clone().filter(|_| !normalization.sanitize_client_cert) {
            head.headers.insert(CLIENT_CERT_HEADER, value);
        }
        match self.proxy.authorizer.access_for_client(&self.client).await {
            Ok((ConnectionAccess::Allow, _)) => None,
            Ok((ConnectionAccess::PerRequest(rules), _)) => {
                Box::pin(self.enforce_request_rules(&rules, head, body)).await
            }
            Ok((ConnectionAccess::Deny(reason), _)) => {
                Some(with_connection_close(self.deny(StatusCode::FORBIDDEN, &reason)))
            }
            Err(error) => Some(self.unavailable_response(&error)),
        }
    }

    async fn enforce_request_rules(
        &self,
        rules: &RequestRules,
        head: &mut Parts,
        body: &mut Body,
    ) -> Option<Response<Body>> {
        // Allow only WebSocket upgrades. Any other protocol could carry further requests that bypass the proxy's
        // checks.
        if head.headers.get(UPGRADE).is_some_and(|protocol| !protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
            head.headers.remove(UPGRADE);
            head.headers.remove(CONNECTION);
        }
        let env = &self.proxy.context.host.env;
        match self.proxy.keys.authorize(env, &self.proxy.authorizer.remote_jwks(), rules, head).await {
            Ok(changes) => {
                apply_request_header_changes(&changes, head, body);
                None
            }
            Err(denial) => {
                Some(self.deny(StatusCode::from_u16(denial.status).unwrap_or(StatusCode::FORBIDDEN), &denial.reason))
            }
        }
    }

    fn deny(&self, status: StatusCode, reason: &str) -> Response<Body> {
        tracing::debug!(service = self.proxy.context.service, from = self.client.id.uri(), reason, "request denied");
        text_response(status, if status == StatusCode::UNAUTHORIZED { reason } else { ACCESS_DENIED_BODY })
    }

    fn unavailable_response(&self, error: &str) -> Response<Body> {
        let service = &self.proxy.context.service;
        tracing::warn!(service, error, "could not authorize a request");
        mark_not_delivered(
            text_response(StatusCode::SERVICE_UNAVAILABLE, "the proxy could not authorize the request"),
            service,
        )
    }
}
