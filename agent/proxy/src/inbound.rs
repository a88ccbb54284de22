//! Inbound connections: authenticates the client with mTLS and checks intentions.

use std::sync::Arc;

use agent_runtime::accept;
use agent_runtime::dial::connect;
use agent_runtime::env::{Env, Listener, Stream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::{
    CONNECT_TIMEOUT, ConnectionLimits, DRAIN, HANDSHAKE_TIMEOUT, Identity, Inbound, InboundAuthorizer, forward,
};

/// Forwards connections from other services to the local service.
pub(crate) struct InboundProxy {
    pub env: Env,
    pub identity: Identity,
    pub authorizer: InboundAuthorizer,
    pub inbound: Inbound,
}

impl InboundProxy {
    /// Accepts connections for as long as it is polled.
    pub async fn serve(self: Arc<Self>, listener: Box<dyn Listener>, mut limits: ConnectionLimits) {
        if !limits.loaded().await {
            return;
        }
        let admit = |open: &mut JoinSet<()>, stream: Box<dyn Stream>, _| {
            let limit = limits.inbound(&self.inbound);
            if open.len() >= limit {
                tracing::warn!(
                    service = self.authorizer.service,
                    limit,
                    "connection rejected: the proxy has reached its inbound connection limit"
                );
                return;
            }
            let proxy = Arc::clone(&self);
            open.spawn(async move {
                if let Err(error) = proxy.connection(stream).await {
                    tracing::debug!(service = proxy.authorizer.service, error, "inbound proxy connection failed");
                }
            });
        };
        accept::connections(listener, "an inbound proxy connection", admit, std::future::pending(), DRAIN).await;
    }

    async fn connection(&self, stream: Box<dyn Stream>) -> Result<(), String> {
        let tls = self.identity.current().await?;
        let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(Arc::clone(&tls.incoming)).accept(stream)).await;
        let secured = handshake.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
        let verified = self.identity.verify(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
        let client = verified.services.first().ok_or("the client certificate has no service identity")?;
        let Some(revoked) = self.authorizer.admit(client, &verified.peer).await? else { return Ok(()) };
        let service = connect(&self.env, &self.inbound.local, CONNECT_TIMEOUT).await?;
        tokio::select! {
            biased;
            () = revoked => {}
            () = forward(secured, service) => {}
        }
        Ok(())
    }
}
