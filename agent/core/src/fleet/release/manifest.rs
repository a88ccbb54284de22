//! The contents of a release. Every file is named by its digest, so the manifest's signature covers all of them.

use std::collections::BTreeMap;

use semver::Version;
use serde::{Deserialize, Serialize};

use super::{Part, ReleaseKey};
use crate::fleet::blob::BlobRef;
use crate::fleet::trailer::is_default;

/// The maximum size of a file of a release, packed or not.
pub const FILE_BYTES_MAX: u64 = 512 << 20;

/// The maximum length of a release's name, which must fit into a gossip tag.
const NAME_BYTES_MAX: usize = 40;

const FILE_NAME_BYTES_MAX: usize = 128;

/// The description of a release. An unknown field is an error, because it could be a restriction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Manifest {
    /// The name for operators.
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
    pub builds: BTreeMap<String, Build>,
    /// The configuration fragment, in HCL or JSON.
    #[serde(default, skip_serializing_if = "is_default")]
    pub config: Option<ReleaseFile>,
}

/// The agent for one platform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Build {
    /// The executable.
    pub binary: ReleaseFile,
    /// The bundled plugins by file name, such as `script.aarch64.cwasm`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plugins: BTreeMap<String, ReleaseFile>,
}

/// A file that a node installs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReleaseFile {
    /// The installed content.
    pub content: BlobRef,
    /// The downloads that yield the content. A node picks the smallest one that it can use.
    pub packages: Vec<Package>,
}

/// One download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Package {
    /// The downloaded bytes.
    pub blob: BlobRef,
    /// How the bytes are encoded.
    pub encoding: Encoding,
    /// The content to which a delta applies.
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
    /// LZMA2 after the branch filter for ARM64 code.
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
    #[error("the name of a release must have 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes or underscores")]
    Name,
    /// The sequence number is zero.
    #[error("the sequence number of a release must be at least 1")]
    Sequence,
    /// The version is invalid.
    #[error("the version {0:?} is invalid: use a semantic version such as 0.8.1")]
    Version(String),
    /// The release has no part.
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

fn is_plain_name(name: &str, bytes_max: usize) -> bool {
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
        let mut blobs = self.files().map(|file| file.content).chain(self.downloads());
        if !is_plain_name(&self.name, NAME_BYTES_MAX) {
            Err(ManifestError::Name)
        } else if self.sequence == 0 {
            Err(ManifestError::Sequence)
        } else if self.parts().next().is_none() {
            Err(ManifestError::Empty)
        } else if self.has(Part::Agent) && Version::parse(&self.version).is_err() {
            Err(ManifestError::Version(self.version.clone()))
        } else if let Some(name) = file_names.find(|name| !is_plain_name(name, FILE_NAME_BYTES_MAX)) {
            Err(ManifestError::FileName(name.clone()))
        } else if blobs.any(|blob| blob.size > FILE_BYTES_MAX) {
            Err(ManifestError::FileSize)
        } else {
            Ok(())
        }
    }

    /// Whether the release has a part.
    pub fn has(&self, part: Part) -> bool {
        match part {
            Part::Agent => !self.builds.is_empty(),
            Part::Config => self.config.is_some(),
        }
    }

    /// The parts that the release has.
    pub fn parts(&self) -> impl Iterator<Item = Part> {
        Part::ALL.into_iter().filter(|part| self.has(*part))
    }

    /// The files for all platforms.
    pub fn files(&self) -> impl Iterator<Item = &ReleaseFile> {
        let of_builds = self.builds.values().flat_map(|build| build.plugins.values().chain([&build.binary]));
        of_builds.chain(&self.config)
    }

    /// Everything that a node may download for this release. A blob can be listed more than once.
    pub fn downloads(&self) -> impl Iterator<Item = BlobRef> {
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
