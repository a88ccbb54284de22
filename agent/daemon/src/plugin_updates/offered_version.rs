//! Defines an offer (a plugin version with its files), and verifies and loads one of those files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_local::plugin::settings::PluginOrigin;
use agent_local::plugin::trust::signature_error_message;
use agent_local::plugin::{LoadFailure, LoadedPluginVersion, PluginSlot, PluginVersionFile};
use agent_node_rules::plugin::saved_state::{FileProvenance, PluginArtifact, SavedVersion, TrustSettings};
use agent_runtime::task::spawn_blocking;
use agent_wasm::{COMPILED_BYTES_MAX, Host};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::Deps;

/// The error message for an agent that has no compiler and is given a WebAssembly component.
pub(super) const NO_COMPILER_MESSAGE: &str =
    "this agent does not compile plugins (edge binary, or plugin_compile = false)";

/// A plugin version and the content of its files, as read from a local path, the bundled plugins or the plugin store.
#[derive(Clone)]
pub struct OfferedVersion {
    /// The plugin version, with a description of each file in `version.artifacts`. The agent runs the first file.
    pub version: SavedVersion,
    /// The content of each file, in the order of `version.artifacts`.
    pub files: Vec<Bytes>,
}

impl OfferedVersion {
    /// Creates an `OfferedVersion` for a plugin version that has only one file. `digest` is the file's digest.
    pub(super) fn from_file(digest: Digest, file: Bytes, provenance: FileProvenance) -> OfferedVersion {
        let artifact = PluginArtifact { digest, is_precompiled: Host::is_compiled(&file), provenance };
        OfferedVersion { version: SavedVersion { digest, artifacts: vec![artifact] }, files: vec![file] }
    }

    /// The source as the API names it: `published`, `path` or `bundled`.
    pub(super) fn source(&self) -> &'static str {
        match self.version.artifacts[0].provenance {
            FileProvenance::Path => "path",
            FileProvenance::Bundled => "bundled",
            FileProvenance::Published(_) | FileProvenance::Variant(_) => "published",
        }
    }

    /// Reads a plugin version from a local file. Performs blocking I/O.
    pub(super) fn read(path: &Path, provenance: FileProvenance) -> io::Result<OfferedVersion> {
        let file = read_bounded(File::open(path)?)?;
        Host::check_native_code_extension(path, &file).map_err(io::Error::other)?;
        Ok(OfferedVersion::from_file(Digest::of(&file), file.into(), provenance))
    }
}

/// A version that is ready to run.
pub(super) struct RunnableVersion {
    pub(super) version: Arc<LoadedPluginVersion>,
    /// The source of the version: `published`, `path` or `bundled`.
    pub(super) source: &'static str,
    /// The kind of the loaded file: `component`, `precompiled`, or the name of a precompiled variant from the plugin's
    /// release.
    pub(super) code: String,
}

/// Verifies the file to run (the first in `offer.files`) against the current settings, and loads it. This is the only
/// place where an agent decides to load native code.
pub(super) async fn verify_and_load(
    deps: &Deps,
    slot: &PluginSlot,
    offer: &OfferedVersion,
) -> Result<RunnableVersion, LoadFailure> {
    let digest = offer.version.digest;
    let artifact = &offer.version.artifacts[0];
    let file = offer.files[0].clone();
    let trust = TrustSettings {
        keys: deps.fetcher.trusted_signing_keys(),
        has_path: matches!(slot.settings.origin, PluginOrigin::File(_)),
    };
    let may_be_native = artifact.check_trust(&digest, trust).map_err(|error| signature_error_message(&error))?;
    // A precompiled file must have the `.cwasm` extension. That is checked when a file is read from its path. Check it
    // here too, because this file may be a copy that an older agent saved without the check.
    if let (PluginOrigin::File(path), FileProvenance::Path) = (&slot.settings.origin, &artifact.provenance) {
        Host::check_native_code_extension(path, &file).map_err(|error| error.to_string())?;
    }
    if !artifact.is_precompiled && !deps.plugins.options().platform.compiles {
        return Err(format!("{NO_COMPILER_MESSAGE}: use a file from `lictor plugin compile`").into());
    }
    let (code, is_variant) = match &artifact.provenance {
        FileProvenance::Variant(variant) => (variant.to_string(), true),
        _ if artifact.is_precompiled => ("precompiled".to_owned(), false),
        _ => ("component".to_owned(), false),
    };
    let plugin = deps.plugins.load(PluginVersionFile { component: file, is_variant, may_be_native }).await?;
    Ok(RunnableVersion { version: LoadedPluginVersion::new(plugin, digest), source: offer.source(), code })
}

/// Compresses precompiled code for a release.
pub fn compress(code: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(code).and_then(|()| encoder.finish()).expect("writing to memory cannot fail")
}

/// Reads all of `reader`. Fails if the content exceeds the size limit for a plugin file.
pub(super) fn read_bounded(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(COMPILED_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > COMPILED_BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {} MiB", COMPILED_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

/// Runs file operations on a blocking thread.
pub(super) async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
