//! Distributes a new gossip key through the servers, once a node has been revoked.
//!
//! A revoked node can still read gossip, so the keyring query carries only the key's fingerprint. The agent that starts
//! the query leaves the key in a server's memory. Each member fetches it over RPC, which needs a valid certificate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::encoding;
use agent_core::leader::reconcile::GossipPresence;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_gossip::{Input, Key, KeyOperation, KeyOperationReport};
use agent_http::message::ApiError;
use agent_runtime::silence::timeout;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{GossipHandle, roster};
use crate::rpc::{CallError, Pool, RequestHead, TrafficLane};

/// The number of keys that a server keeps for members to fetch.
const OFFERED_KEYS_MAX: usize = 16;

/// The timeout for one server. It leaves time to ask another one before the keyring query ends.
const FETCH_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The payload of [`RequestHead::GossipKey`].
#[derive(Serialize, Deserialize)]
pub enum KeyRequest {
    /// Asks whether keys must be hidden.
    Revocations,
    /// Leaves a key for the members to fetch.
    Offer(Key),
    /// Requests the offered key with this fingerprint.
    Fetch(Key),
    /// Requests the whole keyring. Only a server may ask.
    Keyring,
}

/// The response to a [`KeyRequest`].
#[derive(Serialize, Deserialize)]
pub enum KeyResponse {
    /// No key has to be hidden, the offer is accepted, or no offered key has the fingerprint. A server
    /// without `verify_incoming` gives this response to every request.
    Nothing,
    /// The key must be hidden. The nodes with these lowercase names are revoked.
    Hide(BTreeSet<String>),
    /// The requested key.
    Key(Key),
    /// The server cannot tell whether a node is revoked.
    Unknown,
    /// The keyring, with the primary key first.
    Keyring(Vec<Key>),
}

/// The keys that a server keeps for members to fetch.
#[derive(Default)]
pub struct OfferedKeys(Mutex<VecDeque<Key>>);

impl OfferedKeys {
    /// Lets the members fetch `key`.
    pub(crate) fn offer(&self, key: Key) {
        let mut offered = self.0.lock();
        offered.push_front(key);
        offered.truncate(OFFERED_KEYS_MAX);
    }

    /// Responds to a caller whose certificate is verified. `is_current` says whether `state` has all revocations.
    pub fn respond(&self, state: &State, is_current: bool, request: KeyRequest) -> KeyResponse {
        match request {
            KeyRequest::Fetch(wanted) => self
                .0
                .lock()
                .iter()
                .find(|key| key.fingerprint() == wanted)
                .cloned()
                .map_or(KeyResponse::Nothing, KeyResponse::Key),
            KeyRequest::Offer(key) => {
                self.offer(key);
                KeyResponse::Nothing
            }
            // A new invitation lifts the revocation of a name, but the former host still has the gossip key.
            KeyRequest::Revocations if state.last_document_change_index(Collection::Revocation) > 0 => {
                KeyResponse::Hide(state.revoked_nodes())
            }
            KeyRequest::Revocations if is_current => KeyResponse::Nothing,
            KeyRequest::Revocations | KeyRequest::Keyring => KeyResponse::Unknown,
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
        let Some(revoked) = self.revoked_nodes().await? else {
            return Ok(self.gossip.run_keyring_operation(operation).await?);
        };
        if let KeyOperation::Install(key) = &operation {
            self.offer(key, &revoked).await?;
        }
        Ok(without_revoked_nodes(self.gossip.run_keyring_operation(operation.hidden()).await?, &revoked))
    }

    /// Lists the keys of the members. A revoked node need not respond.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn list_keys(&self) -> Result<KeyOperationReport, ApiError> {
        let report = self.gossip.run_keyring_operation(KeyOperation::List).await?;
        if !report.silent.is_empty()
            && let Ok(Some(revoked)) = self.revoked_nodes().await
        {
            return Ok(without_revoked_nodes(report, &revoked));
        }
        Ok(report)
    }

    /// Returns the lowercase names of the live servers that do not set `verify_incoming`. Only a server may call this.
    pub async fn servers_without_verification(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (server, name) in self.servers() {
            // A server with the setting sends its keyring, or `Unknown`.
            if let Ok(KeyResponse::Nothing) = self.call(server, &KeyRequest::Keyring, 2 * FETCH_TIMEOUT).await {
                names.push(name);
            }
        }
        names
    }

    async fn offer(&self, key: &Key, revoked: &BTreeSet<String>) -> Result<(), ApiError> {
        for (server, name) in self.servers() {
            if !revoked.contains(&name)
                && self.call(server, &KeyRequest::Offer(key.clone()), 2 * FETCH_TIMEOUT).await.is_ok()
            {
                return Ok(());
            }
        }
        Err(ApiError::internal("cannot install the key, because no server responds: try again"))
    }

    /// Returns the revoked nodes if keys must be hidden. Asks every server, because this agent may still trust one that has
    /// just been revoked.
    async fn revoked_nodes(&self) -> Result<Option<BTreeSet<String>>, ApiError> {
        if !self.has_certificate() {
            return Ok(None);
        }
        let mut revoked = None::<BTreeSet<String>>;
        let mut is_known = false;
        for server in self.servers().into_keys() {
            match self.call(server, &KeyRequest::Revocations, 2 * FETCH_TIMEOUT).await {
                Ok(KeyResponse::Hide(names)) => revoked.get_or_insert_default().extend(names),
                Ok(KeyResponse::Nothing) => is_known = true,
                Ok(KeyResponse::Key(_) | KeyResponse::Keyring(_) | KeyResponse::Unknown) | Err(_) => {}
            }
        }
        if revoked.is_some() || is_known {
            return Ok(revoked);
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
            for server in self.servers().into_keys() {
                if let Ok(KeyResponse::Key(key)) = self.call(server, &request, FETCH_TIMEOUT).await {
                    // An error means that the agent is shutting down.
                    let _ = self.gossip.send_input(Input::KeyFetched(key)).await;
                    break;
                }
            }
        }
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.pool.tls().expiry().certificate_ms.is_some()
    }

    /// The live servers and their lowercase names, in the same order on every agent.
    pub(super) fn servers(&self) -> BTreeMap<SocketAddr, String> {
        let known =
            roster::servers_in_datacenter(&self.gossip.roster(), self.datacenter).into_iter().map(|found| found.server);
        known
            .filter(|server| server.presence == GossipPresence::Alive)
            .map(|server| (server.address, server.name.to_lowercase()))
            .collect()
    }

    pub(super) async fn call(
        &self,
        server: SocketAddr,
        request: &KeyRequest,
        limit: Duration,
    ) -> Result<KeyResponse, CallError> {
        let payload = postcard::to_vec(request).expect("key requests are serializable");
        let call = self.pool.call_unary(server, TrafficLane::Requests, &RequestHead::GossipKey, payload.into());
        let response = timeout(limit, call).await.map_err(|error| CallError::Lost(error.to_string()))??;
        encoding::from_bytes(&response).map_err(|error| CallError::Lost(error.to_string()))
    }
}

/// Removes the failures of revoked nodes from a report. Client agents still list such nodes as members.
pub(crate) fn without_revoked_nodes(mut report: KeyOperationReport, revoked: &BTreeSet<String>) -> KeyOperationReport {
    let failed = report.errors.extract_if(.., |name, _| revoked.contains(&name.to_lowercase())).count();
    report.silent.retain(|name| !revoked.contains(&name.to_lowercase()));
    report.answered = report.answered.saturating_sub(failed);
    report.members = report.answered + report.silent.len();
    report
}
