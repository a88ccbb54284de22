//! Makes one artifact a referrer of another, so that tools such as `oras copy -r` copy both.
//!
//! A referrer names its subject by digest. The plugin's manifest already names the release by digest, so the release
//! cannot name the plugin. The referrer is therefore an index that has the plugin as its subject and lists the release.

use serde_json::{Value, json};

use super::artifact::Descriptor;
use super::registry::{INDEX_TYPE, Registry};

/// Attaches `artifact` to `subject`. Both manifests must be in the registry.
pub(super) async fn attach(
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

/// For a registry without the referrers API, clients list the referrers in an index whose tag is the subject's digest.
/// The entries of other clients, such as signatures, are kept.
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
