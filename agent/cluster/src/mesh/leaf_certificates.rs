//! Obtains, caches and renews the leaf certificates of an agent's services.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::{Index, UnixMs};
use agent_http::message::ApiError;
use agent_mesh_rules::leaf::{Leaf, LeafCache, SignedLeaf};
use agent_runtime::env::Env;
use agent_tls::issue::CertificateKeyPair;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::SigningLimits;

/// The maximum interval between renewal checks. The checks are periodic so that they detect a step of the wall clock.
const RENEWAL_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Access to the mesh CA: direct on a server, and by RPC on a client agent.
pub trait LeafIssuer {
    /// Waits until the index of the CA roots exceeds the index `after`, or until the duration `wait` has elapsed. Then
    /// returns the index of the roots.
    fn roots_index(&self, after: Index, wait: Duration) -> impl Future<Output = Result<Index, ApiError>> + Send;

    /// Signs the public key of a service.
    fn sign(&self, service: &str, public_key: &[u8]) -> impl Future<Output = Result<SignedLeaf, ApiError>> + Send;
}

/// An agent's leaf certificates.
#[derive(Default)]
pub struct LeafCertificates {
    cache: Mutex<LeafCache>,
    /// The limiter for the rate and concurrency of certificate signing. Used only if the agent is a server.
    pub signing: SigningLimits,
}

impl LeafCertificates {
    /// The expiry of every cached certificate, by service.
    pub fn expiry_times_by_service(&self) -> Vec<(String, UnixMs)> {
        self.cache().expiries()
    }

    /// Returns the leaf certificate of a service. Blocks until the certificate's index exceeds the index `after`, or
    /// until the duration `wait` has elapsed. The cache is shared by all tokens, so the caller must have checked
    /// `service:write`.
    ///
    /// # Errors
    /// The issuer returned an error.
    pub async fn get(
        &self,
        env: &Env,
        issuer: &impl LeafIssuer,
        service: &str,
        after: Index,
        wait: Duration,
    ) -> Result<Arc<Leaf>, ApiError> {
        let deadline = Instant::now() + wait;
        let mut roots_index = issuer.roots_index(0, Duration::ZERO).await?;
        loop {
            let cached = self.cache().get_fresh(service, roots_index, env.clock.wall_ms());
            let leaf = match cached {
                Some(leaf) => leaf,
                None => {
                    let key = CertificateKeyPair::generate().map_err(ApiError::internal)?;
                    let signed = Box::pin(issuer.sign(service, &key.public_key_der())).await?;
                    self.cache().insert(service, signed, key.private_key_ec_pem(), roots_index, env.clock.wall_ms())
                }
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if leaf.index > after || remaining.is_zero() {
                return Ok(leaf);
            }
            let until_due = Duration::from_millis(leaf.fresh_ms.end.saturating_sub(env.clock.wall_ms()));
            roots_index =
                issuer.roots_index(roots_index, remaining.min(until_due).min(RENEWAL_CHECK_INTERVAL_MAX)).await?;
        }
    }

    fn cache(&self) -> MutexGuard<'_, LeafCache> {
        self.cache.lock()
    }
}
