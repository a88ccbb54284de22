//! The hub's cache of decoded revisions, bundles and updates. Sites with equal bundles share the cached values. This
//! module also expands placeholders in content. The expanded content exists only while its bundle is cached.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Weak};

use agent_cluster::wan::exchange::encode_message_head;
use agent_core::digest::Digest;
use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::blob::{BlobRef, CHUNK_BYTES};
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_fleet_records::delivery::{BundleUpdate, BundleVersion, ChunkId};
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::{
    Bundle, ExpandedContents, ExpansionError, Revision, RevisionComparison, RevisionRecords,
};
use agent_fleet_records::registry::Site;
use agent_fleet_records::release::transfer::release_part_for_bundle_item;
use agent_fleet_records::report::SiteOverview;
use bytes::Bytes;
use parking_lot::Mutex;

use super::run_cpu_work;
use crate::context::Context;

/// The maximum number of cached revisions: enough for the stable revision, the candidate, and a few older revisions
/// that reconnecting sites still run.
const CACHED_REVISIONS_MAX: usize = 6;

/// The maximum number of entries in each of these caches: a revision's `bundles`, a revision's `expanded_bundles`, and
/// the encoded updates.
const ENTRIES_PER_CACHE_MAX: usize = 32;

struct DecodedRevision {
    /// The modify index of the revision's document. The cache checks this index because a restore can change a
    /// revision.
    index: Index,
    revision: Revision,
    /// The cached bundles. A key lists the revision's assignments that apply to a site, by position. Sites with the
    /// same assignments therefore share a bundle.
    bundles: Mutex<BTreeMap<Vec<usize>, Arc<SiteBundle>>>,
    has_placeholders: bool,
    /// The cached bundles whose placeholders were replaced with a site's values, keyed by the site's name and labels.
    expanded_bundles: Mutex<BTreeMap<(String, Labels), Arc<SiteBundle>>>,
    /// Caches, by site name, whether the site has a value for each placeholder ([`Revision::check_values`]). Each entry
    /// remembers which version of the site's record was checked. If the record has changed since then, the check runs
    /// again.
    value_checks: Mutex<BTreeMap<String, (Weak<Site>, Option<Arc<ExpansionError>>)>>,
}

impl DecodedRevision {
    fn new(index: Index, revision: Revision) -> DecodedRevision {
        let has_placeholders = revision.has_placeholders();
        let (bundles, expanded_bundles, value_checks) = Default::default();
        DecodedRevision { index, revision, bundles, has_placeholders, expanded_bundles, value_checks }
    }

    /// Returns the error that prevents the revision's placeholders from being expanded for a site, if there is such an
    /// error.
    fn expansion_error(&self, name: &str, site: &Arc<Site>) -> Option<Arc<ExpansionError>> {
        if !self.has_placeholders {
            return None;
        }
        let mut checks = self.value_checks.lock();
        let record = Arc::downgrade(site);
        if let Some((_, error)) = checks.get(name).filter(|(checked, _)| checked.ptr_eq(&record)) {
            return error.clone();
        }
        let error = self.revision.check_values(PlaceholderValues { name, labels: &site.labels }).err().map(Arc::new);
        checks.insert(name.to_owned(), (record, error.clone()));
        error
    }
}

/// A site's bundle, with its version and blob digests. Also holds the content in which placeholders were replaced for
/// this site.
pub(super) struct SiteBundle {
    pub bundle: Bundle,
    pub position: BundleVersion,
    pub blobs: BTreeSet<Digest>,
    /// The content in which placeholders were replaced with the site's name and labels. All other content is in the
    /// blob store.
    expanded: ExpandedContents,
}

impl SiteBundle {
    fn new(bundle: Bundle, expanded: ExpandedContents) -> Arc<SiteBundle> {
        let blobs = bundle.items.values().map(|content| content.digest).collect();
        Arc::new(SiteBundle { position: BundleVersion::of(&bundle), blobs, bundle, expanded })
    }

    fn content(&self, state: &State, blob: &BlobRef) -> Option<Vec<u8>> {
        self.expanded.get(&blob.digest).cloned().or_else(|| state.blob(blob))
    }

    /// Returns the requested chunk, or `None` if the chunk is not part of this bundle's content.
    pub fn chunk(&self, state: &State, ChunkId { digest, number }: &ChunkId) -> Option<Vec<u8>> {
        if let Some(content) = self.expanded.get(digest) {
            return content.chunks(CHUNK_BYTES).nth(*number as usize).map(<[u8]>::to_vec);
        }
        let seal = state.blob_completion_marker(digest).filter(|_| self.blobs.contains(digest))?;
        if seal.size > 0 { state.blob_chunk(digest, *number) } else { Some(Vec::new()) }
    }
}

/// The revision and the site record from which a site's bundle is computed. A connection stores these inputs instead of
/// the bundle.
///
/// The computation cannot fail: a `BundleSource` is created only if the site has a value for every placeholder in its
/// bundle.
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
    pub fn bundle_for_site(&self, name: &str) -> Arc<SiteBundle> {
        let DecodedRevision { revision, bundles, expanded_bundles, .. } = &*self.decoded;
        let labels = &self.site.labels;
        let selection = revision.matching_assignment_positions(name, labels);
        if revision.expanded_items(&selection).is_empty() {
            let build = || SiteBundle::new(revision.bundle(name, labels), ExpandedContents::new());
            return cached_bundle(bundles, selection, build);
        }
        cached_bundle(expanded_bundles, (name.to_owned(), labels.clone()), || {
            let expanded = revision.expanded_bundle(PlaceholderValues { name, labels });
            let (bundle, contents) = expanded.expect("the site's values were checked when this source was loaded");
            SiteBundle::new(bundle, contents)
        })
    }
}

/// The decoded revisions of a hub, and the bundles that they yield.
pub struct BundleCache {
    context: Arc<Context>,
    /// The decoded revisions, with the most recently used revision last.
    revisions: Mutex<VecDeque<Arc<DecodedRevision>>>,
    /// The lock that a connection holds while it decodes a revision, so that each revision is decoded by only one
    /// connection.
    decoding: tokio::sync::Mutex<()>,
    updates: Mutex<BTreeMap<(Option<Digest>, BundleVersion), Bytes>>,
}

impl BundleCache {
    pub(crate) fn new(context: &Arc<Context>) -> Arc<Self> {
        Arc::new(BundleCache {
            context: Arc::clone(context),
            revisions: Mutex::default(),
            decoding: tokio::sync::Mutex::default(),
            updates: Mutex::default(),
        })
    }

    /// Returns the inputs for a site's bundle at revision `id`, or `None` if the revision is not stored or cannot
    /// be expanded for the site.
    pub(super) async fn load_bundle_source(
        &self,
        state: &Arc<State>,
        id: RevisionId,
        name: &str,
        site: Arc<Site>,
    ) -> Option<BundleSource> {
        let index = revision_modify_index(state, id);
        let decoded = match self.cached_revision(id, index) {
            Some(decoded) => decoded,
            None => self.decode_and_cache_revision(state, id, index).await?,
        };
        decoded.expansion_error(name, &site).is_none().then_some(BundleSource { decoded, site })
    }

    /// Decodes and caches a revision. Concurrent callers wait for the first caller, and use its result.
    async fn decode_and_cache_revision(
        &self,
        state: &Arc<State>,
        id: RevisionId,
        index: Index,
    ) -> Option<Arc<DecodedRevision>> {
        let _decoding = self.decoding.lock().await;
        if let Some(decoded) = self.cached_revision(id, index) {
            return Some(decoded);
        }
        let size = state.revision_header(id).map_or(0, |header| header.manifest.size);
        let state = state.clone();
        Some(self.cache_revision(index, run_cpu_work(size, move || state.revision(id)).await?))
    }

    /// Returns a revision from the cache, or else decodes it on this thread.
    fn decoded_revision(&self, state: &State, id: RevisionId) -> Option<Arc<DecodedRevision>> {
        let index = revision_modify_index(state, id);
        self.cached_revision(id, index).or_else(|| Some(self.cache_revision(index, state.revision(id)?)))
    }

    fn cached_revision(&self, id: RevisionId, index: Index) -> Option<Arc<DecodedRevision>> {
        let mut revisions = self.revisions.lock();
        let position = revisions.iter().position(|cached| (cached.revision.id, cached.index) == (id, index))?;
        let decoded = revisions.remove(position)?;
        revisions.push_back(Arc::clone(&decoded));
        Some(decoded)
    }

    fn cache_revision(&self, index: Index, revision: Revision) -> Arc<DecodedRevision> {
        let decoded = Arc::new(DecodedRevision::new(index, revision));
        let mut revisions = self.revisions.lock();
        revisions.retain(|cached| (cached.revision.id, cached.index) != (decoded.revision.id, index));
        revisions.push_back(Arc::clone(&decoded));
        if revisions.len() > CACHED_REVISIONS_MAX {
            revisions.pop_front();
        }
        decoded
    }

    /// The encoded update from `base` to `target`.
    pub(super) fn encoded_bundle_update(
        &self,
        state: &State,
        base: Option<&SiteBundle>,
        target: &SiteBundle,
    ) -> io::Result<Bytes> {
        let key = (base.map(|base| base.position.items), target.position);
        if let Some(cached) = self.updates.lock().get(&key) {
            return Ok(cached.clone());
        }
        let update = BundleUpdate::between(base.map(|base| &base.bundle.items), &target.bundle, |blob| {
            target.content(state, blob)
        });
        let message = Bytes::from(encode_message_head(&update, 0)?);
        insert_bounded(&self.updates, key, message.clone());
        Ok(message)
    }

    /// The digest of the items (keys, policies, plugins and so on) in a site's bundle for revision `id`. `None` if that
    /// bundle cannot be computed.
    pub async fn bundle_items_digest(&self, name: &str, record: &Arc<Site>, id: RevisionId) -> Option<Digest> {
        let state = self.context.store.snapshot();
        let source = self.load_bundle_source(&state, id, name, Arc::clone(record)).await?;
        Some(source.bundle_for_site(name).position.items)
    }

    /// Whether a revision assigns a release to any site.
    fn has_release_in_revision(&self, id: RevisionId) -> bool {
        let decoded = self.decoded_revision(&self.context.store.snapshot(), id);
        decoded.is_some_and(|decoded| {
            decoded.revision.items().any(|item| release_part_for_bundle_item(item.kind, &item.name).is_some())
        })
    }

    /// Returns those of `sites` that are affected by a change from revision `from` to revision `to`. A site is left out
    /// only if all of these conditions hold:
    ///
    /// - Both revisions give the site the same items.
    /// - The site has already applied `from`, with the labels that it has now.
    /// - If `from` contains a release, the site's nodes are already running it.
    pub(crate) fn sites_affected_by_revision_change(
        &self,
        mut sites: Vec<SiteOverview>,
        from: RevisionId,
        to: RevisionId,
    ) -> Vec<SiteOverview> {
        let state = self.context.store.snapshot();
        let [Some(old), Some(new)] = [from, to].map(|id| self.decoded_revision(&state, id)) else {
            return sites;
        };
        let needs_restarts = self.has_release_in_revision(from);
        let mut comparison = RevisionComparison::new(&old.revision, &new.revision);
        sites.retain(|site| {
            let labels = &site.record.labels;
            let runs_from = site.report.as_ref().is_some_and(|stored| {
                stored.report.applied == from
                    && (stored.report.converged || !needs_restarts)
                    && stored.labels.as_deref().is_none_or(|applied| applied == labels)
            });
            !runs_from || site.has_outdated_items || comparison.affects_site(&site.name, labels)
        });
        sites
    }

    /// Adds an error to the report of each site for which the placeholders in the desired revision cannot be expanded.
    /// The hub does not send that revision to such a site.
    pub(crate) fn add_expansion_errors_to_reports(&self, state: &State, sites: &mut [SiteOverview]) {
        let mut revisions = BTreeMap::new();
        for site in sites {
            let Some(id) = site.desired else { continue };
            let decoded = revisions.entry(id).or_insert_with(|| self.decoded_revision(state, id));
            if let Some(error) = decoded.as_ref().and_then(|it| it.expansion_error(&site.name, &site.record)) {
                site.report = site.report.take().map(|stored| stored.with_withheld_revision(id, &error));
            }
        }
    }
}

/// The modify index of a revision's document.
fn revision_modify_index(state: &State, id: RevisionId) -> Index {
    state.document(Collection::Revision, &Revision::document_id(id)).value.map_or(0, |document| document.modify_index)
}

fn cached_bundle<K: Ord + Clone>(
    cache: &Mutex<BTreeMap<K, Arc<SiteBundle>>>,
    key: K,
    build: impl FnOnce() -> Arc<SiteBundle>,
) -> Arc<SiteBundle> {
    if let Some(cached) = cache.lock().get(&key) {
        return Arc::clone(cached);
    }
    let bundle = build();
    insert_bounded(cache, key, Arc::clone(&bundle));
    bundle
}

fn insert_bounded<K: Ord + Clone, V>(cache: &Mutex<BTreeMap<K, V>>, key: K, value: V) {
    agent_core::eviction::insert_bounded(&mut cache.lock(), ENTRIES_PER_CACHE_MAX, key, value);
}
