//! Reload and leave requests from the API and from signals.
//!
//! A request is sent to the agent's main loop, which returns the result.

use tokio::sync::{mpsc, oneshot};

/// Requests waiting for the main loop; more wait at the sender.
const QUEUE: usize = 16;

/// A request to the main loop.
#[derive(Debug)]
pub enum Control {
    /// Read the configuration again and apply what can change while running.
    Reload {
        /// The result: an error names what is wrong in the files; nothing was changed then.
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Leave the data centre in good order and exit with success.
    Leave {
        /// Answered when the agent has left and is about to exit.
        reply: oneshot::Sender<Result<(), String>>,
    },
}

/// Sends requests to the main loop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ControlHandle {
    requests: mpsc::Sender<Control>,
}

/// Why a request was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The agent refused it and runs on as before.
    #[error("{0}")]
    Failed(String),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
}

/// Creates a handle and its receiver.
pub fn channel() -> (ControlHandle, mpsc::Receiver<Control>) {
    let (requests, receiver) = mpsc::channel(QUEUE);
    (ControlHandle { requests }, receiver)
}

impl ControlHandle {
    /// Reads the configuration again.
    ///
    /// # Errors
    /// [`ControlError::Failed`] says what is wrong in the configuration; the agent runs on with the old one.
    pub async fn reload(&self) -> Result<(), ControlError> {
        self.request(|reply| Control::Reload { reply }).await
    }

    /// Leaves and makes the agent exit.
    ///
    /// # Errors
    /// [`ControlError::Stopped`] when it is on its way out already.
    pub async fn leave(&self) -> Result<(), ControlError> {
        self.request(|reply| Control::Leave { reply }).await
    }

    async fn request(
        &self,
        control: impl FnOnce(oneshot::Sender<Result<(), String>>) -> Control,
    ) -> Result<(), ControlError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(control(reply)).await.map_err(|_| ControlError::Stopped)?;
        answer.await.map_err(|_| ControlError::Stopped)?.map_err(ControlError::Failed)
    }
}
