//! The JSON representation of plugins, shared by the API, the CLI and other agents.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::signature::Signature;
use agent_core::state::plugin::{ResolvedPlugin, VersionSelector};
use agent_core::state::tables::PluginVersion;
use agent_local::plugin::trust::{key_text, parse_signature, signature_text};
use agent_node_rules::plugin::report::{NodePluginState, PluginStatus};
use serde::{Deserialize, Serialize};

/// A plugin. The fields from `digest` to `signature` describe the version to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PluginView {
    /// The plugin's name.
    pub name: String,
    /// The digest of the version to run, as `sha256:<hex>`. The KV key `lictor/plugins/<name>` selects that version.
    ///
    /// If the key's value matches no stored version, this field holds the value unchanged. `version`, `summary`, `size`
    /// and `signature` are then empty.
    pub digest: String,
    /// The version string that the plugin declares.
    pub version: String,
    /// The plugin's own description.
    pub summary: String,
    /// The file size in bytes.
    pub size: u64,
    /// The signer's public key, in base64; empty if unsigned.
    pub key: String,
    /// The signature, in base64.
    pub signature: String,
    /// The stored versions, newest first.
    pub versions: Vec<VersionView>,
    /// The index at which the plugin was created.
    pub create_index: u64,
    /// The index of the record's last change.
    pub modify_index: u64,
}

/// A stored version of a plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VersionView {
    /// The file's SHA-256 digest, as `sha256:<hex>`.
    pub digest: String,
    /// The version string that the plugin declares.
    pub version: String,
    /// The plugin's own description.
    pub summary: String,
    /// The file size in bytes.
    pub size: u64,
    /// The signer's public key, in base64; empty if unsigned.
    pub key: String,
    /// The signature, in base64.
    pub signature: String,
    /// The index at which the version was published.
    pub publish_index: u64,
}

/// The status of a plugin across the datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PluginStatusByNode {
    /// Up to 1,000 nodes, with problems first. Omits nodes in the state `not-reported`.
    pub nodes: Vec<NodeView>,
    /// The number of nodes in each state, including those that `nodes` omits.
    pub counts: BTreeMap<NodePluginState, usize>,
}

/// The status of a plugin on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeView {
    /// The node name.
    pub node: String,
    /// The state of the plugin.
    pub state: NodePluginState,
    /// The node's last report.
    pub status: PluginStatus,
}

/// The progress of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UploadProgressView {
    /// The file's digest.
    pub digest: String,
    /// The number of bytes received, which is the offset of the next chunk.
    pub have: u64,
    /// Whether the upload is complete.
    pub complete: bool,
}

/// The request body for publishing a plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct PublishRequest {
    /// The file's digest, as `sha256:<hex>`.
    pub digest: String,
    /// The version string that the plugin declares.
    pub version: String,
    /// The plugin's own description.
    pub summary: String,
    /// The signer's public key, in base64; empty if unsigned.
    pub key: String,
    /// The signature, in base64.
    pub signature: String,
}

impl PluginView {
    /// Creates the view of a plugin.
    pub fn new(found: &ResolvedPlugin) -> Self {
        let plugin = &found.plugin;
        let wanted = match &found.wanted {
            VersionSelector::Version(_) => found.version().map(VersionView::new).unwrap_or_default(),
            VersionSelector::Unknown(text) => VersionView { digest: text.clone(), ..VersionView::default() },
        };
        let VersionView { digest, version, summary, size, key, signature, publish_index: _ } = wanted;
        PluginView {
            name: plugin.name.clone(),
            digest,
            version,
            summary,
            size,
            key,
            signature,
            versions: plugin.versions.iter().map(VersionView::new).collect(),
            create_index: plugin.create_index,
            modify_index: plugin.modify_index,
        }
    }
}

impl VersionView {
    fn new(version: &PluginVersion) -> Self {
        let signature = version.signature.as_ref();
        VersionView {
            digest: version.digest.to_string(),
            version: version.version.clone(),
            summary: version.summary.clone(),
            size: version.size,
            key: signature.map(|signature| key_text(&signature.key)).unwrap_or_default(),
            signature: signature.map(signature_text).unwrap_or_default(),
            publish_index: version.publish_index,
        }
    }

    /// Converts the view back to a record.
    ///
    /// # Errors
    /// The digest or signature is invalid.
    pub fn to_plugin_version(&self) -> Result<PluginVersion, String> {
        Ok(PluginVersion {
            digest: Digest::parse(&self.digest).map_err(|error| error.to_string())?,
            version: self.version.clone(),
            summary: self.summary.clone(),
            size: self.size,
            signature: parse_optional_signature(&self.key, &self.signature)?,
            publish_index: self.publish_index,
        })
    }
}

impl PublishRequest {
    /// Converts the request to the record to publish.
    ///
    /// # Errors
    /// The digest or signature is invalid.
    pub fn into_plugin_version(self) -> Result<PluginVersion, String> {
        let digest = Digest::parse(&self.digest).map_err(|error| error.to_string())?;
        let signature = parse_optional_signature(&self.key, &self.signature)?;
        let PublishRequest { version, summary, .. } = self;
        Ok(PluginVersion { digest, version, summary, size: 0, signature, publish_index: 0 })
    }
}

fn parse_optional_signature(key: &str, signature: &str) -> Result<Option<Signature>, String> {
    if key.is_empty() && signature.is_empty() {
        return Ok(None);
    }
    parse_signature(key, signature).map(Some).map_err(|error| error.to_string())
}
