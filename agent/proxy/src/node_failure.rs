//! Ends the connections to an instance whose node has failed.
//!
//! A host that loses power closes no connection, so only the catalog can tell that no response will arrive. An instance
//! also leaves the list of healthy instances when it is drained, critical or deregistered, and may then finish its
//! requests. A second query tells these cases apart. It runs only while such an instance is still in use.

use agent_api::BlockingQuery;
use agent_runtime::env::Stream;
use tokio::sync::watch;

use crate::revocable::RevocableStream;
use crate::source::{Endpoint, next_value};

const NODE_FAILED_MESSAGE: &str = "the node of the instance has failed";

/// Tells the connections of one instance that its node has failed.
pub(crate) struct NodeFailure {
    tx: watch::Sender<bool>,
    /// Keeps the channel open for as long as the instance exists.
    rx: watch::Receiver<bool>,
}

impl Default for NodeFailure {
    fn default() -> NodeFailure {
        let (tx, rx) = watch::channel(false);
        NodeFailure { tx, rx }
    }
}

impl NodeFailure {
    /// Waits for a connection attempt, unless the node fails first.
    pub async fn unless_failed<T>(&self, attempt: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        tokio::select! {
            biased;
            () = self.until_failed() => Err(NODE_FAILED_MESSAGE.to_owned()),
            result = attempt => result,
        }
    }

    /// Makes a connection fail when the node fails.
    pub fn guard(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        Box::new(RevocableStream::new(stream, self.until_failed(), NODE_FAILED_MESSAGE))
    }

    /// Resolves once the node is known to have failed.
    fn until_failed(&self) -> impl Future<Output = ()> + use<> {
        let mut rx = self.rx.clone();
        async move {
            if rx.wait_for(|has_failed| *has_failed).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Watches the `failed` instances until they include `endpoint`, or the instance and its connections are gone.
    pub fn watch(&self, mut failed: BlockingQuery<Vec<Endpoint>>, endpoint: &Endpoint) {
        // An instance may be dropped while the runtime shuts down.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (tx, Endpoint { host, port, .. }) = (self.tx.clone(), endpoint.clone());
        runtime.spawn(async move {
            let is_instance = |other: &Endpoint| other.host == host && other.port == port;
            let listed = async { while !next_value(&mut failed, "failed instances").await.iter().any(is_instance) {} };
            tokio::select! {
                biased;
                () = tx.closed() => {}
                () = listed => {
                    tracing::warn!(host, port, "closing the connections to an instance because its node has failed");
                    tx.send_replace(true);
                }
            }
        });
    }
}
