//! Inbound traffic: authenticates the caller with mTLS, checks intentions, and forwards to the local service.

pub(crate) mod authorizer;
mod dead_callers;
mod jwks;
mod local;
mod remote;
mod request;

use std::sync::Arc;

use agent_mesh_rules::access::ConnectionAccess;
use agent_mesh_rules::routing::{InboundSettings, Protocol};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use parking_lot::Mutex;
use rustls::server::Acceptor;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use self::authorizer::{Authorizer, VerifiedMeshClient};
use self::dead_callers::DeadCallerDetector;
pub(crate) use self::dead_callers::enable_keepalive_probes;
use self::jwks::RemoteKeys;
pub(crate) use self::local::{LocalService, PlaintextConnector};
use self::request::InboundRequestHandler;
use crate::counter::ConcurrencyCounter;
use crate::http::{self, Connect};
use crate::listener::{Caller, DRAIN_TIMEOUT, Shutdown};
use crate::rare_event::rare_event;
use crate::{Context, HANDSHAKE_TIMEOUT, INBOUND_HANDSHAKE_TIMEOUT, TLS_BUFFER_LIMIT, copy_both_ways};

/// Forwards traffic from other services to one service. Dropping it stops its queries.
pub(crate) struct InboundProxy {
    context: Arc<Context>,
    authorizer: Authorizer,
    keys: RemoteKeys,
    connections: Arc<ConcurrencyCounter>,
    dead_callers: DeadCallerDetector,
    local: Mutex<Arc<LocalService>>,
}

impl InboundProxy {
    pub fn start(context: &Arc<Context>, service: Arc<dyn Connect>) -> Arc<InboundProxy> {
        Arc::new(InboundProxy {
            context: Arc::clone(context),
            authorizer: Authorizer::start(Arc::clone(&context.host.source), &context.service),
            keys: RemoteKeys::default(),
            connections: Arc::default(),
            dead_callers: DeadCallerDetector::default(),
            local: Mutex::new(Arc::new(LocalService::new(service, InboundSettings::default()))),
        })
    }

    /// Changes the service's address and settings. The change applies to new requests and new TCP connections.
    pub fn reconfigure(&self, service: Arc<dyn Connect>, config: InboundSettings) {
        let mut local = self.local.lock();
        *local = Arc::new(local.with_settings(service, config));
    }

    fn local_service(&self) -> Arc<LocalService> {
        Arc::clone(&self.local.lock())
    }

    /// Serves a new connection.
    pub async fn serve(self: Arc<Self>, stream: Box<dyn Stream>, caller: Caller, shutdown: Shutdown) {
        let Ok(settings) = self.context.settings().await else { return };
        let limit = settings
            .effective_inbound_settings(self.local_service().config)
            .handshake_timeout
            .unwrap_or(INBOUND_HANDSHAKE_TIMEOUT);
        let hello = Box::pin(timeout(limit, LazyConfigAcceptor::new(Acceptor::default(), stream)));
        // Do not log a failure to read the `ClientHello`, because health checks connect without sending anything.
        let Some(start) = hello.await.ok().and_then(Result::ok).map(Box::new) else { return };
        self.serve_after_client_hello(start, caller, shutdown).await;
    }

    /// Serves a connection whose `ClientHello` has been read.
    ///
    /// `start` is large, so it is boxed. Otherwise it would be part of this function's future, and take up memory for
    /// as long as the connection is open.
    pub async fn serve_after_client_hello(
        self: Arc<Self>,
        start: Box<StartHandshake<Box<dyn Stream>>>,
        caller: Caller,
        shutdown: Shutdown,
    ) {
        let service = &self.context.service;
        tokio::select! {
            biased;
            () = self.dead_callers.until_caller_is_dead(caller) => {
                let client = caller.address.map(|address| address.to_string());
                tracing::warn!(service, client, "closing the connection of a caller that has stopped responding");
            }
            served = Box::pin(self.serve_connection(start, caller, shutdown)) => {
                if let Err(error) = served {
                    tracing::debug!(service, error, "inbound proxy connection failed");
                }
            }
        }
    }

    async fn serve_connection(
        self: &Arc<Self>,
        start: Box<StartHandshake<Box<dyn Stream>>>,
        caller: Caller,
        shutdown: Shutdown,
    ) -> Result<(), String> {
        let service = &self.context.service;
        let settings = self.context.settings().await?.effective_inbound_settings(self.local_service().config);
        // For HTTP/1.1, `max_connections` applies to the proxy's connections to the service, and excess requests wait
        // in a queue. It does not apply to the connections from callers, because one caller's idle connection would
        // then lock out the others.
        let limit = settings.max_connections.filter(|limit| *limit == 0 || settings.protocol != Some(Protocol::Http));
        // Rejecting before the handshake lets the caller try another instance.
        let Some(_slot) = self.connections.try_acquire_slot(limit) else {
            tracing::warn!(service, limit, "connection rejected: the proxy has reached its inbound connection limit");
            drop(start);
            self.dead_callers.find_dead_callers(&self.context.host.env).await;
            return Ok(());
        };
        let is_http = settings.protocol.unwrap_or_default() != Protocol::Tcp;
        // The caller's stream reports no progress, so only fetching the CA roots of its datacenter extends the limit.
        let limit = settings.handshake_timeout.unwrap_or(INBOUND_HANDSHAKE_TIMEOUT);
        let handshake = silence::timeout(limit, self.authenticate(start, is_http));
        let (stream, client) = Box::pin(handshake).await.map_err(|_| "the TLS handshake timed out")??;
        let (access, revision) = self.authorizer.access_for_client(&client).await?;
        let denial = match &access {
            ConnectionAccess::Deny(reason) => Some(reason.as_str()),
            ConnectionAccess::PerRequest(_) if !is_http => {
                Some("the intention checks requests, but the service's protocol is tcp")
            }
            _ => None,
        };
        if let Some(reason) = denial {
            tracing::info!(service, from = client.id.uri(), reason, "Connection refused");
        }
        if is_http {
            let requests = Arc::new(InboundRequestHandler::new(Arc::clone(self), client));
            self.serve_http(stream, requests, denial.is_none().then_some(revision), caller, shutdown).await;
        } else if denial.is_none() {
            let local = self.local_service().connect(&settings).await?;
            tokio::select! {
                biased;
                () = self.authorizer.wait_for_access_condition(&client, |access, _| !matches!(access, ConnectionAccess::Allow)) => {}
                () = copy_both_ways(stream, local) => {}
            }
        }
        Ok(())
    }

    async fn authenticate(
        &self,
        start: Box<StartHandshake<Box<dyn Stream>>>,
        is_http: bool,
    ) -> Result<(Box<dyn Stream>, VerifiedMeshClient), String> {
        let identity = &self.context.identity;
        let tls = identity.current_tls_config().await?;
        let mut secured = start.into_stream(Arc::clone(&tls.incoming)).await.map_err(|error| error.to_string())?;
        // Limit the TLS buffer only for protocols other than HTTP. HTTP has its own backpressure, and the larger
        // default buffer saves CPU time during a fast download.
        if !is_http {
            secured.get_mut().1.set_buffer_limit(TLS_BUFFER_LIMIT);
        }
        let verified = identity.verify(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
        let id = verified.services.into_iter().next().ok_or("the client certificate has no service identity")?;
        Ok((Box::new(secured), VerifiedMeshClient { id, peer: verified.peer }))
    }

    /// Serves an HTTP connection, and authorizes each request when it starts.
    ///
    /// A long-lived request, such as a WebSocket, must not outlive its authorization:
    ///
    /// - If the caller becomes denied, the request ends at once.
    /// - If the rules for the caller's requests change, the request ends after a drain period.
    ///
    /// To detect a change, the function compares the current revision of the intentions with `admitted`, their revision
    /// when the connection was accepted. `admitted` is `None` if the caller was denied. Such a caller stays connected
    /// only long enough to receive its 403 response.
    async fn serve_http(
        &self,
        stream: Box<dyn Stream>,
        requests: Arc<InboundRequestHandler>,
        mut admitted: Option<u64>,
        caller: Caller,
        listener: Shutdown,
    ) {
        let (guard, shutdown) = Shutdown::channel();
        let client = &requests.client;
        let is_denied = |access: &ConnectionAccess, _: u64| matches!(access, ConnectionAccess::Deny(_));
        let supervised = async {
            if admitted.is_none() {
                let allowed = self.authorizer.wait_for_access_condition(client, |access, revision| {
                    admitted = (!is_denied(access, revision)).then_some(revision);
                    admitted.is_some()
                });
                let Ok(()) = timeout(HANDSHAKE_TIMEOUT, allowed).await else { return };
            }
            let is_outdated = |access: &ConnectionAccess, revision: u64| match access {
                ConnectionAccess::Allow => false,
                ConnectionAccess::PerRequest(_) => Some(revision) != admitted,
                ConnectionAccess::Deny(_) => true,
            };
            tokio::select! {
                biased;
                () = listener.until_requested() => {}
                () = self.authorizer.wait_for_access_condition(client, is_outdated) => {}
            }
            drop(guard);
            // Let open requests finish until `DRAIN_TIMEOUT`, or until the caller is denied. A timeout is not an error.
            let _ = timeout(DRAIN_TIMEOUT, self.authorizer.wait_for_access_condition(client, is_denied)).await;
        };
        tokio::select! {
            biased;
            () = rare_event(supervised) => {}
            () = http::serve(stream, caller, requests.clone(), shutdown) => {}
        }
    }
}
