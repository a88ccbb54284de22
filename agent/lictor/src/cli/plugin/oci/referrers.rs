//! Links a plugin's release file to the plugin in a registry, so that tools such as `oras copy -r` copy both.
//!
//! These tools follow OCI referrers. A referrer is a manifest that points to another manifest, by naming its digest in
//! the `subject` field.
//!
//! The release's manifest cannot be the referrer itself. The plugin's manifest already contains the release's digest,
//! and two manifests cannot contain each other's digests. This module therefore uploads a third manifest, an OCI index,
//! which lists the release and has the plugin as its `subject`.

use serde_json::{Value, json};

use super::artifact::Descriptor;
use super::registry::{INDEX_TYPE, Registry};

/// Attaches `artifact` to `subject`. Both manifests must be in the registry.
pub(super) async fn attach_referrer(
    registry: &mut Registry,
    subject: &Descriptor,
    artifact: &Descriptor,
    artifact_type: &str,
) -> Result<(), String> {
    let index = json!({
        "schemaVersion": 2,
        "mediaType": INDEX_TYPE,
        "artifactType": artifact_type,
        "manifests": [artifact],
        "subject": subject,
    });
    let index = index.to_string().into_bytes();
    let descriptor = Descriptor::of(INDEX_TYPE, &index);
    if registry.put_manifest(&descriptor.digest, INDEX_TYPE, index).await? {
        return Ok(());
    }
    let mut referrer = json!(descriptor);
    referrer["artifactType"] = artifact_type.into();
    add_to_referrers_tag(registry, &subject.digest.replace(':', "-"), referrer).await
}

/// Adds `referrer` to the index that is tagged with the subject's digest. Clients use this index if the registry lacks
/// the referrers API. Entries from other clients, such as signatures, are kept.
async fn add_to_referrers_tag(registry: &mut Registry, tag: &str, referrer: Value) -> Result<(), String> {
    let mut index = match registry.download_index(tag).await? {
        Some(bytes) => serde_json::from_slice(&bytes).unwrap_or_default(),
        None => json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": []}),
    };
    let referrers = index.get_mut("manifests").and_then(Value::as_array_mut);
    let referrers = referrers.ok_or_else(|| format!("the tag {tag} is not an OCI index"))?;
    if referrers.iter().any(|known| known["digest"] == referrer["digest"]) {
        return Ok(());
    }
    referrers.push(referrer);
    registry.put_manifest(tag, INDEX_TYPE, index.to_string().into_bytes()).await.map(drop)
}
