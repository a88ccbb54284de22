//! Verifies servers against the system's CA bundle, and rereads the bundle when a server's issuer is unknown.
//!
//! The reread is needed because the bundle may be installed on a device after the agent has started. The handshake that
//! triggers the reread still fails, because a verifier cannot wait for disk I/O.

use std::sync::Arc;
use std::time::Duration;

use agent_runtime::task::spawn_blocking;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::roots::TrustedRoots;
use super::signatures::verifies_signatures;
use super::trusted_server::TrustedServerVerifier;

/// The minimum interval between rereads of a non-empty CA bundle. Without this limit, a server with a self-signed
/// certificate would trigger a reread on every handshake.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct SystemRoots {
    roots: Arc<ArcSwap<TrustedRoots>>,
    last_reread: Mutex<Option<Instant>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SystemRoots {
    pub async fn read(algorithms: WebPkiSupportedAlgorithms) -> Arc<SystemRoots> {
        let roots = spawn_blocking(TrustedRoots::load_system_roots).await.unwrap_or_else(|_| TrustedRoots::none());
        Arc::new(SystemRoots {
            roots: Arc::new(ArcSwap::from_pointee(roots)),
            last_reread: Mutex::default(),
            algorithms,
        })
    }

    fn reread(&self) {
        let interval =
            if self.roots.load().authorities().is_empty() { Duration::from_secs(1) } else { REREAD_INTERVAL };
        let mut last = self.last_reread.lock();
        if let (true, Ok(runtime)) = (last.is_none_or(|at| at.elapsed() >= interval), Handle::try_current()) {
            *last = Some(Instant::now());
            let roots = Arc::clone(&self.roots);
            runtime.spawn_blocking(move || {
                // Keep the old roots if the bundle reads as empty. That happens while the bundle is being replaced, or
                // when the process cannot open any file.
                let read = TrustedRoots::load_system_roots();
                if !read.authorities().is_empty() {
                    roots.store(Arc::new(read));
                }
            });
        }
    }
}

impl ServerCertVerifier for SystemRoots {
    fn verify_server_cert(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier =
            TrustedServerVerifier { roots: self.roots.load_full(), verifies_name: true, algorithms: self.algorithms };
        let result = verifier.verify_server_cert(sent, intermediates, name, ocsp, now);
        // An unknown issuer may mean that the bundle has changed, so reread it. A self-signed certificate that is not
        // in the bundle fails with `Other` instead of `UnknownIssuer`, so treat both errors alike.
        if let Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))) = result {
            self.reread();
        }
        result
    }

    verifies_signatures!(algorithms);
}
