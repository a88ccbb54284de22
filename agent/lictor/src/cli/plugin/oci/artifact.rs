//! The layout of a plugin in a registry. A plugin consists of up to two artifacts:
//!
//! - The plugin itself: a CNCF Wasm OCI artifact, with the component as its only layer.
//! - The release file, which holds precompiled builds of the plugin. It cannot be a second layer, because other tools
//!   reject a Wasm artifact with several layers.
//!
//! The plugin's manifest has an annotation with the release's digest. Pinning the plugin by digest therefore also pins
//! the release. Other tools find the release as an OCI referrer of the plugin.
//!
//! Each layer has annotations for its signature and its file name.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_local::plugin::trust::{format_sig_file, parse_sig_file};
use agent_node_rules::plugin::release::Release;
use agent_wasm::{COMPONENT_BYTES_MAX, FileKind};
use serde::{Deserialize, Serialize};
use serde_json::json;
use wasmparser::{Parser, Payload};

use super::http::METADATA_BYTES_MAX;
use super::referrers;
use super::registry::{MANIFEST_TYPE, Registry, quote_for_terminal};
use crate::cli::plugin::package::{Package, SignedFile, release_file_path};

/// The media types of an artifact with one layer.
struct ArtifactMediaTypes {
    config: &'static str,
    layer: &'static str,
}

const WASM_MEDIA_TYPES: ArtifactMediaTypes =
    ArtifactMediaTypes { config: "application/vnd.wasm.config.v0+json", layer: "application/wasm" };
const RELEASE_MEDIA_TYPES: ArtifactMediaTypes = ArtifactMediaTypes {
    config: "application/vnd.lictor.release.config.v1+json",
    layer: "application/vnd.lictor.release.v1",
};

/// The layer annotation with the content of the `.sig` file.
const SIGNATURE_ANNOTATION: &str = "lictor.plugin.signature";

/// The annotation that links a plugin's manifest to its release. The value is the digest of the release's OCI manifest.
const RELEASE_ANNOTATION: &str = "lictor.plugin.release";

/// The layer annotation with the name of the file that `oras pull` writes.
const TITLE_ANNOTATION: &str = "org.opencontainers.image.title";

type Annotations = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    schema_version: u32,
    #[serde(default)]
    media_type: String,
    config: Descriptor,
    layers: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: Annotations,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    media_type: String,
    pub(super) digest: String,
    size: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: Annotations,
}

impl Descriptor {
    pub(super) fn of(media_type: &str, bytes: &[u8]) -> Descriptor {
        let media_type = media_type.to_owned();
        let digest = Digest::of(bytes).to_string();
        Descriptor { media_type, digest, size: bytes.len() as u64, annotations: Annotations::new() }
    }
}

/// The result of an upload.
pub(super) struct PublishedArtifact {
    /// The digest of the plugin's manifest.
    pub(super) digest: Digest,
    /// The error, if the release could not be attached to the plugin as an OCI referrer. `plugin pull` works despite
    /// such an error.
    pub(super) referrer_error: Option<String>,
}

/// The names that a component imports and exports.
#[derive(Default, Serialize)]
pub(super) struct ComponentInterfaces {
    exports: Vec<String>,
    imports: Vec<String>,
}

/// Reads the interfaces of a plugin without compiling it. A module has none.
pub(super) fn read_component_interfaces(component: &[u8]) -> Result<Option<ComponentInterfaces>, String> {
    let invalid = |error| format!("the file is not a valid .wasm component: {error}");
    let kind = FileKind::of(component);
    if !matches!(kind, FileKind::Component | FileKind::Module) {
        return Err("the file is not a .wasm component".to_owned());
    }
    let mut found = ComponentInterfaces::default();
    let mut depth = 0;
    for payload in Parser::new(0).parse_all(component) {
        match payload.map_err(invalid)? {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth -= 1,
            Payload::ComponentImportSection(imports) if depth == 1 => {
                for import in imports {
                    found.imports.push(import.map_err(invalid)?.name.name.to_owned());
                }
            }
            Payload::ComponentExportSection(exports) if depth == 1 => {
                for export in exports {
                    found.exports.push(export.map_err(invalid)?.name.name.to_owned());
                }
            }
            _ => {}
        }
    }
    match found.exports.iter().any(|name| name.starts_with("lictor:plugin/about@") || name.starts_with("wasi:cli/run@"))
    {
        _ if kind == FileKind::Module => Ok(None),
        true => Ok(Some(found)),
        false => Err("the component is not a lictor plugin: it does not export lictor:plugin/about".to_owned()),
    }
}

/// Uploads a package under a tag. `name` is the name of the plugin's file.
pub(super) async fn upload(
    registry: &mut Registry,
    tag: &str,
    name: &str,
    package: &Package,
    interfaces: Option<&ComponentInterfaces>,
) -> Result<PublishedArtifact, String> {
    let mut annotations = Annotations::new();
    let mut release = None;
    if let Some(file) = &package.release {
        // Give the release its own tag, which protects it from the registry's garbage collection.
        let tag = format!("sha256-{}.release", file.digest.hex());
        let name = release_file_path(name);
        let manifest =
            upload_artifact(registry, &tag, &RELEASE_MEDIA_TYPES, b"{}", (&name, file), Annotations::new()).await?;
        annotations.insert(RELEASE_ANNOTATION.to_owned(), manifest.digest.clone());
        release = Some(manifest);
    }
    let mut config = json!({
        // Some clients require a creation time. With a fixed time, the same files always have the same digest.
        "created": "1970-01-01T00:00:00Z",
        "architecture": "wasm",
        "os": if interfaces.is_some() { "wasip2" } else { "wasip1" },
        "layerDigests": [package.plugin.digest.to_string()],
    });
    if let Some(interfaces) = interfaces {
        config["component"] = json!(interfaces);
    }
    let config = config.to_string();
    let plugin =
        upload_artifact(registry, tag, &WASM_MEDIA_TYPES, config.as_bytes(), (name, &package.plugin), annotations)
            .await?;
    let referrer_error = match &release {
        Some(release) => referrers::attach_referrer(registry, &plugin, release, RELEASE_MEDIA_TYPES.layer).await.err(),
        None => None,
    };
    Ok(PublishedArtifact { digest: Digest::parse(&plugin.digest).map_err(|error| error.to_string())?, referrer_error })
}

/// Uploads one file as an artifact, and returns the descriptor of its manifest.
async fn upload_artifact(
    registry: &mut Registry,
    tag: &str,
    layout: &ArtifactMediaTypes,
    config: &[u8],
    (name, file): (&str, &SignedFile),
    annotations: Annotations,
) -> Result<Descriptor, String> {
    let config = upload_blob(registry, layout.config, config).await?;
    let mut layer = upload_blob(registry, layout.layer, &file.bytes).await?;
    let signature = file.signature.as_ref().map(|signature| format_sig_file(signature).trim_end().to_owned());
    layer.annotations.extend(signature.map(|text| (SIGNATURE_ANNOTATION.to_owned(), text)));
    layer.annotations.insert(TITLE_ANNOTATION.to_owned(), name.to_owned());
    let media_type = MANIFEST_TYPE.to_owned();
    let manifest = Manifest { schema_version: 2, media_type, config, layers: vec![layer], annotations };
    let manifest = serde_json::to_vec(&manifest).map_err(|error| error.to_string())?;
    let descriptor = Descriptor::of(MANIFEST_TYPE, &manifest);
    registry.put_manifest(tag, MANIFEST_TYPE, manifest).await.map(|_| descriptor)
}

async fn upload_blob(registry: &mut Registry, media_type: &str, bytes: &[u8]) -> Result<Descriptor, String> {
    registry.put_blob(&Digest::of(bytes), bytes).await?;
    Ok(Descriptor::of(media_type, bytes))
}

/// Downloads the package whose manifest has this digest, and verifies every manifest and blob.
pub(super) async fn download(registry: &mut Registry, digest: &Digest) -> Result<Package, String> {
    let (plugin, annotations) = download_artifact(registry, digest, &WASM_MEDIA_TYPES).await?;
    read_component_interfaces(&plugin.bytes)?;
    let Some(release_digest) = annotations.get(RELEASE_ANNOTATION) else {
        return Ok(Package { plugin, release: None });
    };
    let release = download_artifact(
        registry,
        &Digest::parse(release_digest).map_err(|error| error.to_string())?,
        &RELEASE_MEDIA_TYPES,
    )
    .await;
    let (release, _) = release.map_err(|error| {
        format!(
            "{error}. If this registry is a mirror, also copy the plugin's precompiled variants, as `oras copy -r` does"
        )
    })?;
    if Release::decode(&release.bytes).map_err(|error| error.to_string())?.manifest().component != plugin.digest {
        return Err(
            "the precompiled variants were built from a different .wasm file: publish the plugin again".to_owned()
        );
    }
    Ok(Package { plugin, release: Some(release) })
}

async fn download_artifact(
    registry: &mut Registry,
    digest: &Digest,
    layout: &ArtifactMediaTypes,
) -> Result<(SignedFile, Annotations), String> {
    let bytes = registry.download_manifest(&digest.to_string()).await?;
    if Digest::of(&bytes) != *digest {
        return Err(format!("the registry sent a manifest that does not match the digest {digest}"));
    }
    let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| {
        format!("{digest} is not an OCI image manifest: {}", quote_for_terminal(&error.to_string()))
    })?;
    let layer = match &manifest.layers[..] {
        [layer] if manifest.config.media_type == layout.config && layer.media_type == layout.layer => layer,
        layers => {
            return Err(format!(
                "the artifact must have a config of type {} and one layer of type {}, but it has a config of type {} \
                 and {} layers",
                layout.config,
                layout.layer,
                quote_for_terminal(&manifest.config.media_type),
                layers.len()
            ));
        }
    };
    download_blob(registry, &manifest.config, METADATA_BYTES_MAX).await?;
    let mut file = SignedFile::new(download_blob(registry, layer, COMPONENT_BYTES_MAX).await?, None);
    let signature = layer.annotations.get(SIGNATURE_ANNOTATION).map(|text| parse_sig_file(text));
    file.signature = signature.transpose().map_err(|error| error.to_string())?;
    if file.signature.is_some_and(|signature| !signature.is_valid_for(&file.digest)) {
        return Err(format!("the signature of {} in the artifact is invalid: publish the plugin again", file.digest));
    }
    Ok((file, manifest.annotations))
}

async fn download_blob(registry: &mut Registry, blob: &Descriptor, bytes_max: u64) -> Result<Vec<u8>, String> {
    let digest = Digest::parse(&blob.digest).map_err(|error| error.to_string())?;
    if blob.size > bytes_max {
        return Err(format!("blob {digest} has {} bytes, but the limit is {bytes_max}", blob.size));
    }
    Ok(registry.download_verified_blob(&digest, blob.size).await?.into())
}
