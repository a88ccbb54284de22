//! Tells a periodic task which sites have changed, so that its cost follows the changes and not the size of the fleet.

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
pub(super) enum Visit {
    All,
    Only(BTreeSet<ServerName>),
}

/// The indexes of the replicated state that a pass has seen.
#[derive(Clone, Copy)]
struct SeenIndexes {
    records: Index,
    /// The last removal from the registry and the last change of the targets, which can affect any site.
    fleet: (Index, Index),
}

/// Collects the sites whose record, connection or report has changed since a task's previous pass.
pub(super) struct ChangedSites {
    names: Arc<Subscription>,
    seen: Option<SeenIndexes>,
}

impl ChangedSites {
    /// Starts a pass. The first pass visits all sites.
    pub fn take(&mut self, state: &State) -> Visit {
        let now = SeenIndexes {
            records: state.documents_change_index(Collection::Site),
            fleet: (state.documents_removed_index(Collection::Site), Targets::index(state)),
        };
        let mut names = self.names.take();
        let Some(seen) = self.seen.replace(now).filter(|seen| seen.fleet == now.fleet) else { return Visit::All };
        if seen.records != now.records {
            // This reads one number of each record, and decodes none.
            let changed = state.site_documents().filter(|(_, document)| document.modify_index > seen.records);
            names.extend(changed.map(|(name, _)| ServerName::from(name)));
        }
        Visit::Only(names)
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
        ChangedSites { names: self.connections.observe_sites(), seen: None }
    }

    /// Returns the states of the sites of a pass that are in the registry, sorted by name.
    pub(super) fn visited_states(&self, visit: &Visit) -> Vec<SiteState> {
        match visit {
            Visit::All => self.site_states(),
            Visit::Only(names) => names.iter().filter_map(|name| self.site_state(name)).collect(),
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

    /// Writes a document with a text that it has not had before.
    fn change(state: &mut State, collection: Collection, id: &str) {
        let document = Box::new(Document::new(collection, id, state.index.to_string().into()));
        commit(state, DocumentOp::Put { document, cas: None });
    }

    /// Starts a pass, and returns its sites, or `*` for all.
    fn pass(changed: &mut ChangedSites, state: &State) -> String {
        match changed.take(state) {
            Visit::All => "*".to_owned(),
            Visit::Only(names) => names.into_iter().collect::<Vec<ServerName>>().join(","),
        }
    }

    /// Returns a registry with the sites `a`, `b` and `c`, and a collector that has made its first pass.
    fn after_first_pass(names: Arc<Subscription>) -> (State, ChangedSites) {
        let (mut state, mut changed) = (State::default(), ChangedSites { names, seen: None });
        for id in ["site/a", "site/b", "site/c"] {
            change(&mut state, Collection::Site, id);
        }
        assert_eq!(pass(&mut changed, &state), "*");
        (state, changed)
    }

    #[test]
    fn a_pass_visits_the_records_that_were_changed_or_added_since_the_previous_pass() {
        let (mut state, mut changed) = after_first_pass(Arc::default());
        change(&mut state, Collection::Site, "site/b");
        change(&mut state, Collection::Site, "site/d");
        assert_eq!(pass(&mut changed, &state), "b,d");
        change(&mut state, Collection::Rollout, "head");
        assert_eq!(pass(&mut changed, &state), "");
    }

    #[tokio::test]
    async fn each_task_visits_a_site_once_after_its_connection_or_report_has_changed() {
        let connections = Connections::new(Env::real());
        let tasks = [connections.observe_sites(), connections.observe_sites()].map(after_first_pass);
        connections.signal_site_change(&ServerName::from("c"));
        for (state, mut changed) in tasks {
            assert_eq!(pass(&mut changed, &state), "c");
            assert_eq!(pass(&mut changed, &state), "");
        }
    }

    #[test]
    fn a_removal_or_a_change_of_the_targets_makes_one_pass_visit_all_sites() {
        let (mut state, mut changed) = after_first_pass(Arc::default());
        commit(&mut state, DocumentOp::Delete { collection: Collection::Site, id: "site/a".to_owned(), cas: None });
        assert_eq!(pass(&mut changed, &state), "*");
        assert_eq!(pass(&mut changed, &state), "");
        change(&mut state, Collection::Rollout, "targets");
        assert_eq!(pass(&mut changed, &state), "*");
        assert_eq!(pass(&mut changed, &state), "");
    }

    #[test]
    fn a_task_can_revisit_one_site_or_all_sites() {
        let (state, mut changed) = after_first_pass(Arc::default());
        changed.revisit("a");
        assert_eq!(pass(&mut changed, &state), "a");
        changed.revisit("b");
        changed.revisit_all();
        assert_eq!(pass(&mut changed, &state), "*");
        assert_eq!(pass(&mut changed, &state), "");
    }
}
