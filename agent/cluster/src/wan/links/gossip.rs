//! Drives the WAN pool's state machine: its timers, its messages and the state sync between neighbors.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::encoding::DecodeError;
use agent_runtime::silence;
use agent_wan_rules::cache::DatacenterLinkKind;
use agent_wan_rules::directory::SERVERS_MAX;
use agent_wan_rules::{Input, Output, PoolUpdates};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, sleep_until, timeout};

use super::{Links, OpenError, ServerName, ServerPath};
use crate::rpc::frame::{FrameError, ReplyHead};
use crate::wan::exchange::{WanRequest, read_message, split_message};

/// The limit on gossip messages in flight. Gossip is sent in batches, with one message for each neighbor.
pub(super) const MESSAGES_IN_FLIGHT_MAX: u32 = 4_096;

/// The longest silence while sending a gossip message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two state syncs. It starts anew with each change of the pool.
const SYNC_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3600));

/// The longest silence in a state sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// The time limit for announcing that this server leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error returned when another server's view of the pool cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("invalid WAN pool state: {0}")]
pub(in crate::wan) struct InvalidPoolState(DecodeError);

/// Why a state sync with a neighbor failed.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("the connection is closed")]
    Closed,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Timeout(#[from] silence::SilenceError),
    #[error("the server rejected the request")]
    Rejected,
    #[error(transparent)]
    MalformedResponse(#[from] FrameError),
    #[error(transparent)]
    MalformedView(#[from] InvalidPoolState),
}

impl Links {
    /// Passes an input to the pool and carries out its actions.
    pub(in crate::wan) fn handle_gossip_input(self: &Arc<Self>, input: Input) {
        self.handle_lazy_gossip_input(|| input);
    }

    pub(super) fn handle_lazy_gossip_input(self: &Arc<Self>, input: impl FnOnce() -> Input) {
        let mut pool = self.pool();
        let (outputs, result) =
            pool.step(self.env.now(), input(), &|datacenter| self.pool_exclusion_reason(datacenter).is_some());
        self.deadline.send_replace(pool.deadline());
        drop(pool);
        if let Err(error) = result {
            tracing::debug!(%error, "ignored an invalid WAN gossip message");
        }
        if outputs.iter().any(|output| {
            matches!(
                output,
                Output::Up(_) | Output::Gone(_) | Output::ConnectionsChanged { .. } | Output::DatacenterPruned(_)
            )
        }) {
            self.notify_change_subscribers();
        }
        outputs.into_iter().for_each(|output| self.perform_pool_action(output));
    }

    fn perform_pool_action(self: &Arc<Self>, output: Output) {
        match output {
            Output::Send { to, bytes } => self.send(to.name, bytes, false),
            Output::Announce { to, bytes } => self.send(to, bytes, true),
            Output::Sync(name) => drop(tokio::spawn(Arc::clone(self).sync_membership_with(name))),
            Output::Up(server) => {
                tracing::info!(server = %server.name, "server joined the WAN pool");
                if *server.datacenter != self.identity.datacenter {
                    self.cache
                        .update(|cache, now| cache.add_datacenter(now, &server.datacenter, DatacenterLinkKind::Pool));
                }
            }
            Output::Gone(server) if server.leaves => tracing::info!(server = %server.name, "server left the WAN pool"),
            Output::Gone(server) => {
                tracing::warn!(server = %server.name, "server in the WAN pool is unreachable; marked as failed");
            }
            Output::DatacenterPruned(datacenter) => _ = self.cache.remove_federated_datacenter(&datacenter),
            Output::ConnectionsChanged { lost } => lost.iter().for_each(|name| self.probe(name)),
            Output::DirectoryFull => tracing::error!(
                "the WAN pool has {SERVERS_MAX} servers, and further ones get no route: remove failed servers with \
                 `lictor force-leave -wan -prune`"
            ),
            Output::Rejoined => {
                for name in self.neighbors() {
                    tokio::spawn(Arc::clone(self).sync_membership_with(name));
                }
            }
        }
    }

    /// Runs the timers of the WAN gossip pool.
    pub(in crate::wan) async fn run_timers(self: Arc<Self>) {
        let mut deadline = self.deadline.subscribe();
        loop {
            let at = *deadline.borrow_and_update();
            tokio::select! {
                biased;
                // This cannot fail, because `self` owns the sender.
                _ = deadline.changed() => {}
                () = sleep_until(self.env.to_tokio_instant(at.unwrap_or(agent_core::Instant::START))), if at.is_some() => {
                    self.handle_gossip_input(Input::Tick);
                }
            }
        }
    }

    /// Compares the pool state with a random neighbor's, to make up for lost messages. An idle pool does so rarely.
    pub(in crate::wan) async fn sync_periodically(self: Arc<Self>) {
        let mut changed = self.changed.subscribe();
        let mut backoff = SYNC_BACKOFF;
        loop {
            if timeout(backoff.next_delay(), changed.changed()).await.is_ok() {
                backoff.reset();
                sleep(backoff.next_delay()).await;
                changed.mark_unchanged();
            }
            if let Some(name) = self.neighbors().into_iter().max_by_key(|_| self.env.random.u64()) {
                self.sync_state(&name, true).await;
            }
        }
    }

    fn direct_path(&self, name: &str) -> Option<ServerPath> {
        self.connection_to(name).map(|uplink| ServerPath {
            rtt_us: uplink.rtt_us().into(),
            uplink,
            first: name.into(),
            behind: Vec::new(),
        })
    }

    /// Sends a gossip message. If the message is dropped, the state sync makes up for the loss.
    fn send(self: &Arc<Self>, to: ServerName, bytes: Vec<u8>, reports_delivery: bool) {
        let path = self.direct_path(&to).or_else(|| self.best_path_to(&to));
        let permit = Arc::clone(&self.messages).try_acquire_owned().ok();
        let links = Arc::downgrade(self);
        let sending = async move {
            let _permit = permit?;
            let mut stream = path?.open(WanRequest::Pool, &bytes).await.ok()?;
            // The recipient ends the stream once it has the message.
            stream.read(&mut [0]).await.ok()
        };
        tokio::spawn(async move {
            let _ = silence::timeout(MESSAGE_TIMEOUT, sending).await;
            if let Some(links) = links.upgrade().filter(|_| reports_delivery) {
                links.handle_gossip_input(Input::Delivered(to));
            }
        });
    }

    /// Encodes the view for a handshake; see [`agent_wan_rules::Pool::handshake_view`].
    pub(in crate::wan) fn handshake_view(&self, datacenter: &str) -> Vec<u8> {
        let pool = self.pool();
        pool.handshake_view(datacenter).encode(pool.digest())
    }

    /// Merges another server's encoded view into the pool, and returns the view and its digest.
    pub(in crate::wan) fn merge_pool_state(
        self: &Arc<Self>,
        encoded: &[u8],
    ) -> Result<(PoolUpdates, [u8; 32]), InvalidPoolState> {
        let (view, digest) = PoolUpdates::decode(encoded).map_err(InvalidPoolState)?;
        self.handle_gossip_input(Input::Exchange(view.clone()));
        Ok((view, digest))
    }

    /// Responds to a state sync.
    pub(in crate::wan) fn respond_to_state_sync(self: &Arc<Self>, request: &[u8]) -> Result<Vec<u8>, InvalidPoolState> {
        let (view, digest) = self.merge_pool_state(request)?;
        let pool = self.pool();
        Ok(pool.sync_response(&view.summary, digest).encode(pool.digest()))
    }

    /// Exchanges summaries with a neighbor, so that each floods what the other lacks.
    pub(in crate::wan) async fn sync_membership_with(self: Arc<Self>, name: ServerName) {
        self.sync_state(&name, false).await;
    }

    async fn sync_state(self: &Arc<Self>, name: &str, wants_repair: bool) {
        let syncing = self.request_sync(name, wants_repair);
        if let Err(error) = silence::timeout(SYNC_TIMEOUT, syncing).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            tracing::debug!(server = %name, %error, "WAN state sync failed");
        }
    }

    /// Sends a summary to a neighbor, and merges the response.
    async fn request_sync(self: &Arc<Self>, name: &str, wants_repair: bool) -> Result<(), SyncError> {
        let path = self.direct_path(name).ok_or(SyncError::Closed)?;
        let offer = self.pool().sync_request(wants_repair);
        let request = offer.encode(self.pool().digest());
        let response = read_message(&mut path.open(WanRequest::Exchange, &request).await?).await?;
        let (ReplyHead::Done, payload) = split_message::<ReplyHead<'_>>(&response)? else {
            return Err(SyncError::Rejected);
        };
        self.merge_pool_state(&payload)?;
        Ok(())
    }

    /// Announces that this server leaves, and waits briefly for the messages to be sent.
    pub(in crate::wan) async fn leave(self: &Arc<Self>) {
        self.handle_gossip_input(Input::Leave);
        let _ = timeout(LEAVE_TIMEOUT, self.messages.acquire_many(MESSAGES_IN_FLIGHT_MAX)).await;
    }

    /// Marks a member as left. Returns whether the member is known.
    pub(in crate::wan) fn force_leave(self: &Arc<Self>, name: &str, prune: bool) -> bool {
        let is_known = self.pool().members().any(|(server, _)| *server.name == *name);
        self.handle_gossip_input(Input::ForceLeave { name: name.into(), prune });
        is_known
    }
}
