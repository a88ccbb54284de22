//! Keeps a proxy's TLS configuration current, and verifies the certificates of other services.

use std::sync::Arc;

use agent_mesh_rules::Kind;
use agent_mesh_rules::authority::SpiffeId;
use agent_mesh_rules::chain::Destination;
use agent_mesh_rules::proxy_policy::ProxySettings;
use agent_runtime::env::Clock;
use agent_runtime::task::SpawnBoxed;
use agent_tls::mesh::{MeshTls, unverified_leaf_names};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::remote_roots::RemoteRootsCache;
use crate::source::{LeafCertificate, ProxySource, next_value};

/// The TLS configuration, or why there is none.
type TlsConfigResult = Result<Arc<MeshTls>, String>;

/// A proxy's certificate and trusted roots. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ProxyIdentity {
    tls: watch::Receiver<Option<TlsConfigResult>>,
    remote: Arc<RemoteRootsCache>,
    clock: Arc<dyn Clock>,
}

/// The verified identity of the other side of a connection.
pub(crate) struct VerifiedIdentity {
    pub services: Vec<SpiffeId>,
    /// The peer whose CA roots verified the certificate; empty for this cluster.
    pub peer: String,
}

impl VerifiedIdentity {
    /// Whether this identity belongs to an instance of the destination.
    pub fn matches(&self, destination: &Destination) -> bool {
        let matches = |name: &SpiffeId| {
            name.service.eq_ignore_ascii_case(&destination.service)
                && (!self.peer.is_empty() || name.datacenter.eq_ignore_ascii_case(&destination.datacenter))
        };
        self.peer == destination.peer && self.services.iter().any(matches)
    }
}

impl ProxyIdentity {
    pub fn watch(
        tasks: &mut JoinSet<()>,
        source: Arc<dyn ProxySource>,
        clock: Arc<dyn Clock>,
        service: &str,
    ) -> ProxyIdentity {
        let (tx, tls) = watch::channel(None);
        tasks.spawn_boxed(publish_tls_config(Arc::clone(&source), service.to_owned(), tx));
        ProxyIdentity { tls, remote: Arc::new(RemoteRootsCache::new(source)), clock }
    }

    /// Returns the current TLS configuration. Waits until the first configuration is loaded.
    pub async fn current_tls_config(&self) -> TlsConfigResult {
        let mut rx = self.tls.clone();
        let loaded = rx.wait_for(Option::is_some).await.ok().and_then(|tls| tls.clone());
        loaded.ok_or("the proxy is stopping")?
    }

    /// Verifies a certificate against the local CA roots, or against the roots of the remote mesh that the certificate
    /// names.
    pub async fn verify(&self, tls: &MeshTls, chain: &[CertificateDer<'_>]) -> Result<VerifiedIdentity, String> {
        let local_error = match tls.verify_chain_and_get_names(chain, &*self.clock) {
            Ok(names) => {
                return Ok(VerifiedIdentity { services: parse_service_spiffe_ids(&names), peer: String::new() });
            }
            Err(error) => error.to_string(),
        };
        let Some(claimed) = parse_service_spiffe_ids(&unverified_leaf_names(chain)).into_iter().next() else {
            return Err(local_error);
        };
        let mesh =
            self.remote.roots_for_spiffe_id(&claimed).await.map_err(|error| format!("{local_error}; {error}"))?;
        let mut services = parse_service_spiffe_ids(
            &mesh.roots.verify_chain_and_get_names(chain, &*self.clock).map_err(|error| error.to_string())?,
        );
        // Keep only the identities that belong to the remote mesh, because a remote CA is trusted only for the services
        // of its own mesh.
        services.retain(|name| match mesh.peer.as_str() {
            "" => name.datacenter == claimed.datacenter,
            _ => name.trust_domain == claimed.trust_domain,
        });
        Ok(VerifiedIdentity { services, peer: mesh.peer.clone() })
    }
}

fn parse_service_spiffe_ids(names: &[String]) -> Vec<SpiffeId> {
    names.iter().filter_map(|name| SpiffeId::parse(name)).collect()
}

async fn publish_tls_config(source: Arc<dyn ProxySource>, service: String, tx: watch::Sender<Option<TlsConfigResult>>) {
    let mut leaf_query = source.leaf(&service);
    let mut roots_query = source.roots();
    let mut mesh_query = source.settings(Kind::Mesh, "global");
    let leaf_name = format!("leaf certificate of {service}");
    let (mut leaf, mut roots, mut mesh) = tokio::join!(
        next_value(&mut leaf_query, &leaf_name),
        next_value(&mut roots_query, "CA roots"),
        next_value(&mut mesh_query, "mesh config entry"),
    );
    loop {
        // If the TLS configuration cannot be built, do not fall back to the previous one. The previous configuration
        // may allow connections that the current `mesh` entry forbids.
        let current = build_tls_config(&leaf, &roots, &mesh);
        if let Err(error) = &current {
            tracing::error!(%error, "the proxy is rejecting new connections because its leaf certificate or the mesh config entry is invalid");
        }
        tx.send_replace(Some(current));
        tokio::select! {
            biased;
            next = next_value(&mut mesh_query, "mesh config entry") => mesh = next,
            next = next_value(&mut roots_query, "CA roots") => roots = next,
            next = next_value(&mut leaf_query, &leaf_name) => {
                leaf = next;
                // When an old root stops being trusted, the index of the roots query does not change, so a blocking
                // query never reports it. Restart that query each time the leaf certificate is renewed, to read the
                // current roots.
                roots_query = source.roots();
            }
        }
    }
}

fn build_tls_config(leaf: &LeafCertificate, roots: &[String], mesh: &ProxySettings) -> TlsConfigResult {
    let policy = mesh.tls.as_ref().map_err(ToString::to_string)?;
    let tls = MeshTls::new(&leaf.chain, &leaf.key, roots.iter().map(String::as_str), policy);
    tls.map(Arc::new).map_err(|error| error.to_string())
}
