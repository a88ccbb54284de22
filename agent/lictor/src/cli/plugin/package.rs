//! The files that are distributed together: a plugin, its release file (precompiled variants), and their signatures.
//!
//! On disk they are `FILE`, `FILE.sig`, `FILE.release` and `FILE.release.sig`.

use std::path::Path;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_core::digest::Digest;
use agent_core::signature::{Signature, SigningKey};
use agent_daemon::plugin_updates::offered_version::compress;
use agent_local::plugin::trust::format_sig_file;
use agent_node_rules::plugin::release::{PORTABLE_TARGET, Release};
use agent_wasm::{CompileTarget, Host, PLATFORM, PluginDescription};

use super::{block_on, read_plugin, read_signature, sign};

/// The targets of a release, unless `-target` selects others.
const TARGETS: [&str; 3] = ["x86_64", "aarch64", PORTABLE_TARGET];

pub(super) const KEY_FLAG: FlagSpec = FlagSpec::value(
    "key",
    "file",
    "The private key file to sign the plugin with. Also adds signed variants: precompiled builds for agents that \
     do not compile plugins.",
);

pub(super) const SIG_FLAG: FlagSpec =
    FlagSpec::value("sig", "file", "The signature file. The default is FILE.sig, if that exists.");

pub(super) const TARGET_FLAG: FlagSpec = FlagSpec::value(
    "target",
    "cpu",
    "A CPU to precompile for: x86_64, aarch64 or portable. May be given several times. The default is all three.",
)
.repeated();

/// A file and its signature, which has been checked against the file.
pub(super) struct SignedFile {
    pub(super) bytes: Vec<u8>,
    pub(super) digest: Digest,
    pub(super) signature: Option<Signature>,
}

impl SignedFile {
    /// Creates a file from `bytes`, and signs the file if `key` is given.
    pub(super) fn new(bytes: Vec<u8>, key: Option<&SigningKey>) -> SignedFile {
        let digest = Digest::of(&bytes);
        SignedFile { bytes, digest, signature: key.map(|key| key.sign(&digest)) }
    }

    /// Adds the signature from the file `sig`, or else from `PATH.sig` if that exists.
    fn with_signature(self, path: &str, sig: Option<&str>) -> Result<SignedFile, Failure> {
        let beside = format!("{path}.sig");
        let Some(sig) = sig.or(Path::new(&beside).exists().then_some(&beside)) else { return Ok(self) };
        match read_signature(sig)? {
            signature if signature.is_valid_for(&self.digest) => Ok(SignedFile { signature: Some(signature), ..self }),
            _ => Err(Failure::new(format!(
                "{sig} is not a signature of {path}: sign the plugin again with `lictor plugin sign`"
            ))),
        }
    }

    /// Writes `PATH` and `PATH.sig`. Without a signature, deletes an outdated `PATH.sig`.
    pub(super) fn write(&self, path: &str) -> Result<(), Failure> {
        let sig = self.signature.as_ref().map(format_sig_file);
        replace_or_delete_file(&format!("{path}.sig"), sig.as_ref().map(String::as_bytes))?;
        replace_or_delete_file(path, Some(&self.bytes))
    }
}

/// A plugin file, and optionally its `.release` file. The `.release` file holds builds of the plugin that are compiled
/// ahead of time.
pub(super) struct Package {
    pub(super) plugin: SignedFile,
    pub(super) release: Option<SignedFile>,
}

impl Package {
    /// Assembles the package for the plugin at `path`.
    ///
    /// Without `-key`, reads the existing `.sig` and `.release` files. With `-key`, signs the plugin and compiles a new
    /// release, and returns the signing key along with the package.
    pub(super) fn read_or_build(
        run: &mut Invocation,
        path: &str,
        bytes: Vec<u8>,
    ) -> Result<(Package, Option<SigningKey>), Failure> {
        let key = run.flags.last("key").map(sign::read_key).transpose()?;
        if key.is_some() && run.flags.is_set("sig") {
            return Err(Failure::new("-key and -sig cannot be combined: -key creates a new signature"));
        }
        if run.flags.is_set("target") && (key.is_none() || Host::is_compiled(&bytes)) {
            return Err(Failure::new("-target requires -key and a .wasm component"));
        }
        let plugin = SignedFile::new(bytes, key.as_ref());
        let package = match &key {
            Some(_) if Host::is_compiled(&plugin.bytes) => Package { plugin, release: None },
            Some(key) => Package {
                release: Some(encode_and_sign_release(&compile_release(run, path, &plugin, key)?, key)?),
                plugin,
            },
            None => {
                let plugin = plugin.with_signature(path, run.flags.last("sig"))?;
                Package { release: read_release(path, &plugin.digest)?, plugin }
            }
        };
        Ok((package, key))
    }

    /// Writes the package's files, and deletes leftover files of another version. The plugin file is written last,
    /// because an agent may be watching that file.
    pub(super) fn write(&self, path: &str) -> Result<(), Failure> {
        let release_path = release_file_path(path);
        match &self.release {
            Some(release) => release.write(&release_path)?,
            None => replace_or_delete_file(&format!("{release_path}.sig"), None)
                .and_then(|()| replace_or_delete_file(&release_path, None))?,
        }
        self.plugin.write(path)
    }
}

/// Returns the path of the `.release` file for the plugin file at `path`.
pub(super) fn release_file_path(path: &str) -> String {
    format!("{path}.release")
}

fn read_release(path: &str, component: &Digest) -> Result<Option<SignedFile>, Failure> {
    let release_path = release_file_path(path);
    if !Path::new(&release_path).exists() {
        return Ok(None);
    }
    let file = SignedFile::new(read_plugin(&release_path)?, None);
    let release = Release::decode(&file.bytes).map_err(|error| Failure::new(format!("{release_path}: {error}")))?;
    if release.manifest().component != *component {
        return Err(Failure::new(format!(
            "{release_path} belongs to another version of {path}: delete it, or run `lictor plugin sign -release` again"
        )));
    }
    file.with_signature(&release_path, None).map(Some)
}

/// Builds a release: precompiles `component` for each CPU that `-target` selects, and signs each build.
pub(super) fn compile_release(
    run: &mut Invocation,
    path: &str,
    component: &SignedFile,
    key: &SigningKey,
) -> Result<Release, Failure> {
    let names = match run.flags.all("target") {
        [] => TARGETS.map(str::to_owned).to_vec(),
        names => names.to_vec(),
    };
    let targets = names.iter().map(|name| parse_target(name)).collect::<Result<Vec<_>, _>>()?;
    let failed = |reason: String| Failure::new(format!("could not compile {path}: {reason}"));
    if !PLATFORM.compiles {
        return Err(failed("the edge binary has no plugin compiler: use the full binary".to_owned()));
    }
    let about = load_component_description(&component.bytes).map_err(failed)?;
    let mut release = Release::new(component.digest, &about.name, &about.version, &about.summary);
    for (name, target) in names.iter().zip(targets) {
        run.eprint_line(&format!("Compiling for {name}, engine {}", PLATFORM.engine));
        let code = Host::compile(&component.bytes, target).map_err(|error| failed(error.to_string()))?;
        release.add_variant(PLATFORM.engine, name, compress(&code), key);
    }
    Ok(release)
}

/// Encodes and signs a release file.
pub(super) fn encode_and_sign_release(release: &Release, key: &SigningKey) -> Result<SignedFile, Failure> {
    Ok(SignedFile::new(release.encode().map_err(Failure::new)?, Some(key)))
}

/// Parses the value of `-target`.
pub(super) fn parse_target(name: &str) -> Result<CompileTarget, Failure> {
    CompileTarget::parse(name)
        .ok_or_else(|| Failure::new(format!("-target {name:?} is not supported: use aarch64, x86_64 or portable")))
}

/// Loads a component and returns its description. That of a plain WASI command has no name.
pub(super) fn load_component_description(component: &[u8]) -> Result<PluginDescription, String> {
    let plugin = block_on(super::load_trusted_plugin(component.to_vec()))?;
    let description = plugin.description().clone();
    Ok(if plugin.is_command() { PluginDescription { name: String::new(), ..description } } else { description })
}

/// Replaces a file atomically, or deletes the file if `content` is `None`.
fn replace_or_delete_file(path: &str, content: Option<&[u8]>) -> Result<(), Failure> {
    let result = match content {
        Some(bytes) => agent_runtime::durable_file::replace_public(Path::new(path), bytes),
        None => agent_runtime::durable_file::remove(Path::new(path)),
    };
    result.map_err(|error| Failure::new(format!("could not write {path}: {}", go::format_io_error(&error))))
}
