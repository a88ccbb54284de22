//! The hub's cache of decoded targets, revisions, bundles and updates. Sites with equal bundles share the cached
//! values.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::fleet::delivery::{BundleVersion, Update};
use agent_core::fleet::desired::{Bundle, Revision, RevisionId};
use agent_core::fleet::registry::Site;
use agent_core::fleet::rollout::Targets;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use bytes::Bytes;
use parking_lot::Mutex;

use super::run_cpu_work;
use crate::wan::exchange::encode_message_head;

/// The maximum number of cached revisions: enough for the stable revision, the candidate, and a few older revisions
/// that reconnecting sites still run.
const REVISIONS_MAX: usize = 6;

/// The maximum number of cached bundles of one revision, and the maximum number of cached updates. A full cache is
/// emptied.
const ENTRIES_MAX: usize = 32;

struct DecodedRevision {
    /// The modify index of the revision's document. The index is compared because a restore can change a revision.
    index: Index,
    revision: Revision,
    /// The cached bundles, keyed by the assignments that each bundle consists of.
    bundles: Mutex<BTreeMap<Vec<usize>, Arc<SiteBundle>>>,
}

/// A bundle with its derived values.
pub(super) struct SiteBundle {
    bundle: Bundle,
    pub position: BundleVersion,
    pub blobs: BTreeSet<Digest>,
}

/// The inputs from which a site's bundle is computed. A connection stores these inputs instead of the bundle.
pub(super) struct BundleSource {
    decoded: Arc<DecodedRevision>,
    site: Arc<Site>,
}

impl PartialEq for BundleSource {
    fn eq(&self, other: &BundleSource) -> bool {
        let key = |source: &BundleSource| (source.decoded.revision.id, source.decoded.index);
        key(self) == key(other) && self.site.labels == other.site.labels
    }
}

impl BundleSource {
    pub fn bundle(&self, name: &str) -> Arc<SiteBundle> {
        let DecodedRevision { revision, bundles, .. } = &*self.decoded;
        let selection = revision.matching_assignment_positions(name, &self.site.labels);
        if let Some(cached) = bundles.lock().get(&selection) {
            return Arc::clone(cached);
        }
        let bundle = revision.bundle(name, &self.site.labels);
        let blobs = bundle.items.values().map(|content| content.digest).collect();
        let bundle = Arc::new(SiteBundle { position: BundleVersion::of(&bundle), blobs, bundle });
        insert_bounded(bundles, selection, Arc::clone(&bundle));
        bundle
    }
}

#[derive(Default)]
pub(super) struct BundleCache {
    targets: Mutex<(Index, Option<Arc<Targets>>)>,
    /// The decoded revisions, with the most recently used revision last. The lock is held while a revision is decoded.
    revisions: tokio::sync::Mutex<VecDeque<Arc<DecodedRevision>>>,
    updates: Mutex<BTreeMap<(Option<Digest>, BundleVersion), Bytes>>,
}

impl BundleCache {
    /// The revision that a site should run. `None` if the hub has no desired state.
    pub fn target_revision(&self, state: &State, name: &str) -> Option<RevisionId> {
        let (mut cached, index) = (self.targets.lock(), Targets::index(state));
        if cached.0 != index {
            *cached = (index, Targets::load(state).map(Arc::new));
        }
        cached.1.as_ref().map(|targets| targets.revision(name))
    }

    /// Returns the inputs for a site's bundle at revision `id`, or `None` if the revision is not stored.
    pub async fn load_bundle_source(
        &self,
        state: &Arc<State>,
        id: RevisionId,
        site: Arc<Site>,
    ) -> Option<BundleSource> {
        let document = state.document(Collection::Revision, &Revision::document_id(id)).value;
        let index = document.map_or(0, |document| document.modify_index);
        let mut revisions = self.revisions.lock().await;
        let cached = revisions.iter().position(|cached| (cached.revision.id, cached.index) == (id, index));
        let decoded = match cached.and_then(|position| revisions.remove(position)) {
            Some(decoded) => decoded,
            None => {
                let (size, state) = (state.revision_header(id).map_or(0, |header| header.manifest.size), state.clone());
                let revision = run_cpu_work(size, move || state.revision(id)).await?;
                Arc::new(DecodedRevision { index, revision, bundles: Mutex::default() })
            }
        };
        revisions.push_back(Arc::clone(&decoded));
        if revisions.len() > REVISIONS_MAX {
            revisions.pop_front();
        }
        Some(BundleSource { decoded, site })
    }

    /// The encoded update from `base` to `target`.
    pub fn encoded_update(&self, state: &State, base: Option<&SiteBundle>, target: &SiteBundle) -> io::Result<Bytes> {
        let key = (base.map(|base| base.position.items), target.position);
        if let Some(cached) = self.updates.lock().get(&key) {
            return Ok(cached.clone());
        }
        let update = Update::between(base.map(|base| &base.bundle.items), &target.bundle, |blob| state.blob(blob));
        let message = Bytes::from(encode_message_head(&update, 0)?);
        insert_bounded(&self.updates, key, message.clone());
        Ok(message)
    }
}

fn insert_bounded<K: Ord, V>(cache: &Mutex<BTreeMap<K, V>>, key: K, value: V) {
    let mut cache = cache.lock();
    if cache.len() >= ENTRIES_MAX {
        cache.clear();
    }
    cache.insert(key, value);
}
