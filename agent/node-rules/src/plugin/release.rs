//! Plugin releases: a plugin's WebAssembly component together with its variants. A variant is the component precompiled
//! for one engine version and CPU architecture.
//!
//! The component is stored under the plugin's name. The variants go into a separate release file,
//! which is stored as if it were another plugin. [`storage_name_for_releases`] gives the name of that plugin, such as
//! `ping--release`. The version string of the release file is the digest of the component that it belongs to. To a
//! server, a release file thus looks like any other plugin. Servers store and prune it in the same way, and
//! releases need no Raft command of their own.
//!
//! ```text
//! release file: "lictor-release-1", the Manifest in postcard, then each variant's compressed code in manifest order
//! ```
//!
//! The release file is signed as a whole, like any plugin file. Each variant also has its own signature, for two
//! reasons:
//!
//! - An agent can download and verify a single variant.
//! - A publisher who adds variants signs only the new code. The existing variants keep their builders' signatures.

use std::fmt;
use std::ops::Range;

use agent_compat::sort::CompactSort;
use agent_core::digest::Digest;
use agent_core::encoding::{self, DecodeError, EncodeError};
use agent_core::signature::{self, PublicKey, Signature, SignatureError, SigningKey};
use agent_core::state::plugin::{
    FILE_BYTES_MAX, NAME_BYTES_MAX, RELEASE_FILE_BYTES_MAX, SUMMARY_BYTES_MAX, VERSION_BYTES_MAX,
};
use serde::{Deserialize, Serialize};

/// The first bytes of a plugin's release file. They never change, because older agents must be able to read the files
/// that newer versions of lictor write.
const MAGIC: &[u8] = b"lictor-release-1";

/// The suffix of the name under which a plugin's releases are stored.
const RELEASE_NAME_SUFFIX: &str = "--release";

/// The maximum combined size of a release file's magic bytes and manifest, in bytes.
pub const MANIFEST_BYTES_MAX: u64 = 8 << 10;

/// The maximum number of variants in a release.
const VARIANTS_PER_RELEASE_MAX: usize = 24;

/// The maximum number of WebAssembly engine versions for which a release retains precompiled code.
const WASM_ENGINE_VERSIONS_MAX: usize = 4;

/// The maximum length of the name of a compilation target, such as `aarch64`, in bytes.
const TARGET_NAME_BYTES_MAX: usize = 32;

/// The target of interpreted code, which runs on any CPU.
pub const PORTABLE_TARGET: &str = "portable";

/// The name under which the releases of `plugin` are stored.
pub fn storage_name_for_releases(plugin: &str) -> String {
    plugin_name_with_suffix(plugin, RELEASE_NAME_SUFFIX)
}

/// Returns the name of a hub's plugin in the site's plugin store: `plugin` with the suffix `--hub`. The suffix keeps
/// the hub's file from replacing a local plugin, and from running with the grants of a local `plugin` block.
pub fn plugin_name_with_hub_suffix(plugin: &str) -> String {
    plugin_name_with_suffix(plugin, "--hub")
}

/// Returns a valid plugin name that consists of `plugin`, shortened if necessary, and `suffix`.
pub fn plugin_name_with_suffix(plugin: &str, suffix: &str) -> String {
    if plugin.len() + suffix.len() <= NAME_BYTES_MAX {
        return format!("{plugin}{suffix}");
    }
    let hash = &Digest::of(plugin.as_bytes()).hex()[..16];
    let prefix: String = plugin.chars().take(NAME_BYTES_MAX - suffix.len() - hash.len() - 1).collect();
    format!("{prefix}-{hash}{suffix}")
}

/// What is wrong with code that an engine runs only after converting it.
pub const OUTDATED_CODE: &str =
    "the code was precompiled by lictor 0.10 or earlier, whose compiler has faults that weaken the sandbox";

/// Identifies the format of precompiled code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EngineVersion {
    /// The major version of wasmtime.
    pub wasmtime: u32,
    /// The revision of lictor's compiler settings within that major version of wasmtime.
    pub revision: u32,
}

impl EngineVersion {
    /// Whether this engine runs the code that `compiler` has precompiled: its own, or one that it converts.
    pub fn runs_code_of(self, compiler: EngineVersion) -> bool {
        self == compiler || [self, compiler].map(|engine| (engine.wasmtime, engine.revision)) == [(48, 2), (48, 1)]
    }
}

impl fmt::Display for EngineVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wasmtime, self.revision)
    }
}

/// The properties of an agent that determine which plugin code it can load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Platform {
    /// The version of the agent's WebAssembly engine.
    pub engine: EngineVersion,
    /// The CPU architecture, such as `aarch64`.
    pub architecture: &'static str,
    /// Whether the agent compiles components. If not, the agent needs precompiled code.
    pub compiles: bool,
}

/// A component, precompiled for one engine version and target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    /// The engine version that compiled the code.
    pub engine: EngineVersion,
    /// A CPU architecture, or [`PORTABLE_TARGET`].
    pub target: String,
    /// The digest of the compressed code.
    pub digest: Digest,
    /// The size of the compressed code, in bytes.
    pub size: u64,
    /// The signature, which covers the component's digest, the engine version, the target and the code's digest.
    pub signature: Signature,
}

impl Variant {
    /// Describes and signs one precompiled variant of a plugin. `code` is the compressed code, and `component` is the
    /// digest of the component that it was compiled from.
    pub fn sign(component: &Digest, engine: EngineVersion, target: &str, code: &[u8], key: &SigningKey) -> Variant {
        let digest = Digest::of(code);
        let signature = key.sign(&digest_to_sign(component, engine, target, &digest));
        Variant { engine, target: target.to_owned(), digest, size: code.len() as u64, signature }
    }

    /// Verifies that a key in `trusted` signed this precompiled code for the component with the digest `component`.
    /// Always fails if `trusted` is empty.
    ///
    /// # Errors
    /// The signature is invalid, or its key is not in `trusted`.
    pub fn verify(&self, component: &Digest, trusted: &[PublicKey]) -> Result<(), SignatureError> {
        let statement = digest_to_sign(component, self.engine, &self.target, &self.digest);
        signature::check_file_signature(&statement, Some(&self.signature), trusted)?;
        if trusted.is_empty() { Err(SignatureError::Unknown(self.signature.key)) } else { Ok(()) }
    }

    /// Whether this variant's precompiled code runs on `platform`.
    pub fn runs_on(&self, platform: &Platform) -> bool {
        platform.engine.runs_code_of(self.engine)
            && [platform.architecture, PORTABLE_TARGET].contains(&self.target.as_str())
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.target, self.engine)
    }
}

/// Returns the digest that a variant's signature covers: the hash of a short text that describes the variant.
///
/// An attacker could present that text and its signature as a signed plugin file. This is harmless, because the text
/// cannot be loaded as a plugin.
fn digest_to_sign(component: &Digest, engine: EngineVersion, target: &str, code: &Digest) -> Digest {
    Digest::of(format!("lictor plugin variant v1\n{component}\n{engine}\n{code}\n{target}").as_bytes())
}

/// The table of contents of a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The digest of the component.
    pub component: Digest,
    /// The plugin name that the WebAssembly component declares.
    pub name: String,
    /// The version that the component declares.
    pub version: String,
    /// The summary that the component declares.
    pub summary: String,
    /// The precompiled variants of the component, in the order in which their code appears in the release file.
    pub variants: Vec<Variant>,
}

/// Why a release has no variant that an agent can load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VariantError {
    /// No variant matches the agent's engine version and architecture.
    Missing,
    /// The release has precompiled code that this agent could run, but the agent does not trust the code's signature.
    Untrusted(SignatureError),
}

/// Why a release file cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ReleaseError {
    /// The file does not start like a release.
    #[error("the file is not a plugin release")]
    NotARelease,
    /// The manifest cannot be decoded.
    #[error("the release manifest is damaged: {0}")]
    DamagedManifest(DecodeError),
    /// A variant's code is truncated or does not match its digest.
    #[error("the variant {0} in the release is damaged")]
    DamagedVariant(Box<Variant>),
    /// There are too many variants, or a variant exceeds a limit.
    #[error(
        "the release must have at most {VARIANTS_PER_RELEASE_MAX} variants, each with a valid target name and at most \
         {FILE_BYTES_MAX} bytes"
    )]
    InvalidVariants,
    /// A field of the manifest is too long or contains control characters.
    #[error("the release's {field} must be one line of at most {max} bytes")]
    InvalidField { field: &'static str, max: usize },
    /// The variants together exceed the size limit.
    #[error(
        "the compressed variants have {code_bytes} bytes, but a release is limited to {} MiB: select fewer \
         variants with -target", RELEASE_FILE_BYTES_MAX >> 20
    )]
    TooLarge { code_bytes: usize },
    /// The manifest cannot be encoded.
    #[error(transparent)]
    Encoding(EncodeError),
}

impl Manifest {
    /// Decodes the manifest at the start of a release file. Also returns, for each precompiled variant, the byte range
    /// of its code in the file.
    ///
    /// # Errors
    /// The bytes are not the start of a release file, or the manifest exceeds a limit.
    pub fn decode(start: &[u8]) -> Result<(Manifest, Vec<Range<u64>>), ReleaseError> {
        let start = &start[..start.len().min(MANIFEST_BYTES_MAX as usize)];
        let encoded = start.strip_prefix(MAGIC).ok_or(ReleaseError::NotARelease)?;
        let (manifest, rest) = encoding::take_from_bytes::<Manifest>(encoded).map_err(ReleaseError::DamagedManifest)?;
        manifest.check_limits()?;
        let mut offset = (start.len() - rest.len()) as u64;
        let mut range = |variant: &Variant| {
            offset += variant.size;
            offset - variant.size..offset
        };
        let ranges = manifest.variants.iter().map(&mut range).collect();
        Ok((manifest, ranges))
    }

    fn check_limits(&self) -> Result<(), ReleaseError> {
        let is_line = |text: &str, max: usize| text.len() <= max && !text.chars().any(char::is_control);
        let is_valid =
            |variant: &Variant| is_line(&variant.target, TARGET_NAME_BYTES_MAX) && variant.size <= FILE_BYTES_MAX;
        if self.variants.len() > VARIANTS_PER_RELEASE_MAX || !self.variants.iter().all(is_valid) {
            return Err(ReleaseError::InvalidVariants);
        }
        for (field, text, max) in [
            ("name", &self.name, NAME_BYTES_MAX),
            ("version", &self.version, VERSION_BYTES_MAX),
            ("summary", &self.summary, SUMMARY_BYTES_MAX),
        ] {
            if !is_line(text, max) {
                return Err(ReleaseError::InvalidField { field, max });
            }
        }
        Ok(())
    }

    /// Selects the precompiled variants that an agent downloads, and returns their indexes.
    ///
    /// The first index is the variant to run now. The others are spares, one for each newer engine version. With them,
    /// the plugin still runs if the agent is upgraded while no server is reachable. The engine's own code is preferred
    /// over converted code, and then native code over portable code.
    ///
    /// # Errors
    /// The agent cannot run any variant.
    pub fn select_variants(&self, platform: &Platform, trusted: &[PublicKey]) -> Result<Vec<usize>, VariantError> {
        let mut selected = vec![self.best_variant(platform, trusted)?];
        let newer = self.engines().into_iter().filter(|engine| *engine > platform.engine);
        selected.extend(newer.filter_map(|engine| self.best_variant(&Platform { engine, ..*platform }, trusted).ok()));
        Ok(selected)
    }

    fn best_variant(&self, platform: &Platform, trusted: &[PublicKey]) -> Result<usize, VariantError> {
        let mut matching: Vec<_> = self.variants.iter().enumerate().filter(|(_, one)| one.runs_on(platform)).collect();
        matching
            .compact_sort_by_key(|(_, variant)| (variant.engine != platform.engine, variant.target == PORTABLE_TARGET));
        let mut error = VariantError::Missing;
        for (position, variant) in matching {
            match variant.verify(&self.component, trusted) {
                Ok(()) => return Ok(position),
                Err(cause) => error = VariantError::Untrusted(cause),
            }
        }
        Err(error)
    }

    /// The engine versions that have variants, oldest first.
    fn engines(&self) -> Vec<EngineVersion> {
        let mut engines: Vec<_> = self.variants.iter().map(|variant| variant.engine).collect();
        engines.sort();
        engines.dedup();
        engines
    }
}

/// The contents of a plugin's release file: the manifest and all precompiled code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    manifest: Manifest,
    /// The compressed code of each variant in the manifest.
    code: Vec<Vec<u8>>,
}

impl Release {
    /// Creates a release that has no precompiled code yet.
    pub fn new(component: Digest, name: &str, version: &str, summary: &str) -> Release {
        let name = name.to_owned();
        let version = version.to_owned();
        let summary = summary.to_owned();
        Release { manifest: Manifest { component, name, version, summary, variants: Vec::new() }, code: Vec::new() }
    }

    /// The manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Adds a precompiled variant for `engine` and `target`, signed with `key`. `code` must already be compressed.
    pub fn add_variant(&mut self, engine: EngineVersion, target: &str, code: Vec<u8>, key: &SigningKey) {
        let variant = Variant::sign(&self.manifest.component, engine, target, &code, key);
        self.insert(variant, code);
    }

    /// Copies the precompiled variants from an earlier release of the same component. Skips a variant if this release
    /// already has one for the same engine version and target. Also skips the oldest engine versions if the release
    /// would otherwise have more than `WASM_ENGINE_VERSIONS_MAX` of them.
    pub fn inherit_variants(&mut self, earlier: Release) {
        if earlier.manifest.component != self.manifest.component {
            return;
        }
        let mut variants: Vec<_> = earlier.manifest.variants.into_iter().zip(earlier.code).collect();
        variants.compact_sort_by_key(|(variant, _)| std::cmp::Reverse(variant.engine));
        for (variant, code) in variants {
            let engines = self.manifest.engines();
            let has_capacity = engines.len() < WASM_ENGINE_VERSIONS_MAX || engines.contains(&variant.engine);
            if has_capacity && self.find_variant_position(&variant).is_err() {
                self.insert(variant, code);
            }
        }
    }

    fn find_variant_position(&self, variant: &Variant) -> Result<usize, usize> {
        let variants = &self.manifest.variants;
        let key = (variant.engine, &variant.target);
        let found = variants.iter().position(|other| (other.engine, &other.target) == key);
        found.ok_or_else(|| variants.iter().take_while(|other| (other.engine, &other.target) < key).count())
    }

    /// Inserts or replaces a precompiled variant. The list stays sorted, so that the encoded file does not depend on
    /// the order of insertion.
    fn insert(&mut self, variant: Variant, code: Vec<u8>) {
        match self.find_variant_position(&variant) {
            Ok(position) => (self.manifest.variants[position], self.code[position]) = (variant, code),
            Err(position) => {
                self.manifest.variants.insert(position, variant);
                self.code.insert(position, code);
            }
        }
    }

    /// Encodes the release as a release file.
    ///
    /// # Errors
    /// The release exceeds a limit.
    pub fn encode(&self) -> Result<Vec<u8>, ReleaseError> {
        let code_bytes: usize = self.code.iter().map(Vec::len).sum();
        if code_bytes as u64 + MANIFEST_BYTES_MAX > RELEASE_FILE_BYTES_MAX {
            return Err(ReleaseError::TooLarge { code_bytes });
        }
        self.manifest.check_limits()?;
        let mut file =
            postcard::serialize_with_flavor(&self.manifest, MAGIC.to_vec()).map_err(ReleaseError::Encoding)?;
        self.code.iter().for_each(|code| file.extend_from_slice(code));
        Ok(file)
    }

    /// Decodes a release file and verifies the digest of each variant. Does not verify signatures.
    ///
    /// # Errors
    /// The file is not a release, or is damaged.
    pub fn decode(file: &[u8]) -> Result<Release, ReleaseError> {
        let (manifest, ranges) = Manifest::decode(file)?;
        let read = |(variant, range): (&Variant, Range<u64>)| {
            let code = file.get(range.start as usize..range.end as usize);
            let code = code.filter(|code| Digest::of(code) == variant.digest);
            code.map(<[u8]>::to_vec).ok_or_else(|| ReleaseError::DamagedVariant(Box::new(variant.clone())))
        };
        let code = manifest.variants.iter().zip(ranges).map(read).collect::<Result<_, _>>()?;
        Ok(Release { manifest, code })
    }
}

#[cfg(test)]
mod tests;
