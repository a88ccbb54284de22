//! Fetches and caches the CA roots of other datacenters and peers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_api::Error;
use agent_core::eviction::insert_bounded;
use agent_mesh_rules::authority::SpiffeId;
use agent_tls::mesh::MeshRoots;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::ProxySource;

/// How long cached roots are reused. A CA rotation during that time is harmless, because the old root cross-signs the
/// new root.
const ROOTS_TTL: Duration = Duration::from_secs(10);

/// The maximum number of remote meshes whose CA roots are cached.
const MESHES_MAX: usize = 256;

/// The CA roots of another datacenter or a peer.
pub(crate) struct RemoteMeshRoots {
    pub roots: MeshRoots,
    /// The name of the peer; empty for a datacenter.
    pub peer: String,
    fetched: Instant,
}

/// A trust domain and a datacenter.
type MeshKey = (String, String);
type RootsResult = Result<Arc<RemoteMeshRoots>, String>;

/// A cache of the CA roots of remote meshes.
pub(crate) struct RemoteRootsCache {
    source: Arc<dyn ProxySource>,
    cache: Mutex<BTreeMap<MeshKey, Arc<RemoteMeshRoots>>>,
    /// The fetches that connections are waiting for. They are not in `cache`, because any caller can start one, and
    /// must not evict roots by doing so.
    fetches: Mutex<BTreeMap<MeshKey, Weak<OnceCell<RootsResult>>>>,
}

impl RemoteRootsCache {
    pub fn new(source: Arc<dyn ProxySource>) -> RemoteRootsCache {
        RemoteRootsCache { source, cache: Mutex::default(), fetches: Mutex::default() }
    }

    /// Returns the mesh that an unverified SPIFFE ID refers to. If the mesh's roots cannot be fetched, falls back to
    /// the cached roots, unless the mesh's datacenter has been removed.
    pub async fn roots_for_spiffe_id(&self, claimed: &SpiffeId) -> RootsResult {
        let key = (claimed.trust_domain.clone(), claimed.datacenter.clone());
        let cached = self.cache.lock().get(&key).cloned();
        if let Some(mesh) = cached.as_ref().filter(|mesh| mesh.fetched.elapsed() < ROOTS_TTL) {
            return Ok(Arc::clone(mesh));
        }
        self.join_fetch(&key).get_or_init(|| self.refresh(claimed, key, cached)).await.clone()
    }

    /// Returns the cell through which concurrent connections share one request across the WAN.
    fn join_fetch(&self, key: &MeshKey) -> Arc<OnceCell<RootsResult>> {
        let mut fetches = self.fetches.lock();
        if let Some(running) = fetches.get(key).and_then(Weak::upgrade).filter(|fetch| !fetch.initialized()) {
            return running;
        }
        fetches.retain(|_, fetch| fetch.strong_count() > 0);
        let fetch = Arc::default();
        fetches.insert(key.clone(), Arc::downgrade(&fetch));
        fetch
    }

    async fn refresh(&self, claimed: &SpiffeId, key: MeshKey, cached: Option<Arc<RemoteMeshRoots>>) -> RootsResult {
        let mesh = match self.fetch(claimed).await {
            Ok(mesh) => Arc::new(mesh),
            Err(error) => {
                if error.is_unknown_datacenter() {
                    self.cache.lock().remove(&key);
                }
                return cached
                    .filter(|_| !error.is_unknown_datacenter())
                    .ok_or_else(|| format!("could not fetch the CA roots of {}: {error}", claimed.trust_domain));
            }
        };
        insert_bounded(&mut self.cache.lock(), MESHES_MAX, key, Arc::clone(&mesh));
        Ok(mesh)
    }

    /// Fetches the roots of the mesh that the unverified SPIFFE ID `claimed` refers to. Peers are identified by their
    /// trust domains, and datacenters by their names.
    async fn fetch(&self, claimed: &SpiffeId) -> Result<RemoteMeshRoots, Error> {
        let peer = self.source.peer_for_trust_domain(&claimed.trust_domain).await?.unwrap_or_default();
        let roots = self.source.roots_of(crate::remote_target(&claimed.datacenter, &peer)).await?;
        Ok(RemoteMeshRoots {
            roots: MeshRoots::new(roots.iter().map(String::as_str))
                .map_err(|error| Error::Decode(error.to_string()))?,
            peer,
            fetched: Instant::now(),
        })
    }
}
