//! Listeners that keep trying to bind an occupied port, and that let open connections finish at shutdown.

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_runtime::accept;
use agent_runtime::env::{Env, ListenAddress, Listener, Stream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The maximum number of open connections on one listener, regardless of the configuration.
const CONNECTIONS_MAX: usize = 8192;

/// How long open connections may continue after a shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The first backoff after a failure to listen. It is short because a previous listener may be about to release the
/// port.
const INITIAL_BIND_BACKOFF: Duration = Duration::from_millis(10);

const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Why a listener could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// A bind address is malformed.
    #[error("{0:?} is not a valid listen address: use IP:PORT")]
    InvalidAddress(String),
    /// The address could not be bound.
    #[error("could not listen on {0}: {1}")]
    Bind(String, std::io::Error),
}

/// The client of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Caller {
    pub address: Option<SocketAddr>,
}

/// A request to stop accepting work. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Shutdown(watch::Receiver<()>);

/// Requests the shutdown when it is dropped.
pub(crate) struct ShutdownGuard {
    _tx: watch::Sender<()>,
}

impl Shutdown {
    pub fn channel() -> (ShutdownGuard, Shutdown) {
        let (_tx, rx) = watch::channel(());
        (ShutdownGuard { _tx }, Shutdown(rx))
    }

    pub fn is_requested(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(crate) async fn until_requested(&self) {
        // Nothing is ever sent on the channel, so this call returns, with an error, only when the guard is dropped.
        let _ = self.0.clone().changed().await;
    }
}

pub(crate) async fn bind(env: &Env, address: &str) -> Result<Box<dyn Listener>, ListenError> {
    let parsed = address.parse().map_err(|_| ListenError::InvalidAddress(address.to_owned()))?;
    env.network.listen(&ListenAddress::Tcp(parsed)).await.map_err(|error| ListenError::Bind(address.to_owned(), error))
}

/// Binds the address, retrying until that succeeds, and calls `opened` with the address and the listener. Then serves
/// connections as [`serve`] does.
pub(crate) async fn bind_and_serve<F: Future<Output = ()> + Send + 'static>(
    env: &Env,
    service: &str,
    address: &str,
    opened: impl FnOnce(&str, &dyn Listener),
    shutdown: Shutdown,
    connection: impl Fn(Box<dyn Stream>, Caller, Shutdown) -> F,
) {
    let listener = tokio::select! {
        biased;
        () = shutdown.until_requested() => return,
        listener = bind_when_free(env, service, address) => listener,
    };
    opened(address, &*listener);
    serve(listener, shutdown, connection).await;
}

/// Runs a task for each connection until `shutdown`, and then waits up to [`DRAIN_TIMEOUT`] for those tasks.
pub(crate) async fn serve<F: Future<Output = ()> + Send + 'static>(
    listener: Box<dyn Listener>,
    shutdown: Shutdown,
    connection: impl Fn(Box<dyn Stream>, Caller, Shutdown) -> F,
) {
    let address = listener.local_address();
    let for_connections = shutdown.clone();
    let admit = move |open: &mut JoinSet<()>, stream: Box<dyn Stream>, caller: Option<SocketAddr>| {
        if open.len() >= CONNECTIONS_MAX {
            tracing::warn!(%address, limit = CONNECTIONS_MAX, "connection rejected: the listener has too many connections");
            return;
        }
        open.spawn(connection(stream, Caller { address: caller }, for_connections.clone()));
    };
    let address = listener.local_address();
    let closed = async move {
        shutdown.until_requested().await;
        tracing::info!(%address, "Closing a proxy or gateway listener");
    };
    accept::accept_connections(listener, "a proxy connection", admit, closed, DRAIN_TIMEOUT).await;
}

async fn bind_when_free(env: &Env, service: &str, address: &str) -> Box<dyn Listener> {
    let mut backoff = Backoff::new(INITIAL_BIND_BACKOFF, BACKOFF_MAX);
    let mut has_warned = false;
    loop {
        match bind(env, address).await {
            Ok(listener) => return listener,
            Err(error) if backoff.delay() >= Duration::from_secs(1) && !has_warned => {
                tracing::warn!(service, %error, "could not open a proxy listener; retrying");
                has_warned = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
