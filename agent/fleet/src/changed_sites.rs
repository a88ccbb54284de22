//! Tracks which sites have changed, so that the cost of a periodic task depends on the number of changes rather than on
//! the size of the fleet.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_cluster::wan::site_connections::ServerName;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::report::ReportRecords;
use agent_fleet_records::rollout::TargetRevisions;

use crate::connections::{Connections, SiteChangeSubscription};

/// The sites that a periodic task must process in one run.
pub(super) enum SitesToVisit {
    All,
    Only(BTreeSet<ServerName>),
}

/// The Raft indexes at which the site registry and the target revisions last changed, as seen by one call to
/// `ChangedSites::take_changes`.
#[derive(Clone, Copy)]
struct RegistryChangeIndexes {
    records: Index,
    /// Two indexes: when a site was last removed from the registry, and when the sites' target revisions last changed.
    /// Either event can affect any site.
    fleet: (Index, Index),
    datacenters: Index,
}

/// Collects the sites whose record, connection or report has changed since a task's previous pass.
pub(super) struct ChangedSites {
    names: Arc<SiteChangeSubscription>,
    seen: Option<RegistryChangeIndexes>,
}

impl ChangedSites {
    /// Returns the sites that have changed since the previous call. The first call returns `SitesToVisit::All`.
    pub fn take_changes(&mut self, state: &State) -> SitesToVisit {
        let now = RegistryChangeIndexes {
            records: state.last_document_change_index(Collection::Site),
            fleet: (state.last_document_removal_index(Collection::Site), TargetRevisions::last_change_index(state)),
            datacenters: state.selected_datacenters_index(),
        };
        let mut names = self.names.take_changed_names();
        // Restoring a snapshot without sites removes them all, but leaves no removal index.
        let has_sites = state.site_documents().next().is_some();
        let is_comparable = |seen: &RegistryChangeIndexes| {
            (seen.fleet, seen.datacenters) == (now.fleet, now.datacenters) && (has_sites || seen.records == now.records)
        };
        let Some(seen) = self.seen.replace(now).filter(is_comparable) else {
            return SitesToVisit::All;
        };
        if seen.records != now.records {
            // This scan is cheap: it reads only each record's modify index, and decodes no record.
            let documents = state.site_documents().chain(state.report_documents());
            let changed = documents.filter(|(_, document)| document.modify_index > seen.records);
            names.extend(changed.map(|(name, _)| ServerName::from(name)));
        }
        SitesToVisit::Only(names)
    }

    /// Makes the next call to `ChangedSites::take_changes` include the site `name`.
    pub fn mark_changed(&self, name: &str) {
        self.names.mark_changed(&ServerName::from(name));
    }

    /// Makes the next call to `ChangedSites::take_changes` return all sites.
    pub fn mark_all_changed(&mut self) {
        self.seen = None;
    }
}

impl Connections {
    /// Returns a new tracker of changed sites. Each periodic task needs its own tracker.
    pub(super) fn changed_sites(&self) -> ChangedSites {
        ChangedSites { names: self.subscribe_to_site_changes(), seen: None }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::tables::{Document, DocumentOp};
    use agent_core::state::{Command, Proposal, Reply, apply};
    use agent_runtime::env::Env;

    use super::*;
    use crate::connections::Connections;

    fn commit(state: &mut State, op: DocumentOp) {
        let index = state.index + 1;
        let command = Command::Documents(vec![op]);
        assert_eq!(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply, Reply::Bool(true));
    }

    /// Writes a document with new content, so that the document changes on every call.
    fn write_changed_document(state: &mut State, collection: Collection, id: &str) {
        let document = Box::new(Document::new(collection, id, state.index.to_string().into()));
        commit(state, DocumentOp::Put { document, cas: None });
    }

    /// Calls `ChangedSites::take_changes`. Returns the site names separated by commas, or `*` for all sites.
    fn take_changed_names(changed: &mut ChangedSites, state: &State) -> String {
        match changed.take_changes(state) {
            SitesToVisit::All => "*".to_owned(),
            SitesToVisit::Only(names) => names.into_iter().collect::<Vec<ServerName>>().join(","),
        }
    }

    /// Returns a state with the sites `a`, `b` and `c`, and a tracker on which `ChangedSites::take_changes` has been
    /// called once.
    fn three_sites_with_tracker(names: Arc<SiteChangeSubscription>) -> (State, ChangedSites) {
        let mut state = State::default();
        let mut changed = ChangedSites { names, seen: None };
        for id in ["site/a", "site/b", "site/c"] {
            write_changed_document(&mut state, Collection::Site, id);
        }
        assert_eq!(take_changed_names(&mut changed, &state), "*");
        (state, changed)
    }

    #[test]
    fn a_scan_visits_only_the_sites_that_were_changed_or_added_since_the_last_scan() {
        let (mut state, mut changed) = three_sites_with_tracker(Arc::default());
        write_changed_document(&mut state, Collection::Site, "site/b");
        write_changed_document(&mut state, Collection::Site, "site/d");
        assert_eq!(take_changed_names(&mut changed, &state), "b,d");
        write_changed_document(&mut state, Collection::Rollout, "head");
        assert_eq!(take_changed_names(&mut changed, &state), "");
    }

    #[tokio::test]
    async fn each_subscriber_sees_a_site_change_exactly_once() {
        let connections = Connections::new(Env::real());
        let tasks = [connections.subscribe_to_site_changes(), connections.subscribe_to_site_changes()]
            .map(three_sites_with_tracker);
        connections.signal_site_change(&ServerName::from("c"));
        for (state, mut changed) in tasks {
            assert_eq!(take_changed_names(&mut changed, &state), "c");
            assert_eq!(take_changed_names(&mut changed, &state), "");
        }
    }

    #[test]
    fn removing_a_site_or_changing_target_revisions_marks_all_sites_as_changed() {
        let (mut state, mut changed) = three_sites_with_tracker(Arc::default());
        commit(&mut state, DocumentOp::Delete { collection: Collection::Site, id: "site/a".to_owned(), cas: None });
        assert_eq!(take_changed_names(&mut changed, &state), "*");
        assert_eq!(take_changed_names(&mut changed, &state), "");
        write_changed_document(&mut state, Collection::Rollout, "targets");
        assert_eq!(take_changed_names(&mut changed, &state), "*");
        assert_eq!(take_changed_names(&mut changed, &state), "");
    }

    #[test]
    fn a_saved_report_and_a_restored_snapshot_are_changes() {
        let (mut state, mut changed) = three_sites_with_tracker(Arc::default());
        write_changed_document(&mut state, Collection::Site, "report/b");
        assert_eq!(take_changed_names(&mut changed, &state), "b");
        assert_eq!(take_changed_names(&mut changed, &State::default()), "*");
    }

    #[test]
    fn one_site_or_all_sites_can_be_marked_as_changed_explicitly() {
        let (state, mut changed) = three_sites_with_tracker(Arc::default());
        changed.mark_changed("a");
        assert_eq!(take_changed_names(&mut changed, &state), "a");
        changed.mark_changed("b");
        changed.mark_all_changed();
        assert_eq!(take_changed_names(&mut changed, &state), "*");
        assert_eq!(take_changed_names(&mut changed, &state), "");
    }
}
