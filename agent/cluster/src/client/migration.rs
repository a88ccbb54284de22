//! Keeps a former Consul client from using new servers that lack Consul's data.
//!
//! Servers on new machines cannot know that they replace Consul. So until the import is over, such a client asks each
//! server before each call, and sends no call whose answer would look as if its data had been deleted.

use std::net::SocketAddr;

use agent_core::migration::{CLIENT_WAITS_MESSAGE, EXPECT_IMPORT_PATH};
use agent_runtime::silence;
use bytes::Bytes;

use super::Servers;
use crate::rpc::{CallError, HttpHead, RequestHead};

/// Whether a call needs Consul's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportGate {
    /// The call fails while this agent waits for an import.
    Wait,
    /// The call does not depend on the import, or is part of it.
    Skip,
}

/// What this agent knows about the import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImportWait {
    /// The servers may lack Consul's data.
    Expected,
    /// This agent has logged that it waits on its own.
    Reported,
    /// There is nothing to wait for.
    Over,
}

impl Servers {
    /// Makes calls wait until the servers have Consul's data.
    pub fn expect_import(&self) {
        self.import_wait.send_replace(ImportWait::Expected);
    }

    /// Whether the servers may still lack Consul's data.
    pub fn is_expecting_import(&self) -> bool {
        *self.import_wait.borrow() != ImportWait::Over
    }

    /// Resolves once a server has reported that no import is pending.
    pub async fn wait_for_import(&self) {
        // The sender lives as long as `self`.
        let _ = self.import_wait.subscribe().wait_for(|wait| *wait == ImportWait::Over).await;
    }

    /// Whether a call must not be sent to the server at `address`.
    pub(super) async fn must_wait_for_import(&self, address: SocketAddr, gate: ImportGate) -> Result<bool, CallError> {
        if gate == ImportGate::Skip || !self.is_expecting_import() {
            return Ok(false);
        }
        let asked = Box::pin(silence::timeout(silence::UNMEASURED_PAUSE, self.ask_about_import(address))).await;
        asked.map_err(|_| CallError::NotSent("timed out waiting for the server".to_owned()))?
    }

    async fn ask_about_import(&self, address: SocketAddr) -> Result<bool, CallError> {
        let head = HttpHead { method: "PUT", uri: EXPECT_IMPORT_PATH.into(), token: "", agent: "", peer: None };
        let response = self.pool.forward_http(address, &RequestHead::Http(head), Bytes::new()).await;
        let response = response.map_err(|error| CallError::NotSent(error.to_string()))?;
        match (response.status.as_u16(), response.body_bytes().trim_ascii()) {
            // The server waits, and rejects the call itself.
            (200, b"true") => Ok(false),
            (200, _) => {
                self.import_wait.send_replace(ImportWait::Over);
                Ok(false)
            }
            (409, _) => {
                self.warn_once_of_waiting();
                Ok(true)
            }
            (_, reason) => Err(CallError::NotSent(String::from_utf8_lossy(reason).into_owned())),
        }
    }

    fn warn_once_of_waiting(&self) {
        self.import_wait.send_if_modified(|wait| {
            let is_first = *wait == ImportWait::Expected;
            if is_first {
                tracing::warn!("{CLIENT_WAITS_MESSAGE}");
                *wait = ImportWait::Reported;
            }
            is_first
        });
    }
}
