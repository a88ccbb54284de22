//! A server issues its own certificate as soon as the built-in CA exists, and renews the certificate at half its
//! lifetime.
//!
//! After a power cut the CA may be missing from the state until a leader is elected, and the election needs
//! certificates. The server then takes the CA from the part of its Raft log that is not applied yet. A server whose
//! log was damaged has no CA at all, and uses its stored certificate until it has caught up.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::certificate_file::CertificateFile;
use super::creation::{CreationError, get_or_create_agent_ca};
use super::{RenewalTimer, agent_certificate_names, validity_from_now};
use agent_core::ca::enrollment::{AgentCa, SIGNING_CA_DOCUMENT_ID};
use agent_core::ca::renewal::jittered_half;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_raft::disk::Disk;
use agent_raft::recover::SurvivingServer;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, issue};
use tokio::time::{Instant, sleep};

use crate::Server;

/// The retry delay after the CA could not be written to the Raft log.
pub(super) const CA_WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a server may lack a certificate before it logs an error. A single server gets its certificate within this
/// time.
const MISSING_CERTIFICATE_GRACE: Duration = Duration::from_secs(5);

/// How often the error about a missing certificate is repeated.
const MISSING_CERTIFICATE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The parts of a server that issue its own certificate.
pub struct Issuer<'a> {
    /// The replicated state, which holds the CA.
    pub server: Server<'a>,
    /// The TLS configuration into which the certificate is installed.
    pub tls: &'a AgentTls,
    /// The server's node name.
    pub node_name: &'a str,
    /// The domain of the names in certificates.
    pub domain: &'a str,
    /// The lifetime of a certificate.
    pub lifetime: Duration,
    /// The directory in which the certificate is stored, if any.
    pub data_dir: Option<&'a Path>,
}

/// Why a server could not issue or install its own certificate.
#[derive(Debug, thiserror::Error)]
pub enum OwnCertificateError {
    /// The CA could not be written to the Raft log.
    #[error("could not create the built-in CA: {0}")]
    CreateCa(CreationError),
    /// The stored CA is invalid.
    #[error(transparent)]
    Ca(#[from] issue::ParseError),
    /// The certificate could not be signed.
    #[error(transparent)]
    Issue(#[from] issue::IssueError),
    /// The TLS configuration rejected the certificate.
    #[error(transparent)]
    Install(#[from] agent_tls::ConfigError),
}

/// Returns the CA from this server's Raft log. The CA's log entry may be uncommitted.
pub async fn read_ca_from_raft_log(disk: Arc<dyn Disk>, node_id: &str) -> Option<AgentCa> {
    let examined = SurvivingServer::examine(disk, node_id).await;
    examined.inspect_err(|error| tracing::debug!(%error, "found no built-in CA in the Raft log")).ok()?.state.agent_ca()
}

/// Issues and renews this server's certificate until the future is dropped. `logged` is the CA from
/// [`read_ca_from_raft_log`], which is used until the replicated state has a CA.
pub async fn run(issuer: &Issuer<'_>, logged: Option<AgentCa>) {
    // The logged CA may never have been committed, so it must not override the CA of a later invitation.
    let logged =
        logged.filter(|logged| issuer.tls.built_in_ca().is_none_or(|invited_by| invited_by == logged.certificate));
    if issuer.server.store.is_behind()
        && issuer.server.store.read(State::agent_ca).is_none()
        && let Some(file) = issuer.data_dir.map(CertificateFile::for_server)
        && let Some(stored) = file.load_or_warn().await
        && let Err(error) =
            issuer.tls.install_issued(IssuedCertificate { holders: CaCoverage::InitialServers, ..stored }).await
    {
        tracing::error!(%error, "could not use this server's stored certificate");
    }
    loop {
        let changed = issuer.server.store.watch(&[Topic::document(Collection::Authority, SIGNING_CA_DOCUMENT_ID)]);
        let timer = RenewalTimer::start(issuer.server.env);
        let replicated = issuer.server.store.read(State::agent_ca);
        let known = replicated.as_ref().or(logged.as_ref());
        if let Some(authority) = known
            && let Err(error) = issue_own_certificate(issuer, authority).await
        {
            tracing::error!(%error, "this server could not issue a certificate for itself");
        }
        let renewal = known.map(|_| jittered_half(issuer.lifetime, issuer.server.env.random.u64()));
        tokio::select! {
            biased;
            () = changed => {}
            () = create_ca_when_needed(issuer), if replicated.is_none() => {}
            () = timer.wait(renewal.unwrap_or_default()), if renewal.is_some() => {}
        }
    }
}

/// Creates the built-in CA and this server's certificate now. A reload calls this function before it makes the server
/// require certificates, so that the CA can still replicate to the other servers.
///
/// # Errors
/// There is no leader, or the certificate cannot be issued.
pub async fn ensure_ca_and_issue_certificate(issuer: &Issuer<'_>) -> Result<(), OwnCertificateError> {
    let authority = get_or_create_agent_ca(issuer.server).await.map_err(OwnCertificateError::CreateCa)?;
    issue_own_certificate(issuer, &authority).await
}

/// Creates the built-in CA when the TLS settings need it. Returns once the CA is needed and exists.
async fn create_ca_when_needed(issuer: &Issuer<'_>) {
    let mut changes = issuer.tls.changes();
    let mut report_at = Instant::now() + MISSING_CERTIFICATE_GRACE;
    loop {
        if !issuer.tls.settings().needs_built_in_ca() {
            changes.next().await;
            continue;
        }
        if issuer.server.consensus.has_leader() {
            match get_or_create_agent_ca(issuer.server).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "could not create the built-in CA; retrying"),
            }
        }
        if Instant::now() >= report_at
            && issuer.tls.settings().verifies_without_tls_files()
            && issuer.tls.built_in_ca().is_none()
        {
            report_at = Instant::now() + MISSING_CERTIFICATE_LOG_INTERVAL;
            tracing::error!(
                "TLS verification is enabled, but this server has no certificate: start this server with an \
                 invitation from `lictor invite -server`, or with -bootstrap if it is the first server of the cluster"
            );
        }
        sleep(CA_WRITE_RETRY_DELAY).await;
    }
}

async fn issue_own_certificate(issuer: &Issuer<'_>, authority: &AgentCa) -> Result<(), OwnCertificateError> {
    let signer = issue::SigningCa::read(authority.certificate.as_bytes(), authority.private_key.as_bytes())?;
    let names = agent_certificate_names(issuer.node_name, true, issuer.server.datacenter, issuer.domain);
    let validity = validity_from_now(issuer.server.env.clock.wall_ms(), issuer.lifetime);
    let made = signer.issue(&names, validity)?;
    let current_ca = &authority.certificate;
    let (mut chain, mut authority) = (made.certificate + authority.certificate.as_str(), authority.certificate.clone());
    // A snapshot restore may replace the CA. Some agents then know only the former CA, as do followers that have not
    // applied the restore yet.
    for former in issuer.server.store.read(State::former_cas) {
        let cross_signer = issue::SigningCa::read(former.certificate.as_bytes(), former.private_key.as_bytes())?;
        chain.push_str(&cross_signer.cross_sign(&signer, validity)?);
        chain.push_str(&former.certificate);
        authority.push_str(&former.certificate);
    }
    let mut issued = IssuedCertificate { chain, key: made.key, authority, holders: CaCoverage::InitialServers };
    issuer.tls.install_issued(issued.clone()).await?;
    if let Some(file) = issuer.data_dir.map(CertificateFile::for_server) {
        // The last certificate in the file is the trusted CA.
        if !issued.chain.ends_with(current_ca) {
            issued.chain.push_str(current_ca);
        }
        file.store_or_log_error(issued).await;
    }
    Ok(())
}
