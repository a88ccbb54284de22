//! The built-in service mesh proxy, which forwards TCP connections between services over mTLS.
//!
//! ```text
//! a service ──▶ outbound.rs ══ TLS ══▶ inbound.rs ──▶ another service
//!                 │    └── destinations.rs: where to       │
//!                 └────────── identity.rs: who ────────────┘         elsewhere.rs: the same between data centres
//! ```
//!
//! All that one knows it asks of an agent, over HTTP or in process, and goes on with what it heard last while that does not answer.
//! [`definition`] reads what a proxy is to do off its registration; [`supervisor`] runs those of an agent's own services.

mod definition;
mod destinations;
mod elsewhere;
mod identity;
mod inbound;
mod limits;
mod outbound;
mod question;

use std::sync::Arc;
use std::time::Duration;

use agent_api::call::Caller;
use agent_runtime::env::{Env, ListenAddress, Stream};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::task::JoinSet;

pub use definition::{Inbound, ProxySpec, Upstream};

/// How many bytes are on their way each way of a connection.
const BUFFER_BYTES: usize = 16 << 10;

/// How long another proxy may take to prove who it is.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// How long open connections may go on when a proxy ends.
const DRAIN: Duration = Duration::from_secs(1);

/// Runs a proxy until `stop` resolves.
///
/// # Errors
/// It can't listen somewhere.
pub async fn run(
    api: Arc<dyn Caller>,
    env: &Env,
    what: &ProxySpec,
    stop: impl Future<Output = ()>,
) -> Result<(), String> {
    let mut tasks = JoinSet::new();
    let identity = identity::Identity::follow(&mut tasks, Arc::clone(&api), &what.service);
    let limits = limits::ConnectionLimits::watch(&mut tasks, Arc::clone(&api), &what.service);
    if let Some(inbound) = &what.inbound {
        let listener = listen(env, &inbound.listen).await?;
        tracing::info!(service = what.service, address = %listener.local_address(), to = inbound.local, "Proxy is listening for inbound connections");
        let lets_in =
            inbound::InboundAuthorizer::new(&mut tasks, Arc::clone(&api), env.clone(), identity.clone(), what);
        tasks.spawn(inbound::serve(listener, lets_in, inbound.clone(), limits.clone()));
    }
    for upstream in &what.upstreams {
        let listener = listen(env, &upstream.listen).await?;
        tracing::info!(service = what.service, address = %listener.local_address(), to = upstream.service, "Proxy is listening for upstream connections");
        let destinations = destinations::Destinations::follow(&mut tasks, Arc::clone(&api), upstream);
        tasks.spawn(outbound::serve(
            listener,
            Arc::clone(&api),
            env.clone(),
            identity.clone(),
            destinations,
            upstream.clone(),
            limits.clone(),
        ));
    }
    stop.await;
    // The tasks end with the set.
    Ok(())
}

async fn listen(env: &Env, address: &str) -> Result<Box<dyn agent_runtime::env::Listener>, String> {
    let parsed = address.parse().map_err(|_| format!("{address:?} is not a valid listen address: use IP:PORT"))?;
    env.network
        .listen(&ListenAddress::Tcp(parsed))
        .await
        .map_err(|error| format!("could not listen on {address}: {error}"))
}

/// Carries what comes on either connection to the other one until both have ended.
async fn carry(mut one: impl Stream, mut other: impl Stream) {
    // Who hangs up is nobody's fault.
    let _ = copy_bidirectional_with_sizes(&mut one, &mut other, BUFFER_BYTES, BUFFER_BYTES).await;
}
