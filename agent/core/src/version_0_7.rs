//! Names that programs could reach through `agent-api` in version 0.7. They stay valid; see
//! `agent/api/tests/released.rs`.

use std::sync::Arc;

use crate::digest::InvalidDigest;
use crate::fleet::Labels;
use crate::fleet::blob::BlobRef;
use crate::fleet::desired::{Assignment, AssignmentTier, Revision};
use crate::state::tables::Service;

impl BlobRef {
    /// The same as [`Self::chunk_count`].
    pub fn chunks(&self) -> u32 {
        self.chunk_count()
    }
}

impl Revision {
    /// The same as [`Self::matching_assignment_positions`].
    pub fn selection(&self, site: &str, labels: &Labels) -> Vec<usize> {
        self.matching_assignment_positions(site, labels)
    }

    /// The same as [`Self::shared_assignments`].
    pub fn shared(&self) -> &[Assignment] {
        self.shared_assignments()
    }
}

impl Assignment {
    /// The same as [`Self::sort_key`].
    pub fn order(&self) -> (AssignmentTier, &str) {
        self.sort_key()
    }
}

impl Service {
    /// The same as [`Self::with_wan_address`].
    pub fn at_wan_address(self: &Arc<Self>) -> Arc<Service> {
        self.with_wan_address()
    }

    /// The same as [`Self::accepts_mesh_traffic_for`].
    pub fn serves_in_mesh(&self, service: &str) -> bool {
        self.accepts_mesh_traffic_for(service)
    }
}

/// `Digest::parse` returned its error as a string.
impl From<InvalidDigest> for String {
    fn from(error: InvalidDigest) -> String {
        error.to_string()
    }
}
