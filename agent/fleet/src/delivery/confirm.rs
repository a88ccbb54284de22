//! The site leader's task that confirms or reverts a new bundle. The rules are in
//! [`agent_fleet_records::applied::confirmation`].

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_cluster::gossip::GossipHandle;
use agent_cluster::leader::Leader;
use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::{
    self, ConfirmationOutcome, ConfirmationRecord, ConfirmationStateMachine, ConfirmationStep, UplinkTestResult,
    command_for_confirmation_outcome,
};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use super::apply::{ApplyError, estimate_bytes_to_read};
use super::receive::BundleOffer;
use super::{BundleReceiver, run_cpu_work};
use crate::releases::ReleaseFiles;

/// The retry delay after a failed attempt to write a bundle's confirmation or revert.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Watches a newly applied bundle, to decide whether the site confirms or reverts it. The monitor is discarded when the
/// applied bundle or its stored confirmation status (`BundleConfirmation`) changes.
struct BundleConfirmationMonitor {
    index: Index,
    hub: String,
    watch: ConfirmationStateMachine,
}

impl BundleReceiver {
    /// Confirms or reverts new bundles whenever this server is the leader.
    pub(crate) async fn confirm_bundles(&self, gossip: &GossipHandle, releases: &ReleaseFiles) {
        // Keep the `BundleConfirmationMonitor` across Raft terms, so that repeated elections cannot postpone a revert
        // forever.
        let mut current = None;
        loop {
            self.context
                .leader_scope()
                .run_for_one_term(|leader| self.run_bundle_confirmation_loop(leader, gossip, releases, &mut current))
                .await;
        }
    }

    /// Returns a receiver that reports whether the unconfirmed bundle seems to block new connections to the hub. The
    /// value is meaningful only on the site's leader.
    pub(crate) fn watch_new_connections_blocked(&self) -> watch::Receiver<bool> {
        self.new_connections_blocked.subscribe()
    }

    fn set_new_connections_blocked(&self, blocked: bool) {
        self.new_connections_blocked.send_if_modified(|last| std::mem::replace(last, blocked) != blocked);
    }

    async fn run_bundle_confirmation_loop(
        &self,
        leader: Leader,
        gossip: &GossipHandle,
        releases: &ReleaseFiles,
        current: &mut Option<BundleConfirmationMonitor>,
    ) -> Infallible {
        loop {
            let changed = self.context.store.watch(&confirmation::bundle_status_topics());
            *current = self.context.store.read(|state| self.resume_or_start_confirmation(state, current.take()));
            self.set_new_connections_blocked(false);
            let Some(current) = current else {
                changed.await;
                continue;
            };
            let on_trial = current.watch.revision_on_trial();
            let outcome = tokio::select! {
                biased;
                () = changed => continue,
                () = Box::pin(releases.wait_until_revision_is_stable(on_trial.unwrap_or_default())), if on_trial.is_some() => {
                    ConfirmationOutcome::Stable
                }
                outcome = Box::pin(self.wait_for_confirmation_outcome(gossip, releases, current)) => outcome,
            };
            if let Err(error) = Box::pin(self.record_confirmation_outcome(&leader, current.index, outcome)).await {
                tracing::warn!(%error, "could not confirm or revert the desired state; retrying in {WRITE_RETRY_INTERVAL:?}");
                sleep(WRITE_RETRY_INTERVAL).await;
            }
        }
    }

    fn resume_or_start_confirmation(
        &self,
        state: &State,
        last: Option<BundleConfirmationMonitor>,
    ) -> Option<BundleConfirmationMonitor> {
        let index = state.bundle_confirmation_index();
        last.filter(|last| last.index == index).or_else(|| {
            let record = state.applied_bundle_record()?;
            let confirmation = state.bundle_confirmation();
            let watch = ConfirmationStateMachine::new(
                &confirmation,
                record.revision,
                self.context.env.now(),
                self.context.env.random.u64(),
            )?;
            Some(BundleConfirmationMonitor {
                index,
                hub: confirmation.revert.map_or(record.hub, |revert| revert.hub),
                watch,
            })
        })
    }

    async fn wait_for_confirmation_outcome(
        &self,
        gossip: &GossipHandle,
        releases: &ReleaseFiles,
        current: &mut BundleConfirmationMonitor,
    ) -> ConfirmationOutcome {
        loop {
            // `node_states` returns `None` only if a later Raft term has begun. Waiting forever is safe in that case,
            // because this future is about to be dropped.
            let Some((nodes, _)) = self.statuses.node_states(&gossip.roster()) else {
                return std::future::pending().await;
            };
            match current.watch.next_step(self.context.env.now(), &nodes) {
                ConfirmationStep::Wait(until) => sleep_until(self.context.env.to_tokio_instant(until)).await,
                ConfirmationStep::Conclude(outcome) => return outcome,
                ConfirmationStep::AskHub(revision) => {
                    let is_stable =
                        Box::pin(releases.contact_hub(revision, false)).await.is_some_and(|it| it.is_stable);
                    let now = self.context.env.now();
                    let has_reached_hub = releases.has_reached_hub();
                    if let Some(outcome) = current.watch.record_hub_response(now, is_stable, has_reached_hub) {
                        return outcome;
                    }
                }
                ConfirmationStep::TestUplink => {
                    let result = self.test_and_record_uplink(&current.hub).await;
                    if let Some(outcome) = current.watch.record_uplink_test(self.context.env.now(), result) {
                        return outcome;
                    }
                    self.set_new_connections_blocked(current.watch.are_new_connections_blocked());
                }
            }
        }
    }

    /// Writes the `outcome` of monitoring the applied bundle, such as a confirmation or a revert. Does nothing if the
    /// bundle or its confirmation record has changed since `index`.
    async fn record_confirmation_outcome(
        &self,
        leader: &Leader,
        index: Index,
        outcome: ConfirmationOutcome,
    ) -> Result<(), ApplyError> {
        let limits = self.limits.borrow().clone().ok_or(ApplyError::Superseded)?;
        let state = self.context.store.snapshot();
        if state.bundle_confirmation_index() != index {
            return Ok(());
        }
        let revision = state.applied_revision();
        let bytes = estimate_bytes_to_read(&state.applied_bundle());
        let planning = move || match command_for_confirmation_outcome(&state, &outcome, &limits) {
            Ok(command) => (command, Ok(outcome)),
            Err(error) => (
                command_for_confirmation_outcome(&state, &ConfirmationOutcome::Stable, &limits).ok().flatten(),
                Err(error),
            ),
        };
        let (Some(command), result) = run_cpu_work(bytes, planning).await else { return Ok(()) };
        let written = leader.update(command).await;
        // Notify the `reverts` subscribers even if the write returned an error, because the write may still have taken
        // effect.
        if matches!(result, Ok(ConfirmationOutcome::RevertRequired { .. })) {
            self.reverts.send_replace(());
        }
        written?;
        match result {
            Ok(outcome) => log_outcome(revision, &outcome),
            Err(error) => tracing::error!(revision, %error, "could not revert a failing revision; the site keeps it"),
        }
        Ok(())
    }

    pub(crate) fn has_passed_uplink_test(&self) -> bool {
        self.last_uplink_test.lock().is_some_and(|result| result != UplinkTestResult::Unreachable)
    }

    async fn test_and_record_uplink(&self, hub: &str) -> UplinkTestResult {
        let result = Box::pin(self.dialer.test_uplink(hub)).await;
        *self.last_uplink_test.lock() = Some(result);
        result
    }

    /// Returns whether the site must confirm the offered bundle over its existing connection to the hub. Call this
    /// method before applying `offer`.
    ///
    /// A site normally confirms a new bundle by showing that it can still open a second connection to the hub. But some
    /// networks never permit a second connection, and every bundle would then be reverted. This method detects such a
    /// network by testing the uplink before the bundle is applied.
    ///
    /// # Errors
    /// The site is about to retry a bundle that it has reverted before, but the hub does not respond.
    pub(super) async fn must_confirm_over_existing_connection(&self, offer: &BundleOffer) -> io::Result<bool> {
        if *self.last_uplink_test.lock() == Some(UplinkTestResult::NewConnection) {
            return Ok(false);
        }
        let (confirmation, has_changes) = self
            .context
            .store
            .read(|state| (state.bundle_confirmation(), state.applied_bundle().items != offer.bundle.items));
        if confirmation.unconfirmed.is_some() || !has_changes {
            return Ok(false);
        }
        match self.test_and_record_uplink(&offer.hub).await {
            // The site is about to retry a bundle that it has reverted before. Do not start that attempt while the hub
            // is unreachable. Having an offer does not prove that the hub is reachable, because the site keeps the last
            // offer until the connection times out.
            UplinkTestResult::Unreachable if confirmation.find_revert_record(offer.as_offered_bundle()).is_some() => {
                Err(io::Error::other("the hub does not respond"))
            }
            result => Ok(result == UplinkTestResult::OpenConnectionOnly),
        }
    }
}

fn log_outcome(revision: u64, outcome: &ConfirmationOutcome) {
    match outcome {
        ConfirmationOutcome::Confirmed => {
            tracing::info!(revision, "confirmed the revision: the hub is still reachable")
        }
        ConfirmationOutcome::Stable => tracing::info!(revision, "the revision is stable"),
        ConfirmationOutcome::RevertRequired { reason, .. } => {
            tracing::warn!(revision, %reason, "reverted the revision")
        }
        ConfirmationOutcome::UplinkRecovered => tracing::warn!("the hub is reachable again after the revert"),
        ConfirmationOutcome::OutageContinued => {
            tracing::warn!("the hub is still unreachable after the revert, so the site will try the revision again");
        }
        ConfirmationOutcome::RetryDue => {
            tracing::info!("the site accepts the reverted revision again if the hub still assigns it")
        }
    }
}
