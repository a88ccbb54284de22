//! Writes the events of the fleet's history that the hub causes or observes. The rules are in
//! [`agent_core::fleet::history`].

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::fleet::history::{self, Change, Origin};
use agent_core::fleet::report::Report;
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Fleet;

/// The minimum time between two writes of reported failures.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Notes the failure in a report, unless it repeats the site's last failure.
    pub(super) fn observe(&self, site: &str, report: &Report) {
        let Some(failure) = Change::in_report(site, report) else { return };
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

impl Fleet {
    /// Adds the events that describe a change by the hub itself to the change's operations.
    pub(super) fn with_history(&self, ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        self.deps.store.read(|state| history::with_events(state, ops, &Origin::hub(self.env.clock.wall_ms())))
    }

    /// Records reported failures while this server is the leader.
    pub(super) async fn record_reported_failures(&self) {
        loop {
            let leadership = self.deps.consensus.leadership();
            if !leadership.is_self {
                self.deps.consensus.leadership_changed(&leadership).await;
                continue;
            }
            let batch = self.reported_failures.next_batch();
            if batch.is_empty() {
                self.reported_failures.added.notified().await;
                continue;
            }
            let ops = self.deps.store.read(|state| failure_ops(state, &batch, &Origin::hub(self.env.clock.wall_ms())));
            // A write that fails is repeated. Other tasks report why the hub cannot write.
            if ops.is_empty() || matches!(self.server().write_documents(ops).await, Ok(true)) {
                self.reported_failures.mark_recorded(&batch);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }
}

/// Only failures of stored revisions count, so that a site cannot fill the history by naming others.
fn failure_ops(state: &State, batch: &[(String, Change)], origin: &Origin) -> Vec<DocumentOp> {
    let failures = batch.iter().map(|(_, failure)| failure);
    let failures = failures.filter(|failure| failure.revision().is_some_and(|id| state.revision_header(id).is_some()));
    history::append(state, Vec::new(), history::unrecorded(state, failures.cloned().collect()), origin)
}
