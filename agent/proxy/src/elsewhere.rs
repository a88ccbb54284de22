//! Verifies certificates from other datacenters and peers, each of which has its own mesh CA.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_api::call::{Answer, Call, Caller, list, text};
use agent_core::mesh::authority::ServiceName;
use agent_tls::mesh::{MeshRoots, MeshTls, claimed_names};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use tokio::time::Instant;

/// For how long the roots of another mesh are taken to be what they were, and a peer to be one. A new root is vouched for by the one before.
const ROOTS_AGE_MAX: Duration = Duration::from_secs(10);

/// Those of how many are kept.
const KEPT_MAX: usize = 256;

/// What an agent says of another mesh.
#[derive(Clone)]
struct RemoteTarget {
    roots: Arc<MeshRoots>,
    /// The peer whose mesh it is; empty for that of a data centre.
    peer: String,
}

/// The roots of other meshes, by trust domain and data centre, and when they were asked for.
pub(super) struct FarRoots {
    api: Arc<dyn Caller>,
    known: Mutex<BTreeMap<(String, String), (Instant, RemoteTarget)>>,
}

impl FarRoots {
    pub(super) fn new(api: Arc<dyn Caller>) -> FarRoots {
        FarRoots { api, known: Mutex::default() }
    }

    /// The names that a certificate is valid for by the roots of its own mesh, and the peer whose mesh that is. Another one's prove nobody here.
    pub(super) async fn names(
        &self,
        tls: &MeshTls,
        chain: &[CertificateDer<'_>],
    ) -> Result<(Vec<String>, String), String> {
        let why = match tls.names(chain) {
            Ok(names) => return Ok((names, String::new())),
            Err(why) => why,
        };
        let claimed = claimed_names(chain).iter().find_map(|name| ServiceName::parse(name));
        let Some(claimed) = claimed else { return Err(why) };
        let RemoteTarget { roots, peer } = self.mesh(&claimed).await.map_err(|error| format!("{why}; {error}"))?;
        let is_of_it = |name: &String| {
            ServiceName::parse(name).is_some_and(|name| match peer.as_str() {
                "" => name.datacenter == claimed.datacenter,
                _ => name.trust_domain == claimed.trust_domain,
            })
        };
        Ok((roots.names(chain)?.into_iter().filter(is_of_it).collect(), peer))
    }

    async fn mesh(&self, claimed: &ServiceName) -> Result<RemoteTarget, String> {
        let key = (claimed.trust_domain.clone(), claimed.datacenter.clone());
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&key).cloned();
        if let Some((at, far)) = &known
            && at.elapsed() < ROOTS_AGE_MAX
        {
            return Ok(far.clone());
        }
        match (self.asked(claimed).await, known) {
            (Ok(far), _) => {
                let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
                if known.len() >= KEPT_MAX {
                    known.clear();
                }
                known.insert(key, (Instant::now(), far.clone()));
                Ok(far)
            }
            // It does not answer: what it said last holds.
            (Err(_), Some((_, far))) => Ok(far),
            (Err(error), None) => Err(format!("could not fetch the CA roots of {}: {error}", claimed.trust_domain)),
        }
    }

    /// Peers are known by the trust domains of their meshes, data centres by their names.
    async fn asked(&self, claimed: &ServiceName) -> Result<RemoteTarget, String> {
        let call = Call::new("GET", "/v1/internal/connect/peer").with("trust-domain", claimed.trust_domain.as_str());
        let of_peer = self.api.call(call).await?;
        let peer = if of_peer.status == 200 { text(&of_peer.json()?, "Peer") } else { String::new() };
        let call = Call::new("GET", "/v1/connect/ca/roots");
        let call = match peer.as_str() {
            "" => call.with("dc", claimed.datacenter.as_str()),
            peer => call.with("peer", peer),
        };
        let answer: Value = self.api.call(call).await.and_then(Answer::ok)?.json()?;
        let roots: Vec<String> = list(&answer["Roots"]).iter().map(|root| text(root, "RootCert")).collect();
        Ok(RemoteTarget { roots: MeshRoots::new(roots.iter().map(String::as_str)).map(Arc::new)?, peer })
    }
}
