//! Tracks which sites have changed, so that the cost of a periodic task depends on the number of changes rather than on
//! the size of the fleet.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_core::fleet::report::SiteState;
use agent_core::fleet::rollout::Targets;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};

use super::Fleet;
use super::connections::Subscription;
use crate::wan::links::ServerName;

/// The sites that one pass of a task must visit.
pub(super) enum SitesToVisit {
    All,
    Only(BTreeSet<ServerName>),
}

/// The indexes of the replicated state that a pass has seen.
#[derive(Clone, Copy)]
struct SeenIndexes {
    records: Index,
    /// The indexes of the last removal from the registry and of the last change to the target revisions. Either event
    /// can affect any site.
    fleet: (Index, Index),
}

/// Collects the sites whose record, connection or report has changed since a task's previous pass.
pub(super) struct ChangedSites {
    names: Arc<Subscription>,
    seen: Option<SeenIndexes>,
}

impl ChangedSites {
    /// Starts a pass. The first pass visits all sites.
    pub fn take(&mut self, state: &State) -> SitesToVisit {
        let now = SeenIndexes {
            records: state.documents_change_index(Collection::Site),
            fleet: (state.documents_removed_index(Collection::Site), Targets::index(state)),
        };
        let mut names = self.names.take();
        let Some(seen) = self.seen.replace(now).filter(|seen| seen.fleet == now.fleet) else {
            return SitesToVisit::All;
        };
        if seen.records != now.records {
            // This scan is cheap: it reads only each record's modify index, and decodes no record.
            let changed = state.site_documents().filter(|(_, document)| document.modify_index > seen.records);
            names.extend(changed.map(|(name, _)| ServerName::from(name)));
        }
        SitesToVisit::Only(names)
    }

    /// Adds a site to the next pass.
    pub fn revisit(&self, name: &str) {
        self.names.add(&ServerName::from(name));
    }

    /// Makes the next pass visit all sites.
    pub fn revisit_all(&mut self) {
        self.seen = None;
    }
}

impl Fleet {
    /// Starts to collect the changed sites for one task.
    pub(super) fn changed_sites(&self) -> ChangedSites {
        ChangedSites { names: self.connections.subscribe_to_site_changes(), seen: None }
    }

    /// Returns the states of the sites in `visit`, sorted by name. Skips sites that are not in the registry.
    pub(super) fn states_of_sites_to_visit(&self, visit: &SitesToVisit) -> Vec<SiteState> {
        match visit {
            SitesToVisit::All => self.site_states(),
            SitesToVisit::Only(names) => names.iter().filter_map(|name| self.site_state(name)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::tables::{Document, DocumentOp};
    use agent_core::state::{Command, Proposal, Reply, apply};
    use agent_runtime::env::Env;

    use super::super::connections::Connections;
    use super::*;

    fn commit(state: &mut State, op: DocumentOp) {
        let (index, command) = (state.index + 1, Command::Documents(vec![op]));
        assert_eq!(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply, Reply::Bool(true));
    }

    /// Writes a document with new content, so that the document changes on every call.
    fn write_changed_document(state: &mut State, collection: Collection, id: &str) {
        let document = Box::new(Document::new(collection, id, state.index.to_string().into()));
        commit(state, DocumentOp::Put { document, cas: None });
    }

    /// Starts a pass. Returns the names of the sites to visit, or `*` for all sites.
    fn start_pass_and_list_sites(changed: &mut ChangedSites, state: &State) -> String {
        match changed.take(state) {
            SitesToVisit::All => "*".to_owned(),
            SitesToVisit::Only(names) => names.into_iter().collect::<Vec<ServerName>>().join(","),
        }
    }

    /// Returns a registry with the sites `a`, `b` and `c`, and a collector that has made its first pass.
    fn state_and_tracker_after_first_pass(names: Arc<Subscription>) -> (State, ChangedSites) {
        let (mut state, mut changed) = (State::default(), ChangedSites { names, seen: None });
        for id in ["site/a", "site/b", "site/c"] {
            write_changed_document(&mut state, Collection::Site, id);
        }
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "*");
        (state, changed)
    }

    #[test]
    fn a_scan_visits_only_the_sites_that_were_changed_or_added_since_the_last_scan() {
        let (mut state, mut changed) = state_and_tracker_after_first_pass(Arc::default());
        write_changed_document(&mut state, Collection::Site, "site/b");
        write_changed_document(&mut state, Collection::Site, "site/d");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "b,d");
        write_changed_document(&mut state, Collection::Rollout, "head");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "");
    }

    #[tokio::test]
    async fn a_change_to_a_site_is_reported_once_to_each_observing_task() {
        let connections = Connections::new(Env::real());
        let tasks = [connections.subscribe_to_site_changes(), connections.subscribe_to_site_changes()]
            .map(state_and_tracker_after_first_pass);
        connections.signal_site_change(&ServerName::from("c"));
        for (state, mut changed) in tasks {
            assert_eq!(start_pass_and_list_sites(&mut changed, &state), "c");
            assert_eq!(start_pass_and_list_sites(&mut changed, &state), "");
        }
    }

    #[test]
    fn all_sites_are_scanned_after_a_site_is_removed_or_the_rollout_targets_are_changed() {
        let (mut state, mut changed) = state_and_tracker_after_first_pass(Arc::default());
        commit(&mut state, DocumentOp::Delete { collection: Collection::Site, id: "site/a".to_owned(), cas: None });
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "*");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "");
        write_changed_document(&mut state, Collection::Rollout, "targets");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "*");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "");
    }

    #[test]
    fn a_task_can_revisit_one_site_or_all_sites() {
        let (state, mut changed) = state_and_tracker_after_first_pass(Arc::default());
        changed.revisit("a");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "a");
        changed.revisit("b");
        changed.revisit_all();
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "*");
        assert_eq!(start_pass_and_list_sites(&mut changed, &state), "");
    }
}
