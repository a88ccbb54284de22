//! A server issues its own certificate as soon as the built-in CA exists, and renews the certificate at half its
//! lifetime.
//!
//! After a power cut the CA may be missing from the state until a leader is elected, and the election needs
//! certificates. The server then takes the CA from the part of its Raft log that is not applied yet. A server whose
//! log was damaged has no CA at all, and uses its stored certificate until it has caught up.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ca::certificate_file::CertificateFile;
use agent_cluster::ca::creation::agent_ca;
use agent_cluster::ca::{RenewalTimer, names, validity};
use agent_core::ca::enrollment::{AUTHORITY_ID, AgentCa};
use agent_core::ca::renewal::jittered_half;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_raft::disk::Disk;
use agent_raft::recover::Survivor;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, issue};
use tokio::time::{Instant, sleep};

use crate::ServerApi;

/// The retry delay after the CA could not be written to the Raft log.
pub(super) const CA_WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a server may lack a certificate before it logs an error. A single server gets its certificate within this
/// time.
const MISSING_CERTIFICATE_GRACE: Duration = Duration::from_secs(5);

/// How often the error about a missing certificate is repeated.
const MISSING_CERTIFICATE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the CA in this server's Raft log, even if the server does not know whether the CA's entry is committed.
pub async fn logged_ca(disk: Arc<dyn Disk>, node_id: &str) -> Option<AgentCa> {
    let examined = Survivor::examine(disk, node_id).await;
    examined
        .inspect_err(|error| tracing::debug!(%error, "found no built-in CA in the Raft log"))
        .ok()?
        .state
        .authority()
}

/// Issues and renews this server's certificate until the future is dropped. `logged` comes from [`logged_ca`], and is
/// used until the state has a CA.
pub async fn run(api: Arc<ServerApi>, tls: Arc<AgentTls>, logged: Option<AgentCa>) {
    // A CA from a log entry that was never committed must not override the CA of a later invitation.
    let logged = logged.filter(|logged| tls.built_in_ca().is_none_or(|invited_by| invited_by == logged.certificate));
    if api.store.is_behind()
        && api.store.read(State::authority).is_none()
        && let Some(file) = certificate_file(&api)
        && let Some(stored) = file.load_or_warn().await
        && let Err(error) =
            tls.install_issued(IssuedCertificate { holders: CaCoverage::InitialServers, ..stored }).await
    {
        tracing::error!(%error, "could not use this server's stored certificate");
    }
    loop {
        let changed = api.store.watch(&[Topic::document(Collection::Authority, AUTHORITY_ID)]);
        let timer = RenewalTimer::start(&api.env);
        let replicated = api.store.read(State::authority);
        let known = replicated.as_ref().or(logged.as_ref());
        if let Some(authority) = known
            && let Err(error) = issue_own_certificate(&api, &tls, authority).await
        {
            tracing::error!(%error, "this server could not issue a certificate for itself");
        }
        let renewal = known.map(|_| jittered_half(api.limits.certificate_lifetime, api.env.random.u64()));
        tokio::select! {
            biased;
            () = changed => {}
            () = create_when_needed(&api, &tls), if replicated.is_none() => {}
            () = timer.wait(renewal.unwrap_or_default()), if renewal.is_some() => {}
        }
    }
}

/// Creates the built-in CA and this server's certificate now. A reload calls this before the server starts to require
/// certificates, while the other servers can still replicate the CA.
///
/// # Errors
/// There is no leader, or the certificate cannot be issued.
pub async fn prepare(api: &ServerApi, tls: &AgentTls) -> Result<(), String> {
    let authority =
        agent_ca(api.server()).await.map_err(|error| format!("could not create the built-in CA: {error}"))?;
    issue_own_certificate(api, tls, &authority).await.map_err(|error| error.to_string())
}

/// Creates the built-in CA when the TLS settings need it. Returns once the CA is needed and exists.
async fn create_when_needed(api: &ServerApi, tls: &AgentTls) {
    let mut changes = tls.changes();
    let mut report_at = Instant::now() + MISSING_CERTIFICATE_GRACE;
    loop {
        if !tls.settings().needs_built_in_ca() {
            changes.next().await;
            continue;
        }
        if api.consensus.has_leader() {
            match agent_ca(api.server()).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "could not create the built-in CA; retrying"),
            }
        }
        if Instant::now() >= report_at && tls.settings().relies_on_built_in_ca() && tls.built_in_ca().is_none() {
            report_at = Instant::now() + MISSING_CERTIFICATE_LOG_INTERVAL;
            tracing::error!(
                "TLS verification is enabled, but this server has no certificate: start this server with an \
                 invitation from `lictor invite -server`, or with -bootstrap if it is the first server of the cluster"
            );
        }
        sleep(CA_WRITE_RETRY_DELAY).await;
    }
}

/// Why a server could not issue or install its own certificate.
#[derive(Debug, thiserror::Error)]
enum OwnCertificateError {
    #[error(transparent)]
    Ca(#[from] issue::ParseError),
    #[error(transparent)]
    Issue(#[from] issue::IssueError),
    #[error(transparent)]
    Install(#[from] agent_tls::ConfigError),
}

async fn issue_own_certificate(
    api: &ServerApi,
    tls: &AgentTls,
    authority: &AgentCa,
) -> Result<(), OwnCertificateError> {
    let signer = issue::SigningCa::read(authority.certificate.as_bytes(), authority.private_key.as_bytes())?;
    let identity = &api.identity;
    let names = names(&identity.node_name, true, &identity.datacenter, &identity.domain);
    let validity = validity(api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    let made = signer.issue(&names, validity)?;
    let current_ca = &authority.certificate;
    let (mut chain, mut authority) = (made.certificate + authority.certificate.as_str(), authority.certificate.clone());
    // After a snapshot restore, some agents know only the CA that the restore replaced. The same is true of a follower
    // that has not applied the restore yet.
    for former in api.store.read(State::former_cas) {
        let cross_signer = issue::SigningCa::read(former.certificate.as_bytes(), former.private_key.as_bytes())?;
        chain.push_str(&cross_signer.cross_sign(&signer, validity)?);
        chain.push_str(&former.certificate);
        authority.push_str(&former.certificate);
    }
    let mut issued = IssuedCertificate { chain, key: made.key, authority, holders: CaCoverage::InitialServers };
    tls.install_issued(issued.clone()).await?;
    if let Some(file) = certificate_file(api) {
        // The last certificate in the file is the trusted CA.
        if !issued.chain.ends_with(current_ca) {
            issued.chain.push_str(current_ca);
        }
        file.save(issued).await;
    }
    Ok(())
}

fn certificate_file(api: &ServerApi) -> Option<CertificateFile> {
    api.access.settings.data_dir.as_deref().map(CertificateFile::for_server)
}
