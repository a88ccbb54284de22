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
use agent_core::ca::node_keys::{node_topics, record_server_key_op};
use agent_core::ca::renewal::{ValidityPeriod, jittered_half_lifetime};
use agent_core::ca::rotation::{FormerCa, current_ca_topic};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::issue::CertificateKeyPair;
use agent_tls::{AgentTls, CaRolloutStatus, IssuedCertificate, issue, validity_of};
use tokio::time::{Instant, sleep};

use crate::Server;

/// The retry delay after the CA could not be written to the Raft log.
pub(super) const CA_WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay between two attempts to record the server's key.
const RECORD_KEY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// How long a server may lack a certificate before logging an error. This is long enough for a one-server cluster to
/// issue its certificate.
const MISSING_CERTIFICATE_LOG_DELAY: Duration = Duration::from_secs(5);

/// How often the error about a missing certificate is repeated.
const MISSING_CERTIFICATE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The components that a server needs to issue its own certificate.
pub struct Issuer<'a> {
    /// This server's access to the replicated state, which holds the CA.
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
    Issue(#[from] issue::IssuanceError),
    /// The TLS configuration rejected the certificate.
    #[error(transparent)]
    Install(#[from] agent_tls::ConfigError),
}

/// The state from which a server's certificate is built. The certificate is issued again when this state changes.
#[derive(PartialEq, Eq)]
struct CertificateInputs {
    current: AgentCa,
    former: Vec<FormerCa>,
    /// The revoked servers that know the current CA's private key.
    ///
    /// The list does not go into the certificate. It is here so that a revocation makes this server issue itself a new
    /// certificate, which reopens all its connections. Otherwise a revoked server could receive the next CA over a
    /// connection that is still open.
    revoked_servers: Vec<String>,
}

impl CertificateInputs {
    fn from_state(state: &State) -> Option<CertificateInputs> {
        let is_server = |node: &String| state.is_recorded_as_server(node) == Some(true);
        let revoked_servers = state.expelled_nodes().into_iter().filter(is_server).collect();
        Some(CertificateInputs { current: state.agent_ca()?, former: state.former_ca_records(), revoked_servers })
    }

    /// Returns the certificate chain of a server.
    fn sign(
        &self,
        key: &CertificateKeyPair,
        (node, datacenter, domain): (&str, &str, &str),
        validity: issue::Validity,
    ) -> Result<String, OwnCertificateError> {
        let signer = read_ca(&self.current)?;
        let current_ca = &self.current.certificate;
        let names = agent_certificate_names(node, true, datacenter, domain);
        let mut chain = signer.sign(&key.public_key_der(), &names, validity)? + current_ca.as_str();
        // Put the cross-signed certificates before the former CAs, because some verifiers consider only the start of the
        // chain when they build certification paths.
        chain.push_str(&cross_sign_by_former_cas(&self.former, &signer, validity)?);
        for former in &self.former {
            // Send the former CA's certificate in the TLS handshake too. An agent may join with an invitation from before
            // the CA rotation. That invitation has only a digest of the former CA, so the agent must find the CA's full
            // certificate in this chain.
            chain.push_str(&former.ca().certificate);
        }
        Ok(chain)
    }
}

fn read_ca(ca: &AgentCa) -> Result<issue::SigningCa, issue::ParseError> {
    issue::SigningCa::read(ca.certificate.as_bytes(), ca.private_key.as_bytes())
}

/// Returns the PEM certificates with which a peer that trusts only a former CA accepts what `signer` has issued.
/// Each is one step from `signer`, so that an agent that has withdrawn one CA needs none of its certificates.
fn cross_sign_by_former_cas(
    former: &[FormerCa],
    signer: &issue::SigningCa,
    validity: issue::Validity,
) -> Result<String, OwnCertificateError> {
    former.iter().map(|former| Ok(read_ca(&former.ca())?.cross_sign(signer, validity)?)).collect()
}

/// Returns such certificates for HTTPS clients. They form a single path, because OpenSSL tries no second issuer.
///
/// # Errors
/// A former CA is invalid.
pub fn path_through_former_cas(
    former: &[FormerCa],
    signer: &issue::SigningCa,
    validity: issue::Validity,
) -> Result<String, OwnCertificateError> {
    let issuers = former.iter().map(|former| read_ca(&former.ca())).collect::<Result<Vec<_>, _>>()?;
    let subjects = std::iter::once(signer).chain(&issuers);
    issuers.iter().zip(subjects).map(|(issuer, subject)| Ok(issuer.cross_sign(subject, validity)?)).collect()
}

/// Issues and renews this server's certificate. Also keeps the digest of the server's public key in the replicated
/// state. Runs until the future is dropped.
pub async fn run(issuer: &Issuer<'_>, policy: &CertificatePolicy) {
    tokio::join!(renew_periodically(issuer, policy), keep_server_key_recorded(issuer));
}

async fn renew_periodically(issuer: &Issuer<'_>, policy: &CertificatePolicy) {
    let mut stored = StoredCertificate::FromEarlierRun;
    loop {
        let timer = RenewalTimer::start(issuer.server.env);
        let is_provisional = policy.uses_provisional_ca_state();
        let inputs = policy.read_state(CertificateInputs::from_state);
        if let Some(inputs) = &inputs
            && let Err(error) = issue_own_certificate(issuer, inputs, &mut stored).await
        {
            tracing::error!(%error, "this server could not issue a certificate for itself");
        }
        let renewal = inputs.as_ref().map(|_| jittered_half_lifetime(issuer.lifetime, issuer.server.env.random.u64()));
        let lacks_ca = issuer.server.read(State::agent_ca).is_none();
        tokio::select! {
            biased;
            () = wait_until_reissue_needed(issuer, policy, inputs.as_ref()) => {}
            () = wait_until_caught_up(issuer.server), if is_provisional => policy.switch_to_replicated_state(),
            () = create_ca_when_needed(issuer), if lacks_ca => {}
            () = timer.wait(renewal.unwrap_or_default()), if renewal.is_some() => {}
        }
    }
}

async fn wait_until_reissue_needed(issuer: &Issuer<'_>, policy: &CertificatePolicy, used: Option<&CertificateInputs>) {
    let mut changed = issuer.server.store.watch(&[Collection::Authority, Collection::Revocation].map(Topic::documents));
    while policy.read_state(CertificateInputs::from_state).as_ref() == used {
        (&mut changed).await;
    }
}

async fn wait_until_caught_up(server: Server<'_>) {
    while !server.consensus.has_leader() || server.barrier().await.is_err() {
        sleep(CA_WRITE_RETRY_DELAY).await;
    }
}

/// Keeps the digest of this server's public key in the replicated state. The other servers can then recognize this
/// server by its key. That is needed if the server's CA is withdrawn while the server is offline.
async fn keep_server_key_recorded(issuer: &Issuer<'_>) {
    let Issuer { server, tls, node_name, .. } = *issuer;
    let [record, revocation] = node_topics(node_name);
    let mut changed = server.store.watch(&[record, revocation, current_ca_topic()]);
    let mut certificates = tls.subscribe_to_changes();
    let mut backoff = RECORD_KEY_BACKOFF;
    loop {
        let key = installed_key(tls).filter(|_| !tls.uses_certificate_files());
        let key = key.map(|key| Digest::of(&key.public_key_der()));
        if let Some(op) = key.and_then(|key| server.read(|state| record_server_key_op(state, node_name, key))) {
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
            () = certificates.changed() => {}
        }
    }
}

/// Creates the built-in CA and this server's certificate now.
///
/// A reload can turn on certificate verification. Call this function before applying such a reload. The other servers
/// have no certificates yet, and need the CA to issue their own. The CA must be replicated to them first, because after
/// the reload this server rejects servers without a certificate.
///
/// # Errors
/// There is no leader, or the certificate cannot be issued.
pub async fn ensure_ca_and_issue_certificate(issuer: &Issuer<'_>) -> Result<(), OwnCertificateError> {
    let current = get_or_create_agent_ca(issuer.server).await.map_err(OwnCertificateError::CreateCa)?;
    let former = issuer.server.read(State::former_ca_records);
    let inputs = CertificateInputs { current, former, revoked_servers: Vec::new() };
    issue_own_certificate(issuer, &inputs, &mut StoredCertificate::FromEarlierRun).await
}

/// Waits until the TLS settings need the built-in CA, and then creates the CA unless it exists. Retries until that
/// succeeds.
async fn create_ca_when_needed(issuer: &Issuer<'_>) {
    let mut changes = issuer.tls.subscribe_to_changes();
    let mut report_at = Instant::now() + MISSING_CERTIFICATE_LOG_DELAY;
    loop {
        if !issuer.tls.settings().needs_built_in_ca() {
            changes.changed().await;
            continue;
        }
        if issuer.server.consensus.has_leader() {
            match get_or_create_agent_ca(issuer.server).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "could not create the built-in CA; retrying"),
            }
        }
        if Instant::now() >= report_at
            && issuer.tls.settings().has_verify_setting_without_files()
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
    CertificateKeyPair::from_pem(&tls.issued_certificate_key()?).ok()
}

/// Returns the key of the certificate that TLS currently uses (from an invitation, for example), or else of the
/// certificate in the data directory. Generates a new key if there is neither.
async fn load_or_generate_key(issuer: &Issuer<'_>) -> Result<CertificateKeyPair, issue::IssuanceError> {
    if let Some(key) = installed_key(issuer.tls) {
        return Ok(key);
    }
    let Some(file) = issuer.data_dir.map(CertificateFile::for_server) else { return CertificateKeyPair::generate() };
    let stored = file.load_or_warn().await.and_then(|stored| CertificateKeyPair::from_pem(&stored.key).ok());
    stored.map_or_else(CertificateKeyPair::generate, Ok)
}

/// A clock that is behind after a restart has lost its time. One that goes back while the agent runs is being corrected.
#[derive(PartialEq)]
enum StoredCertificate {
    FromEarlierRun,
    FromThisRun,
}

async fn issue_own_certificate(
    issuer: &Issuer<'_>,
    inputs: &CertificateInputs,
    origin: &mut StoredCertificate,
) -> Result<(), OwnCertificateError> {
    let current_ca = &inputs.current.certificate;
    let key = load_or_generate_key(issuer).await?;
    let file = issuer.data_dir.map(CertificateFile::for_server);
    let stored = match &file {
        Some(file) => file.load_or_warn().await,
        None => None,
    };
    let now_ms = issuer.server.env.clock.wall_ms();

    // After a clock was set back, the certificate must be valid both by that clock and by those of the other agents.
    let earlier = stored.as_ref().and_then(|stored| validity_of(&stored.chain));
    let earlier = earlier.map(|(from_ms, until_ms)| ValidityPeriod { from_ms, until_ms });
    let earlier =
        earlier.filter(|earlier| *origin == StoredCertificate::FromEarlierRun && earlier.shows_slow_clock(now_ms));
    let mut validity = validity_from_now(now_ms, issuer.lifetime);
    validity.until_ms = validity.until_ms.max(earlier.unwrap_or_default().until_ms);
    let chain = inputs.sign(&key, (issuer.node_name, issuer.server.datacenter, issuer.domain), validity)?;
    let mut authority = current_ca.clone();
    for former in &inputs.former {
        let certificate = former.ca().certificate;
        // A former CA is either still trusted, or withdrawn. A trusted one always goes into the TLS trust store.
        //
        // A withdrawn one normally does too, because its certificates stay valid for the node keys that are recorded in
        // the replicated state. `CertificatePolicy` rejects all other keys after the handshake.
        //
        // That does not work with certificate files: the policy would mistake the withdrawn CA for a CA from a file. So
        // with certificate files, leave a withdrawn CA out.
        if former.is_trusted(now_ms) || !issuer.tls.uses_certificate_files() {
            authority.push_str(&certificate);
        }
    }
    let mut issued = IssuedCertificate { chain, key: key.pem(), authority, holders: CaRolloutStatus::InitialServers };
    issuer.tls.install_backdated_certificate(issued.clone(), earlier.unwrap_or_default().from_ms).await?;
    // The stored certificate is the only record of the time that has passed.
    let keeps_stored = earlier.is_some() && stored.is_some_and(|stored| stored.chain.ends_with(current_ca));
    if let Some(file) = file.filter(|_| !keeps_stored) {
        *origin = StoredCertificate::FromThisRun;
        // The file must end with the current CA, because its last certificate is loaded as the trusted CA.
        if !issued.chain.ends_with(current_ca) {
            issued.chain.push_str(current_ca);
        }
        file.store_or_log_error(issued).await;
    }
    Ok(())
}

/// Issues a certificate with a new key for a server whose Raft node does not work. `names` are its node name, datacenter
/// and domain. Returns `None` if `state` has no CA.
///
/// # Errors
/// The CA is invalid.
pub fn issue_without_raft(
    state: &State,
    names: (&str, &str, &str),
    now_ms: u64,
    lifetime: Duration,
) -> Result<Option<IssuedCertificate>, OwnCertificateError> {
    let Some(inputs) = CertificateInputs::from_state(state) else { return Ok(None) };
    let key = CertificateKeyPair::generate()?;
    let mut chain = inputs.sign(&key, names, validity_from_now(now_ms, lifetime))?;
    let authority = inputs.current.certificate;
    if !chain.ends_with(&authority) {
        chain.push_str(&authority);
    }
    Ok(Some(IssuedCertificate { chain, key: key.pem(), authority, holders: CaRolloutStatus::AllServers }))
}
