//! Distributes a new gossip key through the servers, once a node has been revoked.
//!
//! A revoked node can still read gossip, so the keyring query carries only the key's fingerprint. The agent that starts
//! the query leaves the key in a server's memory. Each member fetches it over RPC, which needs a valid certificate.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::leader::reconcile::GossipPresence;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_gossip::{Input, Key, KeyOperation, KeyOperationReport};
use agent_http::message::ApiError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{GossipHandle, roster};
use crate::rpc::{CallError, Pool, RequestHead, TrafficLane};

/// The number of keys that a server keeps for members to fetch.
const OFFERED_KEYS_MAX: usize = 16;

/// The timeout for one server. It leaves time to ask another one before the keyring query ends.
const FETCH_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The payload of [`RequestHead::GossipKey`].
#[derive(Serialize, Deserialize)]
pub enum KeyRequest {
    /// Announces a change of the keyring, with the key if that is to be installed.
    Offer(Option<Key>),
    /// Requests the offered key with this fingerprint.
    Fetch(Key),
}

/// The response to a [`KeyRequest`].
#[derive(Serialize, Deserialize)]
pub enum KeyResponse {
    /// No key has to be hidden, or no offered key has the fingerprint.
    Nothing,
    /// The key must be hidden. The nodes with these lowercase names are revoked.
    Hide(BTreeSet<String>),
    /// The requested key.
    Key(Key),
    /// The server cannot tell whether a node is revoked.
    Unknown,
}

/// The keys that a server keeps for members to fetch.
#[derive(Default)]
pub struct OfferedKeys(Mutex<VecDeque<Key>>);

impl OfferedKeys {
    /// Responds to a caller whose certificate is verified. `is_current` says whether `state` has all revocations.
    pub fn respond(&self, state: &State, is_current: bool, request: KeyRequest) -> KeyResponse {
        let mut offered = self.0.lock();
        match request {
            KeyRequest::Fetch(wanted) => offered
                .iter()
                .find(|key| key.fingerprint() == wanted)
                .cloned()
                .map_or(KeyResponse::Nothing, KeyResponse::Key),
            // A new invitation lifts the revocation of a name, but the former host still has the gossip key.
            KeyRequest::Offer(key) if state.last_document_change_index(Collection::Revocation) > 0 => {
                key.into_iter().for_each(|key| offered.push_front(key));
                offered.truncate(OFFERED_KEYS_MAX);
                KeyResponse::Hide(
                    state.document_list(Collection::Revocation).value.iter().map(|record| record.id.clone()).collect(),
                )
            }
            KeyRequest::Offer(_) if is_current => KeyResponse::Nothing,
            KeyRequest::Offer(_) => KeyResponse::Unknown,
        }
    }
}

/// An agent's side of the transfer.
pub struct KeyTransfer<'a> {
    /// The gossip pool.
    pub gossip: &'a GossipHandle,
    /// The connections to the servers.
    pub pool: &'a Pool,
    /// The local datacenter.
    pub datacenter: &'a str,
}

impl KeyTransfer<'_> {
    /// Changes the keyring of all members that are not revoked.
    ///
    /// # Errors
    /// This agent has a certificate, and no server can say whether a node is revoked.
    pub async fn change_keyring(&self, operation: KeyOperation) -> Result<KeyOperationReport, ApiError> {
        let Some(revoked) = self.offer(&operation).await? else {
            return Ok(self.gossip.run_keyring_operation(operation).await?);
        };
        let mut report = self.gossip.run_keyring_operation(operation.hidden()).await?;
        // Client agents still list revoked nodes as members.
        let failed = report.errors.extract_if(.., |name, _| revoked.contains(&name.to_lowercase())).count();
        report.silent.retain(|name| !revoked.contains(&name.to_lowercase()));
        report.answered = report.answered.saturating_sub(failed);
        report.members = report.answered + report.silent.len();
        Ok(report)
    }

    /// Returns the revoked nodes if the key must be hidden.
    async fn offer(&self, operation: &KeyOperation) -> Result<Option<BTreeSet<String>>, ApiError> {
        if !self.has_certificate() {
            return Ok(None);
        }
        let request =
            KeyRequest::Offer(if let KeyOperation::Install(key) = operation { Some(key.clone()) } else { None });
        let (servers, mut refusals) = (self.servers(), 0);
        for server in &servers {
            match self.call(*server, &request, 4 * FETCH_TIMEOUT).await {
                Ok(KeyResponse::Hide(revoked)) => return Ok(Some(revoked)),
                Ok(KeyResponse::Nothing) => return Ok(None),
                Err(CallError::Refused(_)) => refusals += 1,
                Ok(KeyResponse::Key(_) | KeyResponse::Unknown) | Err(_) => {}
            }
        }
        // Servers of version 0.8 do not know the request.
        if refusals > 0 && refusals == servers.len() {
            return Ok(None);
        }
        Err(ApiError::internal(
            "cannot change the keyring, because no server can say which nodes are revoked: try again when there is a leader",
        ))
    }

    /// Fetches the keys that keyring queries ask for, until the gossip task stops.
    pub async fn fetch_wanted_keys(&self) {
        if self.has_certificate() && self.gossip.send_input(Input::HideStoredKeys).await.is_err() {
            return;
        }
        let mut wanted = self.gossip.wanted_key.clone();
        while wanted.changed().await.is_ok() {
            let Some(request) = wanted.borrow_and_update().clone().map(KeyRequest::Fetch) else { continue };
            for server in self.servers() {
                if let Ok(KeyResponse::Key(key)) = self.call(server, &request, FETCH_TIMEOUT).await {
                    // An error means that the agent is shutting down.
                    let _ = self.gossip.send_input(Input::KeyFetched(key)).await;
                    break;
                }
            }
        }
    }

    fn has_certificate(&self) -> bool {
        self.pool.tls().expiry().certificate_ms.is_some()
    }

    /// The live servers, in the same order on every agent.
    fn servers(&self) -> BTreeSet<SocketAddr> {
        let known =
            roster::servers_in_datacenter(&self.gossip.roster(), self.datacenter).into_iter().map(|found| found.server);
        known.filter(|server| server.presence == GossipPresence::Alive).map(|server| server.address).collect()
    }

    async fn call(&self, server: SocketAddr, request: &KeyRequest, limit: Duration) -> Result<KeyResponse, CallError> {
        let payload = postcard::to_allocvec(request).expect("key requests are serializable");
        let call = self.pool.call_unary(server, TrafficLane::Requests, &RequestHead::GossipKey, payload.into());
        let response = timeout(limit, call).await.map_err(|error| CallError::Lost(error.to_string()))??;
        postcard::from_bytes(&response).map_err(|error| CallError::Lost(error.to_string()))
    }
}
