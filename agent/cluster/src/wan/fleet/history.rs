//! Adds events to the fleet's history: both the events that the hub causes and those that it observes. The rules are in
//! [`agent_core::fleet::history`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::fleet::history::{self, Change, EventKind, Origin};
use agent_core::fleet::report::{Report, late_failures};
use agent_core::fleet::rollout::Phase;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::watch::Topic;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Fleet;
use super::changed_sites::ChangedSites;

/// The minimum time between two writes of reported failures.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between two searches for late failures: sites that fail after a rollout is complete.
const LATE_FAILURE_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of sites in one write, chosen so that the write stays below the size limit of a command.
const SITES_PER_WRITE_MAX: usize = 500;

/// The rejections and reverts that sites have reported. Every hub server collects them, so that a new leader can record
/// those that its predecessor missed.
#[derive(Default)]
pub(super) struct ReportedFailures {
    /// The last failure of each site, and whether it still has to be compared with the history.
    by_site: Mutex<BTreeMap<String, (Change, bool)>>,
    added: Notify,
}

impl ReportedFailures {
    /// Stores the failure that `report` contains, unless it equals the site's last failure.
    pub(super) fn observe(&self, site: &str, report: &Report) {
        let Some(failure) = Change::from_report_failure(site, report) else { return };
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

/// The sites for which a late failure of one rollout has already been recorded. A failure is late if it occurs after
/// the rollout is complete. This set cannot be derived from the history, because the history has a size limit and may
/// have dropped those events.
#[derive(Default)]
struct RecordedLateFailures {
    rollout: u64,
    sites: BTreeSet<String>,
}

impl Fleet {
    /// Returns `ops` together with the history events that describe them. Use this for changes that the hub itself
    /// makes.
    pub(super) fn append_history_ops(&self, ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        self.deps.store.read(|state| history::with_events(state, ops, &Origin::hub(self.env.clock.wall_ms())))
    }

    /// Records reported failures while this server is the leader.
    pub(super) async fn record_reported_failures(&self) {
        loop {
            let leadership = self.deps.consensus.leadership();
            if !leadership.is_self {
                self.deps.consensus.wait_for_leadership_change(&leadership).await;
                continue;
            }
            let batch = self.reported_failures.next_batch();
            if batch.is_empty() {
                self.reported_failures.added.notified().await;
                continue;
            }
            let ops = self.deps.store.read(|state| failure_ops(state, &batch, &Origin::hub(self.env.clock.wall_ms())));
            // If the write fails, the batch stays pending and is retried. The error is not logged, because other tasks
            // report why the hub cannot write.
            if ops.is_empty() || matches!(self.server().write_documents(ops).await, Ok(true)) {
                self.reported_failures.mark_recorded(&batch);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// While this server is the leader, records the sites that fail after a rollout is complete.
    pub(super) async fn record_late_failures(&self) {
        let mut records =
            self.deps.store.watch(&[Topic::documents(Collection::Rollout), Topic::documents(Collection::Site)]);
        let (mut sites, mut recorded) = (self.site_changes(), RecordedLateFailures::default());
        let mut changed = self.changed_sites();
        loop {
            let leadership = self.deps.consensus.leadership();
            if !leadership.is_self {
                self.deps.consensus.wait_for_leadership_change(&leadership).await;
                continue;
            }
            sites.mark_unchanged();
            let may_have_more = self.record_batch_of_late_failures(&mut recorded, &mut changed).await;
            if may_have_more {
                changed.revisit_all();
            }
            sleep(LATE_FAILURE_SCAN_INTERVAL).await;
            if !may_have_more {
                tokio::select! {
                    biased;
                    _ = self.deps.consensus.wait_for_leadership_change(&leadership) => {}
                    () = &mut records => {}
                    Ok(()) = sites.changed() => {}
                }
            }
        }
    }

    /// Records one batch of late failures. Returns true if more failures may remain, which is the case if the batch was
    /// full or the write failed.
    async fn record_batch_of_late_failures(
        &self,
        recorded: &mut RecordedLateFailures,
        changed: &mut ChangedSites,
    ) -> bool {
        let latest = self.deps.store.read(State::rollout_head).map(|head| head.rollout);
        let Some(rollout) = latest.filter(|rollout| rollout.phase == Phase::Complete) else { return false };
        if recorded.rollout != rollout.id {
            *recorded = RecordedLateFailures { rollout: rollout.id, sites: BTreeSet::new() };
            changed.revisit_all();
        }
        let visit = self.deps.store.read(|state| changed.take(state));
        let (names, failures): (Vec<String>, Vec<Change>) =
            late_failures(&rollout, &self.states_of_sites_to_visit(&visit))
                .into_iter()
                .filter(|late| !recorded.sites.contains(late.site))
                .take(SITES_PER_WRITE_MAX)
                .map(|late| {
                    let failure = Change::of_site(EventKind::SiteFailedLate, Some(rollout.to), late.site, &late.reason);
                    (late.site.to_owned(), failure)
                })
                .unzip();
        if names.is_empty() {
            return false;
        }
        let origin = Origin::hub(self.env.clock.wall_ms());
        let ops = self.deps.store.read(|state| {
            history::append(state, Vec::new(), history::unrecorded(state, failures, rollout.started_ms), &origin)
        });
        let is_written = ops.is_empty() || matches!(self.server().write_documents(ops).await, Ok(true));
        let is_full = names.len() == SITES_PER_WRITE_MAX;
        if is_written {
            recorded.sites.extend(names);
        }
        is_full || !is_written
    }
}

/// Returns the operations that record the failures in `batch`. Ignores failures of revisions that the hub does not
/// store, so that a site cannot fill the history by reporting unknown revisions.
fn failure_ops(state: &State, batch: &[(String, Change)], origin: &Origin) -> Vec<DocumentOp> {
    let failures = batch.iter().map(|(_, failure)| failure);
    let failures = failures.filter(|failure| failure.revision().is_some_and(|id| state.revision_header(id).is_some()));
    history::append(state, Vec::new(), history::unrecorded(state, failures.cloned().collect(), 0), origin)
}
