//! Fetches and caches the CA roots of other datacenters and peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::Error;
use agent_core::eviction::insert_bounded;
use agent_core::mesh::authority::SpiffeId;
use agent_tls::mesh::MeshRoots;
use parking_lot::Mutex;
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

/// A cache of the CA roots of remote meshes, by trust domain and datacenter.
pub(crate) struct RemoteRootsCache {
    source: Arc<dyn ProxySource>,
    cache: Mutex<BTreeMap<(String, String), Arc<RemoteMeshRoots>>>,
}

impl RemoteRootsCache {
    pub fn new(source: Arc<dyn ProxySource>) -> RemoteRootsCache {
        RemoteRootsCache { source, cache: Mutex::default() }
    }

    /// Returns the mesh that an unverified SPIFFE ID refers to. If the mesh's roots cannot be fetched, falls back to
    /// the cached roots, unless the mesh's datacenter has been removed.
    pub async fn roots_for_spiffe_id(&self, claimed: &SpiffeId) -> Result<Arc<RemoteMeshRoots>, String> {
        let key = (claimed.trust_domain.clone(), claimed.datacenter.clone());
        let cached = self.cache.lock().get(&key).cloned();
        if let Some(mesh) = cached.as_ref().filter(|mesh| mesh.fetched.elapsed() < ROOTS_TTL) {
            return Ok(Arc::clone(mesh));
        }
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
