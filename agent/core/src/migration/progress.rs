//! What an import has written, so that a repeated import neither overwrites nor revives anything.
//!
//! A deleted record leaves no trace. So once a part of a snapshot is imported, it is written again only while none of
//! its tables has changed. An interrupted part resumes only while nothing has been deleted from it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{IMPORTED_NODE_NOTES, SETTING_ID, import_status, is_unused, write_setting};
use crate::state::catalog::SERF_HEALTH;
use crate::state::document::Collection;
use crate::state::tables::Index;
use crate::state::{Command, State};

const PROGRESS_ID: &str = "consul-import-progress";

/// A group of records that is imported in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ImportPart {
    /// Policies, roles, tokens, auth methods and binding rules.
    Acls,
    /// Nodes, services and checks.
    Catalog,
    /// Config entries and intentions.
    ConfigEntries,
    /// The mesh CA.
    MeshCa,
    /// Keys and sessions.
    Keys,
    /// Prepared queries.
    Queries,
}

impl ImportPart {
    /// All parts, in the order of the import. Sessions come late, because nobody can renew them during the import.
    pub const ALL: [Self; 6] =
        [Self::Acls, Self::Catalog, Self::ConfigEntries, Self::MeshCa, Self::Keys, Self::Queries];

    fn name(self) -> &'static str {
        match self {
            Self::Acls => "ACLs",
            Self::Catalog => "catalog entries",
            Self::ConfigEntries => "config entries",
            Self::MeshCa => "mesh CA settings",
            Self::Keys => "keys",
            Self::Queries => "prepared queries",
        }
    }

    fn collections(self) -> &'static [Collection] {
        use Collection::{AclPolicy, AclRole, AclToken, AuthMethod, BindingRule, ConfigEntry, MeshAuthority, Query};
        match self {
            Self::Acls => &[AclPolicy, AclRole, AclToken, AuthMethod, BindingRule],
            Self::ConfigEntries => &[ConfigEntry],
            Self::MeshCa => &[MeshAuthority],
            Self::Queries => &[Query],
            Self::Catalog | Self::Keys => &[],
        }
    }

    fn last_change(self, state: &State) -> Index {
        match self {
            Self::Catalog => {
                state.indexes.services.max(state.indexes.node_extinction).max(last_change_without_agent(state))
            }
            Self::Keys => state.indexes.kv,
            _ => self.collections().iter().map(|it| state.last_document_change_index(*it)).fold(0, Index::max),
        }
    }

    /// The last removal of a record that cannot be named anymore.
    fn last_removal(self, state: &State) -> Index {
        match self {
            Self::Catalog => state.indexes.service_extinction.max(state.indexes.node_extinction),
            Self::Keys => state.indexes.tombstones_reaped,
            _ => self.collections().iter().map(|it| state.last_document_removal_index(*it)).fold(0, Index::max),
        }
    }
}

/// The last change to a node or check that no lictor agent maintains.
fn last_change_without_agent(state: &State) -> Index {
    let has_agent =
        |node: &str| state.checks.find(node, SERF_HEALTH).is_some_and(|check| check.notes != IMPORTED_NODE_NOTES);
    let nodes = state.nodes.values().filter(|node| !has_agent(&node.name)).map(|node| node.modify_index);
    let checks = state.checks.values().filter(|check| check.id != SERF_HEALTH && !has_agent(&check.node));
    nodes.chain(checks.map(|check| check.modify_index)).fold(0, Index::max)
}

/// The imports that have run so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EarlierImport {
    /// The ID of the last snapshot.
    pub snapshot: String,
    /// The index at which the first import began.
    pub start_index: Index,
    /// Whether the catalog of that snapshot has been sent.
    pub has_catalog: bool,
}

/// Returns `None` if no import has been recorded.
pub fn earlier_import(state: &State) -> Option<EarlierImport> {
    let start_index = state.document(Collection::Setting, PROGRESS_ID).value?.create_index;
    let Progress { snapshot, sent, .. } = Progress::stored(state)?;
    Some(EarlierImport { snapshot, start_index, has_catalog: sent.contains_key(&ImportPart::Catalog) })
}

/// Whether an import into unused servers has begun, and has not sent all of its parts.
pub(super) fn is_first_import_interrupted(state: &State) -> bool {
    Progress::stored(state).is_some_and(|progress| progress.was_unused && progress.sent.len() < ImportPart::ALL.len())
}

/// What `import-consul` reports to the servers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum ImportStep {
    /// An import starts or resumes.
    Start {
        /// The ID of the snapshot.
        snapshot: String,
        /// Whether the operator accepts the loss of later changes.
        force: bool,
    },
    /// All records of a part have been sent.
    Sent {
        /// The part.
        part: ImportPart,
        /// Whether no record was rejected.
        is_complete: bool,
    },
}

/// What is left to import.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportPlan {
    /// The parts, in order.
    pub parts: Vec<ImportPart>,
    /// If the import resumes, a record that has changed after this index is either imported already, or newer.
    pub keep_after: Option<Index>,
    /// The keys that have been deleted after that index.
    pub deleted_keys: BTreeSet<String>,
}

/// The parts that have changed since an earlier import.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {} have changed since an earlier import, so nothing was written. To overwrite newer values and bring deleted \
     records back, use -force",
    Vec::from_iter(.0.iter().map(|part| part.name())).join(", ")
)]
pub struct LaterChanges(pub Vec<ImportPart>);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Progress {
    snapshot: String,
    start_index: Index,
    was_unused: bool,
    sent: BTreeMap<ImportPart, SentPart>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SentPart {
    index: Index,
    is_complete: bool,
}

impl Progress {
    fn stored(state: &State) -> Option<Progress> {
        let setting = |id| state.document(Collection::Setting, id).value;
        match setting(PROGRESS_ID) {
            Some(document) => Some(serde_json::from_str(&document.text).unwrap_or_default()),
            None if import_status(state)?.records_progress => None,
            None => Some(Progress { start_index: setting(SETTING_ID)?.modify_index, ..Progress::default() }),
        }
    }

    /// Fails if writing the rest of `snapshot` could undo a change.
    fn require_no_later_changes(&self, state: &State, snapshot: &str) -> Result<(), LaterChanges> {
        let is_same = snapshot == self.snapshot;
        let is_changed = |part: &ImportPart| match self.sent.get(part) {
            Some(sent) => !(is_same && sent.is_complete) && part.last_change(state) > sent.index,
            None if is_same => part.last_removal(state) > self.start_index,
            None => part.last_change(state) > self.start_index,
        };
        let changed = Vec::from_iter(ImportPart::ALL.into_iter().filter(is_changed));
        if changed.is_empty() { Ok(()) } else { Err(LaterChanges(changed)) }
    }
}

/// Returns the command that records a step, and the rest of the import.
///
/// # Errors
/// The import could undo changes.
pub fn record_step(state: &State, step: ImportStep) -> Result<(Command, ImportPlan), LaterChanges> {
    let earlier = Progress::stored(state);
    let mut keep_after = None;
    let progress = match step {
        ImportStep::Start { snapshot, force } => {
            // While the servers wait, only the import writes.
            let status = state.document(Collection::Setting, SETTING_ID).value;
            let waits_since = status.filter(|_| import_status(state).is_some_and(|status| status.pending));
            let has_only_waited =
                |it: &Progress| waits_since.as_ref().is_some_and(|at| at.modify_index <= it.start_index);
            let earlier = earlier.filter(|earlier| !force && !has_only_waited(earlier));
            earlier.iter().try_for_each(|earlier| earlier.require_no_later_changes(state, &snapshot))?;
            match earlier.filter(|earlier| earlier.snapshot == snapshot) {
                Some(mut resumed) => {
                    resumed.sent.retain(|_, sent| sent.is_complete);
                    keep_after = Some(resumed.start_index);
                    resumed
                }
                None => Progress {
                    snapshot,
                    start_index: state.index,
                    was_unused: is_unused(state, true),
                    sent: BTreeMap::new(),
                },
            }
        }
        ImportStep::Sent { part, is_complete } => {
            let mut progress = earlier.unwrap_or_default();
            progress.sent.insert(part, SentPart { index: state.index, is_complete });
            progress
        }
    };
    let parts = ImportPart::ALL.into_iter().filter(|part| !progress.sent.contains_key(part)).collect();
    let needs_keys = keep_after.filter(|_| !progress.sent.contains_key(&ImportPart::Keys));
    let deleted = state.tombstones.iter().filter(|(_, at)| needs_keys.is_some_and(|start| **at > start));
    let plan = ImportPlan { parts, keep_after, deleted_keys: deleted.map(|(key, _)| key.clone()).collect() };
    Ok((write_setting(PROGRESS_ID, &serde_json::json!(progress), None), plan))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::{ServersInUse, command_to_announce_import, command_to_finish_import, must_client_wait};
    use crate::state::command::{KvOp, KvWrite};
    use crate::state::{Proposal, apply};

    fn write(state: &mut State, command: Command) {
        apply(state, state.index + 1, &Proposal { id: 0, now_ms: 0, command });
    }

    fn start(state: &mut State) -> ImportPlan {
        let (command, plan) = record_step(state, ImportStep::Start { snapshot: "a".into(), force: false }).unwrap();
        write(state, command);
        plan
    }

    #[test]
    fn a_client_waits_for_an_interrupted_import_which_then_keeps_later_changes() {
        let mut state = State::default();
        start(&mut state);
        write(
            &mut state,
            Command::Kv(KvOp::Set(KvWrite { key: "imported".into(), value: Default::default(), flags: 0 })),
        );

        assert!(must_client_wait(&state));
        let command = command_to_announce_import(&state).unwrap().unwrap();
        write(&mut state, command);

        assert!(import_status(&state).unwrap().pending);
        assert!(start(&mut state).keep_after.is_some());
    }

    #[test]
    fn nothing_waits_once_the_servers_have_keys_or_the_import_is_finished() {
        let key = Command::Kv(KvOp::Set(KvWrite { key: "own".into(), value: Default::default(), flags: 0 }));
        for command in [key, command_to_finish_import(&State::default()).unwrap()] {
            let mut state = State::default();
            assert!(must_client_wait(&state));

            write(&mut state, command);

            assert!(!must_client_wait(&state));
            assert_eq!(command_to_announce_import(&state).err(), Some(ServersInUse));
        }
    }
}
