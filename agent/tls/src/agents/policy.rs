//! Checks other agents' certificates after the TLS handshake, to apply rules that can change while connections are
//! open.

use std::fmt::Debug;

use agent_core::ca::node_keys::CertificateRejection;
use agent_runtime::env::BoxFuture;
use rustls::pki_types::CertificateDer;

use super::AgentTls;

/// Decides whether a certificate that TLS has verified is still accepted.
pub trait PeerPolicy: Debug + Send + Sync {
    /// Checks a chain. `has_other_cas` means that the agent also trusts CAs from files.
    ///
    /// # Errors
    /// The certificate was revoked, or its CA was withdrawn.
    fn check(&self, chain: &[CertificateDer<'_>], has_other_cas: bool) -> Result<(), CertificateRejection>;

    /// Returns a future that resolves at the next change that may affect the result of `check` for `chain`. Any
    /// such change after this call counts, even if the future has not been polled yet.
    fn changed(&self, chain: &[CertificateDer<'_>]) -> BoxFuture<'static, ()>;
}

impl AgentTls {
    /// Sets the policy for all connections. Only the first call has an effect.
    pub fn set_peer_policy(&self, policy: std::sync::Arc<dyn PeerPolicy>) {
        self.policy.get_or_init(|| policy);
    }

    /// Applies the `PeerPolicy`, if one is set, to a verified certificate chain. An empty chain has no certificate to
    /// check, so it is accepted.
    ///
    /// # Errors
    /// Fails for the same reasons as [`PeerPolicy::check`].
    pub fn check_peer(&self, chain: &[CertificateDer<'_>]) -> Result<(), CertificateRejection> {
        let policy = self.policy.get().filter(|_| !chain.is_empty());
        policy.map_or(Ok(()), |policy| policy.check(chain, self.uses_certificate_files()))
    }

    /// Resolves as soon as [`AgentTls::check_peer`] fails.
    pub async fn wait_until_peer_is_rejected(&self, chain: &[CertificateDer<'_>]) -> CertificateRejection {
        let Some(policy) = self.policy.get().filter(|_| !chain.is_empty()) else { return std::future::pending().await };
        loop {
            let changed = policy.changed(chain);
            if let Err(rejection) = self.check_peer(chain) {
                return rejection;
            }
            changed.await;
        }
    }
}
