//! Reload and leave requests from the API and from signals.
//!
//! A request is sent to the agent's main loop, which returns the result.

use tokio::sync::{mpsc, oneshot};

/// The capacity of the request queue. Senders wait when it is full.
const CONTROL_QUEUE_MAX: usize = 16;

/// A request to the main loop.
#[derive(Debug)]
pub enum ControlRequest {
    /// Reloads the configuration and applies the settings that can change at runtime.
    Reload {
        /// The result. An error describes the invalid configuration, and means that nothing was changed.
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Leaves the datacenter gracefully and exits successfully.
    Leave {
        /// Completed when the agent has left and is about to exit.
        reply: oneshot::Sender<Result<(), String>>,
    },
}

/// Sends requests to the main loop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ControlHandle {
    requests: mpsc::Sender<ControlRequest>,
}

/// The reason that a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The request failed, possibly after a part of it was applied.
    #[error("{0}")]
    Failed(String),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
}

/// Creates a handle and its receiver.
pub fn channel() -> (ControlHandle, mpsc::Receiver<ControlRequest>) {
    let (requests, receiver) = mpsc::channel(CONTROL_QUEUE_MAX);
    (ControlHandle { requests }, receiver)
}

impl ControlHandle {
    /// Reloads the configuration.
    ///
    /// # Errors
    /// [`ControlError::Failed`] describes the invalid configuration, or names the restrictions that need a restart.
    pub async fn reload(&self) -> Result<(), ControlError> {
        self.request(|reply| ControlRequest::Reload { reply }).await
    }

    /// Leaves the datacenter and makes the agent exit.
    ///
    /// # Errors
    /// [`ControlError::Stopped`] if the agent is already shutting down.
    pub async fn leave(&self) -> Result<(), ControlError> {
        self.request(|reply| ControlRequest::Leave { reply }).await
    }

    async fn request(
        &self,
        control: impl FnOnce(oneshot::Sender<Result<(), String>>) -> ControlRequest,
    ) -> Result<(), ControlError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(control(reply)).await.map_err(|_| ControlError::Stopped)?;
        answer.await.map_err(|_| ControlError::Stopped)?.map_err(ControlError::Failed)
    }
}
