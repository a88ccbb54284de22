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
