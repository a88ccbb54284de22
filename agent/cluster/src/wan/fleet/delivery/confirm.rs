//! The site leader's task that confirms or reverts a new bundle. The rules are in
//! [`agent_core::fleet::applied::confirmation`].

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_core::fleet::applied::confirmation::{self, Outcome, Reachability, Step, Watch, record_outcome_command};
use agent_core::state::State;
use agent_core::state::tables::Index;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use super::apply::{ApplyError, estimate_bytes_to_process};
use super::receive::Offer;
use super::run_cpu_work;
use crate::gossip::GossipHandle;
use crate::wan::fleet::Fleet;

/// The delay before a retry if an outcome could not be recorded.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the monitoring that decides whether the applied bundle is confirmed or reverted. The state becomes
/// invalid when the bundle or its confirmation record changes.
struct ConfirmationMonitor {
    index: Index,
    hub: String,
    watch: Watch,
}

impl Fleet {
    /// Confirms or reverts new bundles whenever this server is the leader.
    pub(in crate::wan::fleet) async fn confirm_bundles(&self, gossip: &GossipHandle) {
        // Keep the monitoring state across Raft terms, so that repeated elections cannot postpone a revert forever.
        let mut current = None;
        loop {
            let leadership = self.deps.consensus.leadership();
            tokio::select! {
                biased;
                _ = self.deps.consensus.wait_for_leadership_change(&leadership) => {}
                never = self.confirm_continuously(gossip, &mut current), if leadership.is_self => match never {},
            }
        }
    }

    /// Returns a receiver that reports whether the unconfirmed bundle blocks new connections to the hub. The value is
    /// meaningful only on the site's leader.
    pub(in crate::wan::fleet) fn new_connections_blocked(&self) -> watch::Receiver<bool> {
        self.delivery.new_connections_blocked.subscribe()
    }

    fn set_new_connections_blocked(&self, blocked: bool) {
        self.delivery.new_connections_blocked.send_if_modified(|last| std::mem::replace(last, blocked) != blocked);
    }

    async fn confirm_continuously(
        &self,
        gossip: &GossipHandle,
        current: &mut Option<ConfirmationMonitor>,
    ) -> Infallible {
        loop {
            let changed = self.deps.store.watch(&confirmation::topics());
            *current = self.deps.store.read(|state| self.resume_or_start_monitor(state, current.take()));
            self.set_new_connections_blocked(false);
            let Some(current) = current else {
                changed.await;
                continue;
            };
            let outcome = tokio::select! {
                biased;
                () = changed => continue,
                outcome = Box::pin(self.wait_for_outcome(gossip, current)) => outcome,
            };
            if let Err(error) = Box::pin(self.record_outcome(current.index, outcome)).await {
                tracing::warn!(%error, "could not confirm or revert the desired state; retrying in {RETRY_INTERVAL:?}");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    fn resume_or_start_monitor(&self, state: &State, last: Option<ConfirmationMonitor>) -> Option<ConfirmationMonitor> {
        let index = state.confirmation_index();
        last.filter(|last| last.index == index).or_else(|| {
            let (record, confirmation) = (state.applied_bundle_record()?, state.bundle_confirmation());
            let watch = Watch::new(&confirmation, record.revision, self.env.now(), self.env.random.u64())?;
            Some(ConfirmationMonitor { index, hub: confirmation.revert.map_or(record.hub, |revert| revert.hub), watch })
        })
    }

    async fn wait_for_outcome(&self, gossip: &GossipHandle, current: &mut ConfirmationMonitor) -> Outcome {
        loop {
            // `node_states` returns `None` only if a later Raft term has begun. Waiting forever is safe in that case,
            // because this future is about to be dropped.
            let Some((nodes, _)) = self.node_states(&gossip.roster()) else { return std::future::pending().await };
            match current.watch.step(self.env.now(), &nodes) {
                Step::Wait(until) => sleep_until(self.env.deadline(until)).await,
                Step::Conclude(outcome) => return outcome,
                Step::TestUplink => {
                    let result = self.test_and_record_uplink(&current.hub).await;
                    if let Some(outcome) = current.watch.record_test(self.env.now(), result) {
                        return outcome;
                    }
                    self.set_new_connections_blocked(current.watch.are_new_connections_blocked());
                }
            }
        }
    }

    /// Writes an outcome, unless the applied bundle or its confirmation has changed since `index`.
    async fn record_outcome(&self, index: Index, outcome: Outcome) -> Result<(), ApplyError> {
        let limits = self.delivery.limits.borrow().clone().ok_or(ApplyError::Superseded)?;
        let state = self.deps.store.snapshot();
        if state.confirmation_index() != index {
            return Ok(());
        }
        let (revision, bytes) = (state.applied_revision(), estimate_bytes_to_process(&state.applied_bundle()));
        let planning = move || match record_outcome_command(&state, &outcome, &limits) {
            Ok(command) => (command, Ok(outcome)),
            Err(error) => (record_outcome_command(&state, &Outcome::Confirmed, &limits).ok().flatten(), Err(error)),
        };
        let (Some(command), result) = run_cpu_work(bytes, planning).await else { return Ok(()) };
        let written = self.write_as_leader(command).await;
        // Signal the revert before checking `written`, because a write that reports an error may still have taken
        // effect.
        if matches!(result, Ok(Outcome::Reverted { .. })) {
            self.delivery.reverts.send_replace(());
        }
        written?;
        match result {
            Ok(outcome) => log_outcome(revision, &outcome),
            Err(error) => tracing::error!(revision, %error, "could not revert a failing revision; the site keeps it"),
        }
        Ok(())
    }

    async fn test_and_record_uplink(&self, hub: &str) -> Reachability {
        let result = Box::pin(self.test_uplink(hub)).await;
        *self.delivery.last_uplink_test.lock() = Some(result);
        result
    }

    /// Returns whether the site must confirm `offer` over its existing connection to the hub, instead of over a new
    /// connection. Call this method before applying the offer. Confirmation normally tests the uplink by opening a
    /// second connection, but some networks never allow a second connection. On such a network, the failed test must
    /// not be blamed on the bundle.
    ///
    /// # Errors
    /// The site has already reverted this offer, and the hub is still unreachable.
    pub(super) async fn must_confirm_over_existing_connection(&self, offer: &Offer) -> io::Result<bool> {
        if *self.delivery.last_uplink_test.lock() == Some(Reachability::NewConnection) {
            return Ok(false);
        }
        let (confirmation, has_changes) = self
            .deps
            .store
            .read(|state| (state.bundle_confirmation(), state.applied_bundle().items != offer.bundle.items));
        if confirmation.unconfirmed.is_some() || !has_changes {
            return Ok(false);
        }
        match self.test_and_record_uplink(&offer.hub).await {
            // An offer does not prove that the hub is reachable, because the site keeps the offer until the connection
            // to the hub times out.
            Reachability::Unreachable if confirmation.revert_of(offer.as_offered()).is_some() => {
                Err(io::Error::other("the hub does not respond"))
            }
            result => Ok(result == Reachability::OpenConnectionOnly),
        }
    }
}

fn log_outcome(revision: u64, outcome: &Outcome) {
    match outcome {
        Outcome::Confirmed => tracing::info!(revision, "confirmed the revision: the hub is still reachable"),
        Outcome::Reverted { reason, .. } => tracing::warn!(revision, %reason, "reverted the revision"),
        Outcome::UplinkRecovered => tracing::warn!("the hub is reachable again after the revert"),
        Outcome::OutageContinued => {
            tracing::warn!("the hub is still unreachable after the revert, so the site will try the revision again");
        }
        Outcome::RetryDue => tracing::info!("the site accepts the reverted revision again if the hub still assigns it"),
    }
}
