//! The progress of a migration from Consul.
//!
//! Until Consul's data has been imported, the state of the new servers is empty or partial. An answer from it would
//! look as if services and keys had been deleted, so the servers return errors instead.
//!
//! The servers wait like this only if they run on Consul's data directories, or if the operator has announced the
//! import. Otherwise they may be a working cluster, so a former Consul client that joins them waits on its own.

pub mod liveness;
pub mod progress;

use serde::{Deserialize, Serialize};

use crate::state::catalog::{SERF_HEALTH, SERVER_SERVICE};
use crate::state::document::{Collection, Document, DocumentOp};
use crate::state::tables::{Check, fold_case};
use crate::state::{Command, State};

/// The ID of the `Setting` document that holds the [`ImportStatus`].
const SETTING_ID: &str = "consul-import";

/// The query parameter of the requests that carry out an import. They are served while the import is pending.
pub const IMPORT_PARAMETER: &str = "consul-import";

/// The route with which a former Consul client asks whether it must wait for the import.
pub const EXPECT_IMPORT_PATH: &str = "/v1/operator/import/expect";

/// The error of all other requests.
pub const IMPORT_PENDING_MESSAGE: &str =
    "the servers are waiting for the data of the Consul cluster that they replace: run `lictor import-consul SNAPSHOT`";

/// The error of a former Consul client that waits while its servers answer.
pub const CLIENT_WAITS_MESSAGE: &str = "this agent replaces a Consul client, and its servers lack Consul's data: run \
    `lictor import-consul SNAPSHOT`, or `lictor import-consul -finish` to go on without that data";

/// The notes of an imported `serfHealth` check. They keep the node in the catalog, although gossip does not know it.
/// Stored checks are recognized by this text, so it must not change.
pub const IMPORTED_NODE_NOTES: &str = "Imported from Consul. The status is frozen until this node runs lictor.";

/// Whether Consul's data is still missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportStatus {
    /// Whether the servers return errors until the import is complete.
    pub pending: bool,
    /// False if version 0.9 wrote the status, possibly after an import of which there is no other record.
    #[serde(default)]
    records_progress: bool,
}

fn write_status(pending: bool, cas: Option<u64>) -> Command {
    write_setting(SETTING_ID, &serde_json::json!(ImportStatus { pending, records_progress: true }), cas)
}

fn write_setting(id: &str, value: &serde_json::Value, cas: Option<u64>) -> Command {
    let document = Box::new(Document::new(Collection::Setting, id, value.to_string().into()));
    Command::Documents(vec![DocumentOp::Put { document, cas }])
}

/// Returns the stored status, or `None` if this cluster has neither expected nor finished an import.
pub fn import_status(state: &State) -> Option<ImportStatus> {
    serde_json::from_str(&state.document(Collection::Setting, SETTING_ID).value?.text).ok()
}

/// Returns the command with which the replacement of a Consul server makes all servers wait for the import. If that
/// server has joined a cluster that is already in use, the command records that there is nothing to wait for.
pub fn command_to_await_import(state: &State) -> Option<Command> {
    let pending = is_unused(state, false) || progress::is_first_import_interrupted(state);
    import_status(state).is_none().then(|| write_status(pending, Some(0)))
}

/// Whether a former Consul client must wait on its own: the servers answer, but seem to lack Consul's data.
pub fn must_client_wait(state: &State) -> bool {
    import_status(state).is_none() && (is_unused(state, true) || progress::is_first_import_interrupted(state))
}

/// The servers cannot wait for an import, because that would interrupt their users.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the servers are in use, or have finished an import: they can import a snapshot without waiting for it")]
pub struct ServersInUse;

/// Returns the command with which the operator makes new servers wait for the import, unless they wait already.
///
/// # Errors
/// The servers are in use.
pub fn command_to_announce_import(state: &State) -> Result<Option<Command>, ServersInUse> {
    match import_status(state) {
        Some(status) if status.pending => Ok(None),
        None if must_client_wait(state) => Ok(Some(write_status(true, Some(0)))),
        Some(_) | None => Err(ServersInUse),
    }
}

/// Servers on new machines may have registered services of their own, such as a metrics exporter.
fn is_unused(state: &State, are_servers_new: bool) -> bool {
    let is_on_server = |node: &str| are_servers_new && state.services.find(node, SERVER_SERVICE).is_some();
    state.kv.is_empty() && state.services.values().all(|it| it.name == SERVER_SERVICE || is_on_server(&it.node))
}

/// Returns the command that lets the servers answer requests, unless that is recorded already.
pub fn command_to_finish_import(state: &State) -> Option<Command> {
    import_status(state).is_none_or(|status| status.pending).then(|| write_status(false, None))
}

/// Returns the names of the nodes that ran a Consul agent, and do not run lictor yet.
pub fn unmigrated_nodes(state: &State) -> Vec<String> {
    imported_health_checks(state).map(|check| check.node.clone()).collect()
}

/// Returns the command that removes `node`, if it is one of the [`unmigrated_nodes`].
pub fn command_to_remove_unmigrated_node(state: &State, node: &str) -> Option<Command> {
    imported_health(state, node).map(|check| Command::Deregister {
        node: check.node.clone(),
        service_id: None,
        check_id: None,
    })
}

fn imported_health_checks(state: &State) -> impl Iterator<Item = &Check> {
    state.nodes.values().filter_map(|node| imported_health(state, &node.name))
}

fn imported_health<'s>(state: &'s State, node: &str) -> Option<&'s Check> {
    let check = state.checks.get(&(fold_case(node), SERF_HEALTH.to_owned()))?;
    (check.notes == IMPORTED_NODE_NOTES).then_some(check)
}
