//! Drives the WAN pool's state machine: its timers, its messages and the state sync between neighbors.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::wan::cache::DatacenterLinkKind;
use agent_core::wan::{Exchange, Input, Output};
use agent_uplink::Uplink;
use tokio::time::error::Elapsed;
use tokio::time::{sleep_until, timeout};

use super::{Links, OpenError, Path, ServerName};
use crate::rpc::frame::{FrameError, ReplyHead};
use crate::wan::exchange::{WanRequest, read, split_message};

/// The limit on gossip messages in flight. Gossip is sent in batches, with one message for each neighbor.
pub(super) const MESSAGES_IN_FLIGHT_MAX: u32 = 4_096;

/// The time limit for sending a gossip message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for a state sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// The time limit for announcing that this server leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a neighbor that runs version 0.6 is polled. This equals the probe interval of that version.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The error returned when another server's view of the pool cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("invalid WAN pool state: {0}")]
pub(in crate::wan) struct InvalidPoolState(postcard::Error);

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
    Timeout(#[from] Elapsed),
    #[error("the server rejected the request")]
    Rejected,
    #[error(transparent)]
    MalformedResponse(#[from] FrameError),
    #[error(transparent)]
    MalformedView(#[from] postcard::Error),
}

impl Links {
    /// Passes an input to the pool and carries out its actions.
    pub fn step(self: &Arc<Self>, input: Input) {
        self.step_pool_with_lazy_input(|| input);
    }

    pub(super) fn step_pool_with_lazy_input(self: &Arc<Self>, input: impl FnOnce() -> Input) {
        let mut pool = self.pool();
        let (outputs, result) = pool.step(self.env.now(), input(), &|datacenter| self.exclusion(datacenter).is_some());
        self.deadline.send_replace(pool.deadline());
        drop(pool);
        if let Err(error) = result {
            tracing::debug!(%error, "ignored an invalid WAN gossip message");
        }
        if outputs.iter().any(|output| matches!(output, Output::Up(_) | Output::Gone(_))) {
            self.notify();
        }
        outputs.into_iter().for_each(|output| self.perform_pool_action(output));
    }

    fn perform_pool_action(self: &Arc<Self>, output: Output) {
        match output {
            Output::Send { to, bytes } => self.send(&to.name, bytes),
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
            Output::Pruned(datacenter) => _ = self.cache.remove_pool_datacenter(&datacenter),
            Output::Rejoined => {
                for name in self.neighbors() {
                    tokio::spawn(Arc::clone(self).sync(name));
                }
            }
        }
    }

    /// Runs the pool's timers.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        let mut deadline = self.deadline.subscribe();
        loop {
            let at = *deadline.borrow_and_update();
            tokio::select! {
                biased;
                // This cannot fail, because `self` owns the sender.
                _ = deadline.changed() => {}
                () = sleep_until(self.env.deadline(at.unwrap_or(agent_core::Instant::START))), if at.is_some() => {
                    self.step(Input::Tick);
                }
            }
        }
    }

    /// Polls a neighbor that runs version 0.6 until its connection closes. See [`Input::Poll`].
    pub(crate) async fn poll_legacy_neighbor(self: Arc<Self>, name: ServerName, uplink: Uplink) {
        while timeout(LEGACY_POLL_INTERVAL, uplink.closed()).await.is_err() {
            self.step(Input::Poll(Arc::clone(&name)));
        }
    }

    fn direct_path(&self, name: &str) -> Option<Path> {
        self.link(name).map(|uplink| Path { rtt_us: uplink.rtt_us().into(), uplink, behind: Vec::new() })
    }

    /// Sends a gossip message. If the message is dropped, the state sync makes up for the loss.
    fn send(&self, to: &str, bytes: Vec<u8>) {
        let Some(path) = self.direct_path(to).or_else(|| self.path(to)) else { return };
        let Ok(permit) = Arc::clone(&self.messages).try_acquire_owned() else { return };
        tokio::spawn(async move {
            let _ = timeout(MESSAGE_TIMEOUT, path.open(WanRequest::Pool, &bytes)).await;
            drop(permit);
        });
    }

    /// This server's whole view of the pool.
    pub fn full_pool_state(&self) -> Exchange {
        self.pool().full_membership_view()
    }

    /// Merges another server's encoded view of the pool. Returns the digest that was sent with the view.
    pub fn merge(self: &Arc<Self>, encoded: &[u8]) -> Result<Option<[u8; 32]>, InvalidPoolState> {
        let (view, digest) = Exchange::decode(encoded).map_err(InvalidPoolState)?;
        self.step(Input::Exchange(view));
        Ok(digest)
    }

    /// Responds to a state sync. The response is empty if the digests match.
    pub(crate) fn respond_to_sync(self: &Arc<Self>, request: &[u8]) -> Result<Vec<u8>, InvalidPoolState> {
        let (remote_digest, view) = (self.merge(request)?, self.full_pool_state());
        let response = if remote_digest == Some(view.digest()) { Exchange::default() } else { view };
        Ok(response.encode(None))
    }

    /// Compares digests with a neighbor, and exchanges views of the pool if the digests differ. A neighbor that runs
    /// version 0.6 always sends its view.
    pub async fn sync(self: Arc<Self>, name: ServerName) {
        let syncing = async {
            if self.request_sync(&name, Exchange::default()).await? {
                self.request_sync(&name, self.full_pool_state()).await?;
            }
            Ok::<(), SyncError>(())
        };
        if let Err(error) = timeout(SYNC_TIMEOUT, syncing).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::debug!(server = %name, %error, "WAN state sync failed");
        }
    }

    /// Sends `offer` and merges the response. Returns whether the neighbor's view still differs.
    async fn request_sync(self: &Arc<Self>, name: &str, offer: Exchange) -> Result<bool, SyncError> {
        let path = self.direct_path(name).ok_or(SyncError::Closed)?;
        let mut stream = path.open(WanRequest::Exchange, &offer.encode(Some(self.full_pool_state().digest()))).await?;
        let response = read(&mut stream).await?;
        let (ReplyHead::Done, payload) = split_message::<ReplyHead<'_>>(&response)? else {
            return Err(SyncError::Rejected);
        };
        let (view, _) = Exchange::decode(&payload)?;
        let remote_digest = (!view.is_empty()).then(|| view.digest());
        self.step(Input::Exchange(view));
        Ok(remote_digest.is_some_and(|digest| digest != self.full_pool_state().digest()))
    }

    /// Announces that this server leaves, and waits briefly for the messages to be sent.
    pub async fn leave(self: &Arc<Self>) {
        self.step(Input::Leave);
        let _ = timeout(LEAVE_TIMEOUT, self.messages.acquire_many(MESSAGES_IN_FLIGHT_MAX)).await;
    }

    /// Marks a member as left. Returns whether the member is known.
    pub fn force_leave(self: &Arc<Self>, name: &str, prune: bool) -> bool {
        let is_known = self.pool().members().any(|(server, _)| *server.name == *name);
        self.step(Input::ForceLeave { name: name.into(), prune });
        is_known
    }
}
