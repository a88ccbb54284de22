//! Adds events to the fleet's history: both the events that the hub causes and those that it observes. The rules are in
//! [`agent_fleet_rules::history`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::watch::Topic;
use agent_fleet_records::desired::RevisionRecords;
use agent_fleet_records::history::EventKind;
use agent_fleet_records::report::{Report, failures_after_rollout};
use agent_fleet_records::rollout::{Phase, RolloutRecords};
use agent_fleet_rules::history::{self, Change, ChangeOrigin};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Reports;
use crate::changed_sites::ChangedSites;

/// The minimum time between two Raft writes that add the sites' rejections and reverts to the history.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between two searches for late (post-rollout) failures: sites that fail after a rollout is complete.
const LATE_FAILURE_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of sites that get a history event in one Raft write. This limit keeps the write below the size
/// limit of a command.
const SITES_PER_WRITE_MAX: usize = 500;

/// The rejections and reverts that sites have reported. Every hub server collects them, so that a new leader can record
/// those that its predecessor missed.
#[derive(Default)]
pub(crate) struct ReportedFailures {
    /// The last failure of each site, with an `is_pending` flag. A failure is pending until the leader has made sure
    /// that the history contains it.
    by_site: Mutex<BTreeMap<String, (Change, bool)>>,
    added: Notify,
}

impl ReportedFailures {
    /// Stores the failure that `report` contains, unless it equals the site's last failure.
    pub(crate) fn observe_report(&self, site: &str, report: &Report) {
        let Some(failure) = Change::from_reported_failure(site, report) else { return };
        let mut by_site = self.by_site.lock();
        if by_site.get(site).is_none_or(|(known, _)| *known != failure) {
            by_site.insert(site.to_owned(), (failure, true));
            self.added.notify_one();
        }
    }

    fn next_batch(&self) -> Vec<(String, Change)> {
        let by_site = self.by_site.lock();
        let pending = by_site.iter().filter(|(_, (_, is_pending))| *is_pending).take(SITES_PER_WRITE_MAX);
        pending.map(|(site, (failure, _))| (site.clone(), failure.clone())).collect()
    }

    fn mark_recorded(&self, batch: &[(String, Change)]) {
        let mut by_site = self.by_site.lock();
        for (site, failure) in batch {
            if let Some((_, is_pending)) = by_site.get_mut(site).filter(|(known, _)| known == failure) {
                *is_pending = false;
            }
        }
    }
}

/// The sites whose late failure is already in the history. A late failure is one that occurs after the rollout is
/// complete.
///
/// This set keeps a failure from being recorded twice. Searching the history would not be enough, because the history
/// has a size limit and may have dropped the event.
#[derive(Default)]
struct RecordedLateFailures {
    rollout: u64,
    sites: BTreeSet<String>,
}

impl Reports {
    /// Records reported failures while this server is the leader.
    pub(crate) async fn record_reported_failures(&self, leader: Leader) {
        loop {
            let batch = self.failures.next_batch();
            if batch.is_empty() {
                self.failures.added.notified().await;
                continue;
            }
            let ops = self.context.store.read(|state| {
                ops_to_record_reported_failures(state, &batch, &ChangeOrigin::hub(self.context.env.clock.wall_ms()))
            });
            // If the write fails, the batch stays pending and is retried. The error is not logged, because other tasks
            // report why the hub cannot write.
            if ops.is_empty() || matches!(leader.write_documents(ops).await, Ok(true)) {
                self.failures.mark_recorded(&batch);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// Adds a history event for each site that fails after a rollout is complete. Does so only while this server is the
    /// leader.
    pub(crate) async fn record_post_rollout_failures(&self) {
        let mut recorded = RecordedLateFailures::default();
        loop {
            self.context
                .leader_scope()
                .run_for_one_term(|leader| self.record_late_failures(leader, &mut recorded))
                .await;
        }
    }

    async fn record_late_failures(&self, leader: Leader, recorded: &mut RecordedLateFailures) {
        let mut records =
            self.context.store.watch(&[Topic::documents(Collection::Rollout), Topic::documents(Collection::Site)]);
        let mut sites = self.connections.site_changes();
        let mut changed = self.connections.changed_sites();
        loop {
            sites.mark_unchanged();
            let may_have_more = self.record_late_failures_batch(&leader, recorded, &mut changed).await;
            if may_have_more {
                changed.mark_all_changed();
            }
            sleep(LATE_FAILURE_SCAN_INTERVAL).await;
            if !may_have_more {
                tokio::select! {
                    biased;
                    () = &mut records => {}
                    Ok(()) = sites.changed() => {}
                }
            }
        }
    }

    /// Records one batch of sites that have failed after the rollout completed. Returns true if more failures may
    /// remain, which is the case if the batch was full or the write failed.
    async fn record_late_failures_batch(
        &self,
        leader: &Leader,
        recorded: &mut RecordedLateFailures,
        changed: &mut ChangedSites,
    ) -> bool {
        let latest = self.context.store.read(State::rollout_head).map(|head| head.rollout);
        let Some(rollout) = latest.filter(|rollout| rollout.phase == Phase::Complete) else { return false };
        if recorded.rollout != rollout.id {
            *recorded = RecordedLateFailures { rollout: rollout.id, sites: BTreeSet::new() };
            changed.mark_all_changed();
        }
        let visit = self.context.store.read(|state| changed.take_changes(state));
        let (names, failures): (Vec<String>, Vec<Change>) =
            failures_after_rollout(&rollout, &self.overviews_of_selected_sites(&visit))
                .into_iter()
                .filter(|late| !recorded.sites.contains(late.site))
                .take(SITES_PER_WRITE_MAX)
                .map(|late| {
                    let failure =
                        Change::for_site(EventKind::SiteFailedLate, Some(rollout.to), late.site, &late.reason);
                    (late.site.to_owned(), failure)
                })
                .unzip();
        if names.is_empty() {
            return false;
        }
        let origin = ChangeOrigin::hub(self.context.env.clock.wall_ms());
        let ops = self.context.store.read(|state| {
            history::append_history_ops(
                state,
                Vec::new(),
                history::unrecorded_failures(state, failures, rollout.started_ms),
                &origin,
            )
        });
        let is_written = ops.is_empty() || matches!(leader.write_documents(ops).await, Ok(true));
        let is_full = names.len() == SITES_PER_WRITE_MAX;
        if is_written {
            recorded.sites.extend(names);
        }
        is_full || !is_written
    }
}

/// Returns the operations that add the failures in `batch` to the history. Skips a failure if the hub does not store
/// its revision. A site could otherwise fill the history by reporting unknown revisions.
fn ops_to_record_reported_failures(
    state: &State,
    batch: &[(String, Change)],
    origin: &ChangeOrigin,
) -> Vec<DocumentOp> {
    let failures = batch.iter().map(|(_, failure)| failure);
    let failures = failures.filter(|failure| failure.revision().is_some_and(|id| state.revision_header(id).is_some()));
    history::append_history_ops(
        state,
        Vec::new(),
        history::unrecorded_failures(state, failures.cloned().collect(), 0),
        origin,
    )
}
