//! The contents of a release. Every file is named by its digest, so the manifest's signature covers all of them.

use std::collections::BTreeMap;

use agent_core::state::blob::BlobRef;
use agent_core::trailer::is_default;
use semver::Version;
use serde::{Deserialize, Serialize};

use super::{ReleaseKey, ReleasePart};

/// The maximum size of a file of a release, packed or not.
pub const FILE_BYTES_MAX: u64 = 512 << 20;

/// The maximum length of a release's name, which must fit into a gossip tag.
const RELEASE_NAME_BYTES_MAX: usize = 40;

const FILE_NAME_BYTES_MAX: usize = 128;

/// The description of a release. Unknown fields are rejected. A later version may add a field that restricts a release,
/// and an older node must not ignore that restriction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Manifest {
    /// The name of the release, as shown to operators.
    pub name: String,
    /// Orders the releases of a fleet. A node accepts a release only if this number is higher than the sequence number
    /// of the node's confirmed release.
    pub sequence: u64,
    /// Glob patterns for the names of the sites that may run the release. Empty allows all sites.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sites: Vec<String>,
    /// Once a node has confirmed this release, these keys replace the node's release keys. If the list is empty, the
    /// node keeps its keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trusted_keys: Vec<ReleaseKey>,
    /// The lictor version of the builds. Empty if there are no builds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: String,
    /// The builds by platform, which is an architecture and a flavor, such as `aarch64-edge`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub builds: BTreeMap<String, PlatformBuild>,
    /// A fragment of agent configuration, in HCL or JSON.
    #[serde(default, skip_serializing_if = "is_default")]
    pub config: Option<ReleaseFile>,
}

/// The agent binary and its bundled plugins for one platform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PlatformBuild {
    /// The executable.
    pub binary: ReleaseFile,
    /// The bundled plugins by file name, such as `script.aarch64.cwasm`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plugins: BTreeMap<String, ReleaseFile>,
    /// The binary's WebAssembly engine, if `release create` could find it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub engine: Option<agent_node_rules::plugin::release::EngineVersion>,
}

/// A file that a node installs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReleaseFile {
    /// The digest and size of the file as it is installed.
    pub content: BlobRef,
    /// The downloads that yield the content. A node picks the smallest one that it can use.
    pub packages: Vec<Package>,
}

/// A compressed or delta-encoded form of a `ReleaseFile` that a node can download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Package {
    /// The digest and size of the download.
    pub blob: BlobRef,
    /// How the bytes are encoded.
    pub encoding: Encoding,
    /// For a delta package, the file that the delta patches.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base: Option<BlobRef>,
}

/// The encoding of a [`Package`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Encoding {
    /// A raw LZMA2 stream.
    Lzma2,
    /// LZMA2 after the branch filter for x86 code.
    Lzma2X86,
    /// LZMA2, with the branch (BCJ) filter for ARM64 code applied before compression.
    Lzma2Arm64,
    /// A bidiff patch for [`Package::base`], compressed with LZMA2.
    Delta,
    /// An encoding that a later version of lictor has added. A node that does not know the encoding uses another
    /// package of the same file.
    #[serde(other)]
    Unknown,
}

/// Why a text is not a valid release.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The JSON is malformed, for this reason.
    #[error("the release is damaged, or needs a later version of lictor: {0}")]
    Malformed(String),
    /// The manifest exceeds its size limit.
    #[error("the release lists too many files: leave out plugins, platforms or deltas")]
    TooLarge,
    /// The name is invalid.
    #[error(
        "the name of a release must have 1 to {RELEASE_NAME_BYTES_MAX} letters, digits, dots, dashes or underscores"
    )]
    Name,
    /// The sequence number is zero.
    #[error("the sequence number of a release must be at least 1")]
    Sequence,
    /// The version is invalid.
    #[error("the version {0:?} is invalid: use a semantic version such as 0.11.1")]
    Version(String),
    /// The release contains neither an agent binary nor a configuration fragment.
    #[error("a release needs an agent binary, a configuration fragment, or both")]
    Empty,
    /// The name of a platform or of a plugin file is invalid.
    #[error(
        "{0:?} is not a valid name for a platform or a plugin file: use letters, digits, dots, dashes or underscores"
    )]
    FileName(String),
    /// A file is too large.
    #[error("a file of the release is larger than {} MiB", FILE_BYTES_MAX >> 20)]
    FileSize,
}

fn is_safe_file_name(name: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (1..=bytes_max).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

impl Manifest {
    /// Validates the fields.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn check(&self) -> Result<(), ManifestError> {
        let mut file_names = self.builds.keys().chain(self.builds.values().flat_map(|build| build.plugins.keys()));
        let mut blobs = self.files().map(|file| file.content).chain(self.downloadable_blobs());
        if !is_safe_file_name(&self.name, RELEASE_NAME_BYTES_MAX) {
            Err(ManifestError::Name)
        } else if self.sequence == 0 {
            Err(ManifestError::Sequence)
        } else if self.parts().next().is_none() {
            Err(ManifestError::Empty)
        } else if self.has(ReleasePart::Agent) && Version::parse(&self.version).is_err() {
            Err(ManifestError::Version(self.version.clone()))
        } else if let Some(name) = file_names.find(|name| !is_safe_file_name(name, FILE_NAME_BYTES_MAX)) {
            Err(ManifestError::FileName(name.clone()))
        } else if blobs.any(|blob| blob.size > FILE_BYTES_MAX) {
            Err(ManifestError::FileSize)
        } else {
            Ok(())
        }
    }

    /// Whether the release contains `part`.
    pub fn has(&self, part: ReleasePart) -> bool {
        match part {
            ReleasePart::Agent => !self.builds.is_empty(),
            ReleasePart::Config => self.config.is_some(),
        }
    }

    /// The parts that the release contains: the agent binary, the configuration fragment, or both.
    pub fn parts(&self) -> impl Iterator<Item = ReleasePart> {
        ReleasePart::ALL.into_iter().filter(|part| self.has(*part))
    }

    /// The files for all platforms.
    pub fn files(&self) -> impl Iterator<Item = &ReleaseFile> {
        let of_builds = self.builds.values().flat_map(|build| build.plugins.values().chain([&build.binary]));
        of_builds.chain(&self.config)
    }

    /// Everything that a node may download for this release. A blob can be listed more than once.
    pub fn downloadable_blobs(&self) -> impl Iterator<Item = BlobRef> {
        self.files().flat_map(|file| &file.packages).map(|package| package.blob)
    }
}

impl ReleaseFile {
    /// Returns the smallest package that a node can decode. `has_content` returns whether the node has the base of a
    /// delta.
    pub fn smallest_package(&self, has_content: impl Fn(&BlobRef) -> bool) -> Option<Package> {
        let is_usable = |package: &&Package| match package.encoding {
            Encoding::Lzma2 | Encoding::Lzma2X86 | Encoding::Lzma2Arm64 => true,
            Encoding::Delta => package.base.as_ref().is_some_and(&has_content),
            Encoding::Unknown => false,
        };
        self.packages.iter().filter(is_usable).min_by_key(|package| package.blob.size).copied()
    }
}
