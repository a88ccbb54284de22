//! Ends the connections to an instance whose node has failed.
//!
//! A host that loses power does not close its connections, so the proxy learns of the failure only from the catalog.
//! The list of healthy instances is not enough, because an instance also leaves that list when it is drained, critical
//! or deregistered, and such an instance is allowed to finish its requests. A second query therefore lists the
//! instances on failed nodes. That query runs only while the proxy still uses an instance that has left the healthy
//! list.

use agent_api::BlockingQuery;
use agent_runtime::env::Stream;
use tokio::sync::watch;

use crate::revocable_stream::RevocableStream;
use crate::source::{Endpoint, next_value};

const NODE_FAILED_MESSAGE: &str = "the node of the instance has failed";

/// Tells the connections of one instance that its node has failed.
pub(crate) struct NodeFailureSignal {
    tx: watch::Sender<bool>,
    /// Keeps the channel open for as long as this `NodeFailureSignal` exists.
    rx: watch::Receiver<bool>,
}

impl Default for NodeFailureSignal {
    fn default() -> NodeFailureSignal {
        let (tx, rx) = watch::channel(false);
        NodeFailureSignal { tx, rx }
    }
}

impl NodeFailureSignal {
    /// Waits for a connection attempt, unless the node fails first.
    pub async fn run_unless_node_fails<T>(
        &self,
        attempt: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            () = self.until_failed() => Err(NODE_FAILED_MESSAGE.to_owned()),
            result = attempt => result,
        }
    }

    /// Makes a connection fail when the node fails.
    pub fn wrap_stream(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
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

    /// Spawns a task that waits until the node of the instance at `endpoint` fails. The task then makes all connections
    /// to that instance fail.
    ///
    /// The task detects the failure when `endpoint` appears in the results of `failed`, a query for the instances on
    /// failed nodes. It stops early if the instance and its connections have been dropped.
    pub fn watch_for_failure(&self, mut failed: BlockingQuery<Vec<Endpoint>>, endpoint: &Endpoint) {
        // This method is also called from a `Drop` implementation, which may run while the runtime shuts down.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let tx = self.tx.clone();
        let Endpoint { host, port, .. } = endpoint.clone();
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
