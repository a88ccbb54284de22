//! Inbound traffic: authenticates the caller with mTLS, checks intentions, and forwards to the local service.

pub(crate) mod authorizer;
mod dead_callers;
mod jwks;
mod local;
mod remote;
mod request;

use std::sync::Arc;

use agent_core::mesh::access::Access;
use agent_core::mesh::routing::{InboundSettings, Protocol};
use agent_runtime::env::Stream;
use parking_lot::Mutex;
use rustls::server::Acceptor;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use self::authorizer::{Authorizer, MeshClient};
use self::dead_callers::DeadCallerDetector;
pub(crate) use self::dead_callers::probe_idle_callers;
use self::jwks::RemoteKeys;
pub(crate) use self::local::{LocalService, PlaintextConnector};
use self::request::InboundRequestHandler;
use crate::counter::ConcurrencyCounter;
use crate::http::{self, Connect};
use crate::listener::{Caller, DRAIN_TIMEOUT, Shutdown};
use crate::{Context, HANDSHAKE_TIMEOUT, TLS_BUFFER_LIMIT, copy_both_ways};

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
        *local = Arc::new(local.reconfigured(service, config));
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
            .unwrap_or(HANDSHAKE_TIMEOUT);
        let hello = Box::pin(timeout(limit, LazyConfigAcceptor::new(Acceptor::default(), stream)));
        // Do not log a failure to read the `ClientHello`, because health checks connect without sending anything.
        let Some(start) = hello.await.ok().and_then(Result::ok).map(Box::new) else { return };
        self.serve_after_client_hello(start, caller, shutdown).await;
    }

    /// Serves a connection whose `ClientHello` has been read. `start` is boxed to save memory: each future that takes
    /// it as an argument reserves space for it until the connection ends.
    pub async fn serve_after_client_hello(
        self: Arc<Self>,
        start: Box<StartHandshake<Box<dyn Stream>>>,
        caller: Caller,
        shutdown: Shutdown,
    ) {
        let service = &self.context.service;
        tokio::select! {
            biased;
            () = self.dead_callers.until_found_dead(caller) => {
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
        let (service, settings) = (
            &self.context.service,
            self.context.settings().await?.effective_inbound_settings(self.local_service().config),
        );
        // For HTTP/1.1, do not limit the callers' connections here, because one caller's idle connection would lock out
        // the other callers. The limit applies to the proxy's connections to the service instead, and requests wait in
        // a queue when that limit is reached.
        let limit = settings.max_connections.filter(|limit| *limit == 0 || settings.protocol != Some(Protocol::Http));
        // Rejecting before the handshake lets the caller try another instance.
        let Some(_slot) = self.connections.try_acquire_slot(limit) else {
            tracing::warn!(service, limit, "connection rejected: the proxy has reached its inbound connection limit");
            drop(start);
            self.dead_callers.search(&self.context.host.env).await;
            return Ok(());
        };
        let is_http = settings.protocol.unwrap_or_default() != Protocol::Tcp;
        let handshake =
            timeout(settings.handshake_timeout.unwrap_or(HANDSHAKE_TIMEOUT), self.authenticate(start, is_http));
        let (stream, client) = Box::pin(handshake).await.map_err(|_| "the TLS handshake timed out")??;
        let (access, revision) = self.authorizer.access_for_client(&client).await?;
        let denial = match &access {
            Access::Deny(reason) => Some(reason.as_str()),
            Access::PerRequest(_) if !is_http => {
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
                () = self.authorizer.wait_for_access(&client, |access, _| !matches!(access, Access::Allow)) => {}
                () = copy_both_ways(stream, local) => {}
            }
        }
        Ok(())
    }

    async fn authenticate(
        &self,
        start: Box<StartHandshake<Box<dyn Stream>>>,
        is_http: bool,
    ) -> Result<(Box<dyn Stream>, MeshClient), String> {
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
        Ok((Box::new(secured), MeshClient { id, peer: verified.peer }))
    }

    /// Serves an HTTP connection, and authorizes each request when it starts.
    ///
    /// Also ends long-lived requests, such as WebSockets, that outlive their authorization. They end at once if the
    /// caller becomes denied, and after a drain period if the rules for the caller's requests change. `admitted` is the
    /// revision of the intentions that allowed the connection, or `None` if the caller was denied. A denied caller
    /// stays connected only long enough to receive its 403 response.
    async fn serve_http(
        &self,
        stream: Box<dyn Stream>,
        requests: Arc<InboundRequestHandler>,
        mut admitted: Option<u64>,
        caller: Caller,
        listener: Shutdown,
    ) {
        let (guard, shutdown) = Shutdown::channel();
        let (client, is_denied) = (&requests.client, |access: &Access, _: u64| matches!(access, Access::Deny(_)));
        let supervised = async {
            if admitted.is_none() {
                let allowed = self.authorizer.wait_for_access(client, |access, revision| {
                    admitted = Some(revision).filter(|_| !is_denied(access, revision));
                    admitted.is_some()
                });
                let Ok(()) = timeout(HANDSHAKE_TIMEOUT, allowed).await else { return };
            }
            let is_outdated = |access: &Access, revision: u64| match access {
                Access::Allow => false,
                Access::PerRequest(_) => Some(revision) != admitted,
                Access::Deny(_) => true,
            };
            tokio::select! {
                biased;
                () = listener.until_requested() => {}
                () = self.authorizer.wait_for_access(client, is_outdated) => {}
            }
            drop(guard);
            // A timeout is the normal end of the drain.
            let _ = timeout(DRAIN_TIMEOUT, self.authorizer.wait_for_access(client, is_denied)).await;
        };
        tokio::select! {
            biased;
            () = supervised => {}
            () = http::serve(stream, caller, requests.clone(), shutdown) => {}
        }
    }
}
