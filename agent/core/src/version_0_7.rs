//! Names that programs could reach through `agent-api` in version 0.7. They stay valid; see
//! `agent/api/tests/released.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ca::enrollment::AgentCa;
use crate::digest::{Digest, InvalidDigest};
use crate::fleet::applied::AppliedBundleRecord;
use crate::fleet::blob::{BlobRef, CompletionMarker};
use crate::fleet::desired::{Assignment, AssignmentTier, Revision};
use crate::fleet::{Labels, WanPoolExclusionReason};
use crate::mesh::authority::StoredCa;
use crate::peering::{AdmissionError, PeerInfo, StoredPeering};
use crate::state::catalog::{CheckState, NodeTable};
use crate::state::tables::{Check, Collection, Document, DocumentOp, Index, KvEntry, Service, ServiceName, UnixMs};
use crate::state::{QueryResult, State};
use crate::watch::Topic;

/// Declares each former name as a deprecated method that calls the current one.
macro_rules! renamed {
    ($($former:ident = $current:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("The same as [`Self::", stringify!($current), "`].")]
        #[deprecated = concat!("use `", stringify!($current), "`")]
        pub fn $former(&self, $($argument: $type),*) -> $result {
            self.$current($($argument),*)
        }
    )*};
}

impl State {
    renamed! {
        applied = applied_bundle_record() -> Option<AppliedBundleRecord>;
        applied_index = applied_bundle_index() -> Index;
        authority = agent_ca() -> Option<AgentCa>;
        blob_seal = blob_completion_marker(digest: &Digest) -> Option<CompletionMarker>;
        check_table = table_for_checks_in_state(wanted: CheckState) -> &NodeTable<Check>;
        desired_state_hub = managing_hub(configured: Option<&str>) -> Option<String>;
        document_named = document_by_name(collection: Collection, name: &str) -> QueryResult<Option<Arc<Document>>>;
        documents_below = documents_with_id_prefix(collection: Collection, prefix: impl AsRef<str>)
            -> impl Iterator<Item = (&str, &Arc<Document>)>;
        documents_changed = last_document_change_index(collection: Collection) -> Index;
        documents_removed_index = last_document_removal_index(collection: Collection) -> Index;
        export_consumers = consumers_by_exported_service() -> BTreeMap<String, BTreeSet<String>>;
        exported = services_exported_to(peer: &str) -> BTreeSet<String>;
        exports = is_exported_to(peer: &str, service: &str) -> bool;
        exports_changed = last_export_change_index() -> Index;
        has_lock_delay = has_any_lock_delay(now_ms: UnixMs) -> bool;
        has_remote_clusters = has_other_datacenters_or_peers(now_ms: UnixMs) -> bool;
        ingress_changes = ingress_topics_and_index(service: &str) -> (Vec<Topic>, Index);
        kv_since = kv_changes_since(prefix: &str, since: Index) -> Option<(Vec<Arc<KvEntry>>, Vec<String>)>;
        last_change = last_change_index() -> Index;
        mesh_ca_record = stored_mesh_ca() -> Option<StoredCa>;
        mesh_names = service_names_of_mesh_instances(service: &str) -> BTreeSet<ServiceName>;
        peer_of = peer_by_trust_domain(trust_domain: &str) -> Option<StoredPeering>;
        permissions_index = last_permission_change_index() -> Index;
        pool_exclusion = wan_pool_exclusion_reason(datacenter: &str) -> Option<WanPoolExclusionReason>;
        revision_blobs = blobs_used_by_revisions() -> BTreeSet<Digest>;
        update_peer_info = peer_info_update_op(name: &str, about: PeerInfo)
            -> Result<Option<DocumentOp>, AdmissionError>;
    }

    /// Like [`Self::last_entry_change_index`], with the name of the kind.
    #[deprecated = "use `last_entry_change_index`"]
    pub fn entries_index(&self, kind: &str) -> Index {
        let removed = self.last_document_removal_index(Collection::ConfigEntry);
        kind.parse().map_or(removed, |kind| self.last_entry_change_index(kind))
    }
}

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
