//! The handle through which the agent uses its gossip pool.
//!
//! The handle is cheap to clone. The roster and the received user events are read without locking, and can be watched
//! for changes. All other operations are sent as requests to the gossip task.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use agent_compat::go::error_list;
use agent_gossip::{Gossip, Input, Key, KeyOperation, KeyOperationReport, Member, Tags, UserEventContent};
use agent_http::message::ApiError;
use agent_monitor_rules::doctor::JoinRejection;
use agent_runtime::env::Network;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::addresses;
use super::consul_peer::{CONSUL_PEER_MESSAGE, is_consul_without_key};
use super::faults::classify_join_failure;
use super::latest_value::LatestValue;
use super::streams::{CLOSED_MESSAGE, StreamLimits};
use super::user_events::ReceivedEvents;

/// A snapshot of the gossip members.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    /// The version of the roster, which increases with every change and is never zero.
    pub version: u64,
    /// All members, including this agent, sorted by name.
    pub members: Vec<Member>,
    /// Whether a member needs the gossip key.
    pub requires_key: bool,
}

impl Roster {
    pub(super) fn of(machine: &Gossip, version: u64) -> Roster {
        Roster { version, members: machine.members().collect(), requires_key: machine.requires_key() }
    }
}

/// The result of a join: the number of members that responded, and each failed address with its error.
pub(super) type JoinOutcome = (usize, Vec<(SocketAddr, String)>);

/// A closure that inspects the gossip state machine.
pub(super) type Inspector = Box<dyn FnOnce(&Gossip) + Send>;

/// A request to the gossip task.
pub(super) enum Request {
    Inspect(Inspector),
    Join { addresses: Vec<SocketAddr>, reply: oneshot::Sender<JoinOutcome> },
    Leave { reply: oneshot::Sender<()> },
    ForceLeave { name: String, prune: bool, reply: oneshot::Sender<bool> },
    Step(Input),
    Fire { fired: UserEventContent, reply: oneshot::Sender<()> },
    Keys { operation: KeyOperation, reply: oneshot::Sender<KeyOperationReport> },
}

/// Why a gossip operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
}

impl From<GossipError> for ApiError {
    fn from(error: GossipError) -> Self {
        ApiError::internal(error.to_string())
    }
}

/// The error of a join that reached no member. It is displayed as a list of errors in Consul's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", error_list(reasons))]
pub struct JoinError {
    /// One reason for each address.
    pub reasons: Vec<String>,
}

/// The handle of a gossip pool. Cheap to clone.
#[derive(Clone)]
pub struct GossipHandle {
    requests: mpsc::Sender<Request>,
    roster: LatestValue<Roster>,
    heard: LatestValue<ReceivedEvents>,
    limits: Arc<StreamLimits>,
    /// The network, for resolving host names.
    network: Arc<dyn Network>,
    port: u16,
    join_rejection: Arc<Mutex<Option<JoinRejection>>>,
    /// The fingerprint of the key that the latest keyring query needs.
    pub(super) wanted_key: watch::Receiver<Option<Key>>,
}

impl GossipHandle {
    pub(super) fn new(
        requests: mpsc::Sender<Request>,
        roster: LatestValue<Roster>,
        heard: LatestValue<ReceivedEvents>,
        limits: Arc<StreamLimits>,
        network: Arc<dyn Network>,
        port: u16,
        wanted_key: watch::Receiver<Option<Key>>,
    ) -> Self {
        GossipHandle { requests, roster, heard, limits, network, port, join_rejection: Arc::default(), wanted_key }
    }

    /// This agent's gossip port, which is also the default for join addresses.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The number of streams that were rejected because too many were open.
    pub fn refused_stream_count(&self) -> u64 {
        self.limits.refused.load(Ordering::Relaxed)
    }

    /// Why the last attempt to join has failed, if an agent has responded.
    pub fn join_rejection(&self) -> Option<JoinRejection> {
        *self.join_rejection.lock()
    }

    /// The current members. The roster is updated when a member joins, changes, fails, leaves or is reaped.
    pub fn roster(&self) -> Arc<Roster> {
        self.roster.get()
    }

    /// Waits for a roster with a version other than `seen`. Never resolves after the gossip task has stopped.
    pub async fn wait_for_roster_change(&self, seen: u64) -> Arc<Roster> {
        self.roster.wait_for(|roster| roster.version != seen).await
    }

    /// The user events that apply to this agent.
    pub fn received_events(&self) -> Arc<ReceivedEvents> {
        self.heard.get()
    }

    /// Waits until the events have a version other than `seen`. Never resolves after the gossip task has stopped.
    pub async fn wait_for_new_events(&self, seen: u64) -> Arc<ReceivedEvents> {
        self.heard.wait_for(|heard| heard.version != seen).await
    }

    /// Runs `look` on the gossip state machine. `look` must return quickly.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn inspect<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Gossip) -> T + Send + 'static,
    ) -> Result<T, GossipError> {
        self.send_request(|reply| {
            Request::Inspect(Box::new(move |machine| {
                // Ignore a failed send, because the caller may have dropped the receiver.
                let _ = reply.send(look(machine));
            }))
        })
        .await
    }

    /// Joins through these hosts (names or addresses, with or without a port). Returns the number of hosts that
    /// responded, which is at least 1.
    ///
    /// # Errors
    /// No host responded. The messages match Consul's.
    pub async fn join(&self, hosts: &[String]) -> Result<usize, JoinError> {
        let (found, mut reasons) = addresses::resolve(&*self.network, hosts, self.port).await;
        let (contacted, mut failures) = match found.is_empty() {
            true => (0, Vec::new()),
            false => self
                .send_request(|reply| Request::Join { addresses: found, reply })
                .await
                .map_err(|error| JoinError { reasons: vec![error.to_string()] })?,
        };
        // One probe is enough to explain the failure, and bounds the delay.
        if let Some((to, reason)) = failures.iter_mut().find(|(_, reason)| contacted == 0 && reason == CLOSED_MESSAGE)
            && is_consul_without_key(&*self.network, *to).await
        {
            CONSUL_PEER_MESSAGE.clone_into(reason);
        }
        *self.join_rejection.lock() = failures.iter().find_map(|(_, reason)| classify_join_failure(reason));
        reasons.extend(failures.iter().map(|(to, reason)| format!("Failed to join {}: {reason}", to.ip())));
        if contacted > 0 { Ok(contacted) } else { Err(JoinError { reasons }) }
    }

    /// Leaves gracefully. Returns when the leave has been broadcast or has timed out.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn leave(&self) -> Result<(), GossipError> {
        self.send_request(|reply| Request::Leave { reply }).await
    }

    /// Marks a failed member as left, and with `prune` reaps it immediately. Returns whether the member exists.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn force_leave(&self, name: &str, prune: bool) -> Result<bool, GossipError> {
        self.send_request(|reply| Request::ForceLeave { name: name.to_owned(), prune, reply }).await
    }

    /// Removes the members listed in `names` from this agent's roster. The names are lowercase. Gossip about these
    /// members is ignored until a later call replaces the list.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn set_excluded_members(&self, names: BTreeSet<String>) -> Result<(), GossipError> {
        self.send_input(Input::Exclude(names)).await
    }

    /// Starts an exchange of the state with a member, even a failed one.
    pub(crate) async fn sync_with_member(&self, name: String) -> Result<(), GossipError> {
        self.send_input(Input::SyncWith(name)).await
    }

    pub(super) async fn send_input(&self, input: Input) -> Result<(), GossipError> {
        self.requests.send(Request::Step(input)).await.map_err(|_| GossipError::Stopped)
    }

    /// Replaces this member's tags.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn set_tags(&self, tags: Tags) -> Result<(), GossipError> {
        self.send_input(Input::SetTags(tags)).await
    }

    /// Fires a user event, which must be within the size limit ([`UserEventContent::check_size_limit`]). This agent
    /// also receives the event.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn fire_user_event(&self, fired: UserEventContent) -> Result<(), GossipError> {
        self.send_request(|reply| Request::Fire { fired, reply }).await
    }

    /// Asks every member to list or change its keys.
    ///
    /// # Errors
    /// [`GossipError::Stopped`].
    pub async fn run_keyring_operation(&self, operation: KeyOperation) -> Result<KeyOperationReport, GossipError> {
        self.send_request(|reply| Request::Keys { operation, reply }).await
    }

    async fn send_request<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T, GossipError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| GossipError::Stopped)?;
        answer.await.map_err(|_| GossipError::Stopped)
    }
}
