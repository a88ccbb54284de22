//! A server issues its own certificate as soon as the built-in CA exists, and renews the certificate at half its
//! lifetime.
//!
//! The server keeps its key, and records that key in the replicated state. Each former CA cross-signs the current CA,
//! so the certificate is also accepted by agents and sites that know only a former CA.

use std::path::Path;
use std::time::Duration;

use super::certificate_file::CertificateFile;
use super::creation::{CreationError, get_or_create_agent_ca};
use super::policy::CertificatePolicy;
use super::{RenewalTimer, agent_certificate_names, validity_from_now};
use agent_core::backoff::Backoff;
use agent_core::ca::enrollment::AgentCa;
use agent_core::ca::node_keys::{node_topics, record_own_key};
use agent_core::ca::renewal::jittered_half;
use agent_core::ca::rotation::{FormerCa, current_ca_topic};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::issue::CertificateKeyPair;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, issue};
use tokio::time::{Instant, sleep};

use crate::Server;

/// The retry delay after the CA could not be written to the Raft log.
pub(super) const CA_WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay between two attempts to record the server's key.
const KEY_RECORDING_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// How long a server may lack a certificate before it logs an error. A single server gets its certificate within this
/// time.
const MISSING_CERTIFICATE_GRACE: Duration = Duration::from_secs(5);

/// How often the error about a missing certificate is repeated.
const MISSING_CERTIFICATE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The components that a server needs to issue its own certificate.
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

/// The state from which a server's certificate is built. The certificate is issued again when this state changes.
#[derive(PartialEq, Eq)]
struct CertificateInputs {
    current: AgentCa,
    former: Vec<FormerCa>,
    /// The revoked servers that have the key of the current CA. When this list changes, this server issues itself a new
    /// certificate and therefore reopens its connections. As a result, no old connection can replicate the next CA to a
    /// revoked server.
    revoked_servers: Vec<String>,
}

impl CertificateInputs {
    fn of(state: &State) -> Option<CertificateInputs> {
        let is_server = |node: &String| state.is_recorded_as_server(node) == Some(true);
        let revoked_servers = state.expelled_nodes().into_iter().filter(is_server).collect();
        Some(CertificateInputs { current: state.agent_ca()?, former: state.former_ca_records(), revoked_servers })
    }
}

/// Issues and renews this server's certificate, and keeps its key recorded, until the future is dropped.
pub async fn run(issuer: &Issuer<'_>, policy: &CertificatePolicy) {
    tokio::join!(renew_periodically(issuer, policy), keep_key_recorded(issuer));
}

async fn renew_periodically(issuer: &Issuer<'_>, policy: &CertificatePolicy) {
    loop {
        let timer = RenewalTimer::start(issuer.server.env);
        let (is_provisional, inputs) = (policy.is_provisional(), policy.read(CertificateInputs::of));
        if let Some(inputs) = &inputs
            && let Err(error) = issue_own_certificate(issuer, inputs).await
        {
            tracing::error!(%error, "this server could not issue a certificate for itself");
        }
        let renewal = inputs.as_ref().map(|_| jittered_half(issuer.lifetime, issuer.server.env.random.u64()));
        let lacks_ca = issuer.server.read(State::agent_ca).is_none();
        tokio::select! {
            biased;
            () = wait_for_certificate_inputs_change(issuer, policy, inputs.as_ref()) => {}
            () = wait_until_caught_up(issuer.server), if is_provisional => policy.use_replicated_state(),
            () = create_ca_when_needed(issuer), if lacks_ca => {}
            () = timer.wait(renewal.unwrap_or_default()), if renewal.is_some() => {}
        }
    }
}

async fn wait_for_certificate_inputs_change(
    issuer: &Issuer<'_>,
    policy: &CertificatePolicy,
    used: Option<&CertificateInputs>,
) {
    let mut changed = issuer.server.store.watch(&[Collection::Authority, Collection::Revocation].map(Topic::documents));
    while policy.read(CertificateInputs::of).as_ref() == used {
        (&mut changed).await;
    }
}

async fn wait_until_caught_up(server: Server<'_>) {
    while !server.consensus.has_leader() || server.barrier().await.is_err() {
        sleep(CA_WRITE_RETRY_DELAY).await;
    }
}

/// Records this server's key in the replicated state. With the key recorded, the other servers still accept this server
/// even if it misses the withdrawal of its CA.
async fn keep_key_recorded(issuer: &Issuer<'_>) {
    let Issuer { server, tls, node_name, .. } = *issuer;
    let [record, revocation] = node_topics(node_name);
    let mut changed = server.store.watch(&[record, revocation, current_ca_topic()]);
    let (mut certificates, mut backoff) = (tls.changes(), KEY_RECORDING_BACKOFF);
    loop {
        let key = installed_key(tls).filter(|_| !tls.uses_certificate_files());
        let key = key.map(|key| Digest::of(&key.public_key_der()));
        if let Some(op) = key.and_then(|key| server.read(|state| record_own_key(state, node_name, key))) {
            if let Err(error) = server.update_documents(vec![op]).await {
                tracing::debug!(%error, "could not record this server's key; retrying");
            }
            sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        tokio::select! {
            biased;
            () = &mut changed => {}
            () = certificates.next() => {}
        }
    }
}

/// Creates the built-in CA and this server's certificate now. During a reload, call this function before the server
/// starts to require certificates, so that the CA can still be replicated to the other servers.
///
/// # Errors
/// There is no leader, or the certificate cannot be issued.
pub async fn ensure_ca_and_issue_certificate(issuer: &Issuer<'_>) -> Result<(), OwnCertificateError> {
    let current = get_or_create_agent_ca(issuer.server).await.map_err(OwnCertificateError::CreateCa)?;
    let former = issuer.server.read(State::former_ca_records);
    issue_own_certificate(issuer, &CertificateInputs { current, former, revoked_servers: Vec::new() }).await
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

fn installed_key(tls: &AgentTls) -> Option<CertificateKeyPair> {
    CertificateKeyPair::of_pem(&tls.issued_key()?).ok()
}

/// Returns the key of the installed certificate (from an invitation, for example) or of the stored certificate.
/// Generates a new key if there is neither.
async fn own_key(issuer: &Issuer<'_>) -> Result<CertificateKeyPair, issue::IssueError> {
    if let Some(key) = installed_key(issuer.tls) {
        return Ok(key);
    }
    let Some(file) = issuer.data_dir.map(CertificateFile::for_server) else { return CertificateKeyPair::generate() };
    let stored = file.load_or_warn().await.and_then(|stored| CertificateKeyPair::of_pem(&stored.key).ok());
    stored.map_or_else(CertificateKeyPair::generate, Ok)
}

async fn issue_own_certificate(issuer: &Issuer<'_>, inputs: &CertificateInputs) -> Result<(), OwnCertificateError> {
    let read = |ca: &AgentCa| issue::SigningCa::read(ca.certificate.as_bytes(), ca.private_key.as_bytes());
    let (signer, current_ca, key) = (read(&inputs.current)?, &inputs.current.certificate, own_key(issuer).await?);
    let names = agent_certificate_names(issuer.node_name, true, issuer.server.datacenter, issuer.domain);
    let now_ms = issuer.server.env.clock.wall_ms();
    let validity = validity_from_now(now_ms, issuer.lifetime);
    let mut chain = signer.sign(&key.public_key_der(), &names, validity)? + current_ca.as_str();
    // Put the cross-signed certificates before the former CAs, because a verifier may use only the start of the chain
    // to build certification paths.
    for former in &inputs.former {
        chain.push_str(&read(&former.ca())?.cross_sign(&signer, validity)?);
    }
    let mut authority = current_ca.clone();
    for former in &inputs.former {
        let certificate = former.ca().certificate;
        // Send the former CA in the chain, because an invitation contains only the digest of its CA.
        chain.push_str(&certificate);
        // Add a withdrawn CA to the TLS trust store only if this server has no certificate files. `CertificatePolicy`
        // accepts a certificate from a withdrawn CA only if its key is recorded, but cannot enforce this rule if TLS
        // also trusts other CAs.
        if former.is_trusted(now_ms) || !issuer.tls.uses_certificate_files() {
            authority.push_str(&certificate);
        }
    }
    let mut issued = IssuedCertificate { chain, key: key.pem(), authority, holders: CaCoverage::InitialServers };
    issuer.tls.install_issued(issued.clone()).await?;
    if let Some(file) = issuer.data_dir.map(CertificateFile::for_server) {
        // The file must end with the current CA, because its last certificate is loaded as the trusted CA.
        if !issued.chain.ends_with(current_ca) {
            issued.chain.push_str(current_ca);
        }
        file.store_or_log_error(issued).await;
    }
    Ok(())
}
