//! The bodies of the endpoints that store and list fleet revisions.

pub use agent_core::state::blob::BlobRef;
pub use agent_core::state::bundle::RevisionId;
pub use agent_fleet_records::desired::{Revision, RevisionHeader};
use serde::{Deserialize, Serialize};

/// The HTTP status of a `PUT /v1/fleet/revision` response whose body is a list of [`MissingBlob`].
pub const BLOBS_MISSING: u16 = 412;

/// The maximum size of the content in one upload request, in bytes.
pub const UPLOAD_BYTES_MAX: usize = 5 * agent_core::state::blob::CHUNK_BYTES;

/// The maximum number of blobs in one `PUT /v1/fleet/blobs`.
pub const UPLOAD_BLOBS_MAX: usize = 256;

/// The body of `PUT /v1/fleet/revision`. The response is a [`RevisionHeader`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct RevisionRequest {
    /// The blob that contains the revision's list of assignments, as encoded by [`Revision::manifest`].
    pub manifest: BlobRef,
    /// The revision that the caller expects to be the fleet's current stable revision. The request fails if another
    /// revision is stable.
    pub base: RevisionId,
    /// The user who makes the change.
    #[serde(default)]
    pub author: String,
    /// A description of the change, in one line.
    #[serde(default)]
    pub message: String,
    /// Permits a revision without items.
    #[serde(default)]
    pub allow_empty: bool,
}

impl RevisionRequest {
    /// Validates the author and the message.
    ///
    /// # Errors
    /// The author or the message is too long, or is not a single line.
    pub fn check(&self) -> Result<(), String> {
        for (field, text, max) in [("author", &self.author, 128), ("message", &self.message, 1024)] {
            if text.len() > max || text.contains(char::is_control) {
                return Err(format!("the {field} must be one line of at most {max} bytes"));
            }
        }
        Ok(())
    }
}

/// A blob that has not been uploaded to the hub, or was uploaded only in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MissingBlob {
    /// The blob.
    pub blob: BlobRef,
    /// The byte offset at which the blob's upload continues.
    pub offset: u64,
}

/// What a fleet directory can select, besides the sites that `/v1/sites` lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct SelectableTargets {
    /// The hub's own datacenter and the members of its federation. Empty unless the hub is their primary.
    pub datacenters: std::collections::BTreeSet<String>,
    /// Whether the hub has ever invited a site.
    pub has_invited_sites: bool,
}
