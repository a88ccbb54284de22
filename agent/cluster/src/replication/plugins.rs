//! Replicates plugin files. The replicated keys below `lictor/plugins/` determine which files are needed.
//!
//! The leader downloads each file once, in chunks that go straight into the Raft log. An interrupted download therefore
//! continues at the first missing chunk.

use std::collections::BTreeSet;

use agent_api::Call;
use agent_core::digest::Digest;
use agent_core::signature::{self, Signature};
use agent_core::state::plugin::{CHUNK_BYTES, RELEASE_FILE_BYTES_MAX, check_name};
use agent_core::state::tables::{Collection, Document, DocumentOp, PluginVersion};
use agent_core::state::{Command, Refusal, Reply};
use agent_node_rules::plugin::release;
use agent_wan_rules::replication::keys::KeyReplicationRule;
use hyper::StatusCode;
use serde::Deserialize;

use super::{DECODE_ERROR, Deps, get_from_source};
use crate::leader::Leader;

/// The ID prefix of the documents that mark a plugin as replicated. Replication removes only plugins with such a
/// marker.
const REPLICATED_PLUGIN_ID_PREFIX: &str = "replicated-plugin/";

/// An element of `/v1/plugins`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RemotePlugin {
    name: String,
    /// The selected version.
    digest: String,
    versions: Vec<RemoteVersion>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RemoteVersion {
    digest: String,
    version: String,
    summary: String,
    size: u64,
    key: String,
    signature: String,
}

enum PluginReplicationError {
    /// The plugin was rejected. A retry cannot succeed until the source changes.
    Rejected(String),
    Failed(String),
}

/// Makes the plugin store match `listing`, the source's response to `/v1/plugins`.
pub(super) async fn replicate_plugins(
    deps: &Deps,
    leader: &Leader,
    rule: &KeyReplicationRule,
    listing: &[u8],
) -> Result<(), String> {
    let mut plugins: Vec<RemotePlugin> = serde_json::from_slice(listing).map_err(|_| DECODE_ERROR)?;
    plugins.retain(|plugin| check_name(&plugin.name).is_ok() && rule.replicates_plugin_version_key(&plugin.name));
    // Copy a plugin's precompiled files before the plugin itself. Otherwise an agent without the plugin compiler could
    // switch to a new version that it cannot run yet. The precompiled files are stored under the plugin's name plus a
    // suffix, so the listing normally has them after the plugin. Iterating in reverse puts them first.
    for plugin in plugins.iter().rev() {
        let component = plugins.iter().find(|other| release::storage_name_for_releases(&other.name) == plugin.name);
        let component = component.and_then(|component| Some(Digest::parse(&component.digest).ok()?.hex()));
        let release = plugin.versions.iter().find(|version| Some(&version.version) == component.as_ref());
        let selected = release.or_else(|| plugin.versions.iter().find(|version| version.digest == plugin.digest));
        let Some(selected) = selected else { continue };
        match replicate_plugin_version(deps, leader, rule, &plugin.name, selected).await {
            Ok(()) => {}
            Err(PluginReplicationError::Failed(error)) => {
                return Err(format!("could not copy plugin {}: {error}", plugin.name));
            }
            Err(PluginReplicationError::Rejected(error)) => {
                tracing::warn!(
                    plugin = plugin.name,
                    datacenter = rule.datacenter,
                    error,
                    "could not replicate a plugin"
                );
            }
        }
    }
    remove_plugins_deleted_at_source(deps, leader, rule, plugins.iter().map(|plugin| plugin.name.as_str()).collect())
        .await
}

async fn replicate_plugin_version(
    deps: &Deps,
    leader: &Leader,
    rule: &KeyReplicationRule,
    name: &str,
    remote: &RemoteVersion,
) -> Result<(), PluginReplicationError> {
    let digest = Digest::parse(&remote.digest).map_err(|error| PluginReplicationError::Rejected(error.to_string()))?;
    let signature = Signature::from_base64(&remote.key, &remote.signature);
    if signature::check_file_signature(&digest, signature.as_ref(), &deps.plugin_trust).is_err() {
        return Err(PluginReplicationError::Rejected(
            "the file has no valid signature by a key in plugin_trust".to_owned(),
        ));
    }
    let version = remote.version.clone();
    let summary = remote.summary.clone();
    let size = remote.size;
    let version = PluginVersion { digest, version, summary, size, signature, publish_index: 0 };
    let stored = deps.store.read(|state| state.plugins.get(name).cloned());
    let mut stored = stored.iter().flat_map(|plugin| &plugin.versions);
    // If this version is already stored, there is nothing to write, even if another version is currently active. The
    // active version is selected by a key below `lictor/plugins/`, which is replicated separately.
    if stored.any(|stored| PluginVersion { publish_index: 0, ..stored.clone() } == version) {
        return Ok(());
    }
    let have = deps.store.read(|state| state.plugin_files.get(&digest).map_or(0, |file| file.uploaded_bytes()));
    let fits = deps.memory.check(&deps.store, size.saturating_sub(have)).await;
    fits.map_err(|error| PluginReplicationError::Rejected(error.to_string()))?;
    for offset in (have..size.min(RELEASE_FILE_BYTES_MAX)).step_by(CHUNK_BYTES as usize) {
        let call = Call::get(format!("/v1/plugin/chunk/{digest}")).with("offset", offset.to_string());
        let response = get_from_source(deps, &rule.datacenter, &call).await.map_err(PluginReplicationError::Failed)?;
        if response.status != StatusCode::OK {
            return Err(PluginReplicationError::Failed(format!(
                "the source responded with status {}",
                response.status
            )));
        }
        let bytes =
            response.body.collect_limited(CHUNK_BYTES as usize).await.map_err(PluginReplicationError::Failed)?;
        write(leader, Command::PluginChunk { digest, size, offset, bytes: bytes[..].into() }).await?;
    }
    let document =
        Box::new(Document::new(Collection::Applied, &format!("{REPLICATED_PLUGIN_ID_PREFIX}{name}"), "{}".into()));
    // Mark the plugin as replicated, so that it is removed here when the source removes it.
    write(leader, Command::Documents(vec![DocumentOp::Put { document, cas: None }])).await?;
    write(leader, Command::PluginSet { name: name.to_owned(), version: Box::new(version), cas: None }).await
}

/// Removes the replicated plugins that the source no longer lists. The listing omits plugins that the token cannot
/// read, so the source must confirm each removal.
async fn remove_plugins_deleted_at_source(
    deps: &Deps,
    leader: &Leader,
    rule: &KeyReplicationRule,
    listed: BTreeSet<&str>,
) -> Result<(), String> {
    let state = deps.store.snapshot();
    let marked = state
        .documents_with_id_prefix(Collection::Applied, REPLICATED_PLUGIN_ID_PREFIX)
        .map(|(name, _)| name.to_owned());
    let unlisted: Vec<_> =
        marked.filter(|name| rule.replicates_plugin_version_key(name) && !listed.contains(name.as_str())).collect();
    for name in unlisted {
        let response = get_from_source(deps, &rule.datacenter, &Call::get(format!("/v1/plugin/name/{name}"))).await?;
        if response.status == StatusCode::NOT_FOUND {
            let marker = DocumentOp::Delete {
                collection: Collection::Applied,
                id: format!("{REPLICATED_PLUGIN_ID_PREFIX}{name}"),
                cas: None,
            };
            super::write_command(leader, Command::PluginRemove { name }).await?;
            super::write_command(leader, Command::Documents(vec![marker])).await?;
        }
    }
    Ok(())
}

async fn write(leader: &Leader, command: Command) -> Result<(), PluginReplicationError> {
    let applied = leader.propose(command).await;
    match applied.map_err(|error| PluginReplicationError::Failed(error.to_string()))?.reply {
        Reply::Refused(refusal @ Refusal::PluginIncomplete { .. }) => {
            Err(PluginReplicationError::Failed(refusal.to_string()))
        }
        Reply::Refused(refusal) => Err(PluginReplicationError::Rejected(refusal.to_string())),
        _ => Ok(()),
    }
}
