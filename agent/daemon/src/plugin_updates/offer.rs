//! Defines an offer (a plugin version with its files), and verifies and loads one of those files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::plugin::saved::{Artifact, Provenance, Trust, Version};
use agent_local::plugin::settings::Origin;
use agent_local::plugin::trust::signature_error_message;
use agent_local::plugin::{LoadFailure, LoadedVersion, PluginSlot, VersionFile};
use agent_runtime::task::spawn_blocking;
use agent_wasm::{COMPILED_BYTES_MAX, Host};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

use super::Deps;

/// The error message for an agent that has no compiler and is given a WebAssembly component.
pub(super) const NO_COMPILER_MESSAGE: &str =
    "this agent does not compile plugins (edge binary, or plugin_compile = false)";

/// A version that a source provides.
#[derive(Clone)]
pub struct Offer {
    /// The version, which lists its artifacts. The agent runs the first artifact.
    pub version: Version,
    /// The content of each artifact.
    pub files: Vec<Bytes>,
}

impl Offer {
    /// Creates an offer that consists of a single file. `digest` is the file's digest.
    pub(super) fn of_file(digest: Digest, file: Bytes, provenance: Provenance) -> Offer {
        let artifact = Artifact { digest, is_precompiled: Host::is_compiled(&file), provenance };
        Offer { version: Version { digest, artifacts: vec![artifact] }, files: vec![file] }
    }

    /// The source as the API names it: `published`, `path` or `bundled`.
    pub(super) fn source(&self) -> &'static str {
        match self.version.artifacts[0].provenance {
            Provenance::Path => "path",
            Provenance::Bundled => "bundled",
            Provenance::Published(_) | Provenance::Variant(_) => "published",
        }
    }

    /// Creates an offer from a local file. Performs blocking I/O.
    pub(super) fn read(path: &Path, provenance: Provenance) -> io::Result<Offer> {
        let file = read_bounded(File::open(path)?)?;
        Host::check_file_name(path, &file).map_err(io::Error::other)?;
        Ok(Offer::of_file(Digest::of(&file), file.into(), provenance))
    }
}

/// A version that is ready to run.
pub(super) struct LoadedOffer {
    pub(super) version: Arc<LoadedVersion>,
    /// The source of the version: `published`, `path` or `bundled`.
    pub(super) source: &'static str,
    /// The kind of code that runs: `component`, `precompiled`, or the name of a release variant.
    pub(super) code: String,
}

/// Verifies the first file of an offer against the current settings, and loads it. This is the only place where an
/// agent decides to load native code.
pub(super) async fn load(deps: &Deps, slot: &PluginSlot, offer: &Offer) -> Result<LoadedOffer, LoadFailure> {
    let (digest, artifact, file) = (offer.version.digest, &offer.version.artifacts[0], offer.files[0].clone());
    let trust =
        Trust { keys: deps.fetcher.trusted_signing_keys(), has_path: matches!(slot.settings.origin, Origin::File(_)) };
    let may_be_native = artifact.authorize(&digest, trust).map_err(|error| signature_error_message(&error))?;
    // Check the file name again, because an earlier version of the agent may have saved a file that fails this check.
    if let (Origin::File(path), Provenance::Path) = (&slot.settings.origin, &artifact.provenance) {
        Host::check_file_name(path, &file).map_err(|error| error.to_string())?;
    }
    if !artifact.is_precompiled && !deps.plugins.options().platform.compiles {
        return Err(format!("{NO_COMPILER_MESSAGE}: use a file from `lictor plugin compile`").into());
    }
    let (code, component) = match &artifact.provenance {
        Provenance::Variant(variant) => {
            let code = run_blocking_io(move || read_bounded(DeflateDecoder::new(&file[..]))).await;
            let code = code.map_err(|error| format!("could not decompress the variant {variant}: {error}"))?;
            (variant.to_string(), code)
        }
        _ if artifact.is_precompiled => ("precompiled".to_owned(), file.into()),
        _ => ("component".to_owned(), file.into()),
    };
    let plugin = deps.plugins.load(VersionFile { component, may_be_native }).await?;
    Ok(LoadedOffer { version: LoadedVersion::new(plugin, digest), source: offer.source(), code })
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
