//! Renews a client agent's certificate at half its lifetime, and stores the new certificate. With `auto_encrypt`, also
//! requests the agent's first certificate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::ca::invitation::Invitation;
use agent_core::ca::renewal::ValidityPeriod;
use agent_core::leader::reconcile::Presence;
use agent_runtime::env::Env;
use agent_tls::{AgentTls, ConfigError, IssuedCertificate, PortTls, validity_of};

use super::RenewalTimer;
use super::certificate_file::CertificateFile;
use super::joining::{
    ClockBehindPolicy, Credentials, EnrollError, Enrollee, redeem_invitation, renew, request_auto_encrypt,
};
use crate::acl::{AccessControl, TokenUse};
use crate::gossip::{GossipHandle, roster};

/// The backoff after a failed certificate request. The minimum backoff is also the shortest interval between renewals.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The retry delay after a server issued a certificate for RPC but none for HTTPS.
const HTTPS_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The dependencies of the renewal loop.
pub struct Deps {
    /// The clock, network and random source.
    pub env: Env,
    /// This agent's identity.
    pub applicant: Enrollee,
    /// The datacenter.
    pub datacenter: String,
    /// The gossip handle, for finding servers.
    pub gossip: GossipHandle,
    /// The TLS configuration that uses the certificate.
    pub tls: Arc<AgentTls>,
    /// The HTTPS port, if `auto_encrypt` supplies its certificate.
    pub https: Option<Arc<PortTls>>,
    /// The source of the agent token.
    pub access: Arc<AccessControl>,
    /// Where certificates are stored.
    pub data_dir: Option<PathBuf>,
    /// The invitation that the agent was started with. A new invitation lets a revoked agent rejoin.
    pub invitation: Option<Invitation>,
}

/// Renews the certificate `held` periodically. If `held` is `None`, first requests a certificate.
pub async fn run(deps: Deps, mut held: Option<IssuedCertificate>) {
    let env = &deps.env;
    let mut timer = RenewalTimer::start(env);
    let mut wait = held
        .as_ref()
        .map(validity_period)
        .unwrap_or_default()
        .renewal_delay_at_startup(env.clock.wall_ms(), env.random.u64());
    if let Some(https) = &deps.https {
        // Use the stored certificate until a server responds. The configured names may have changed since it was
        // issued.
        wait = Duration::ZERO;
        if let Some(data_dir) = &deps.data_dir
            && let Some(stored) = CertificateFile::for_https(data_dir).load_or_warn().await
        {
            log_install_error(https.install_issued(stored).await);
        }
    }
    let mut backoff = BACKOFF;
    loop {
        timer.wait(wait).await;
        timer = RenewalTimer::start(env);
        match request_certificate(&deps, held.as_ref()).await.and_then(|issued| check_dates(issued, env)) {
            Ok(issued) => {
                install(&deps, &issued).await;
                let periods = issued.https.iter().chain([&issued.agent]).map(validity_period);
                let due = periods.map(|period| period.delay_after_renewal(env.clock.wall_ms(), env.random.u64()));
                backoff.reset();
                wait = due.min().unwrap_or_default().max(backoff.delay());
                if deps.https.is_some() && issued.https.is_none() {
                    tracing::warn!(
                        "the server issued no HTTPS certificate for this agent: check the server's log and version"
                    );
                    wait = wait.min(HTTPS_RETRY_DELAY);
                }
                held = Some(issued.agent);
            }
            Err(error) => {
                tracing::warn!(%error, "could not get a certificate for this agent; retrying");
                wait = backoff.next_delay();
            }
        }
    }
}

/// Why this agent has no new certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Request(EnrollError),
    #[error("cannot request a certificate for this agent because auto_encrypt.tls is no longer set")]
    NoCredential,
    #[error("the new certificate has expired or is not yet valid: check the clocks of this host and the servers")]
    InvalidDates,
}

/// Requests a certificate with each credential that this agent has, in turn. Returns the first error if no credential
/// is accepted.
async fn request_certificate(deps: &Deps, held: Option<&IssuedCertificate>) -> Result<Credentials, RenewalError> {
    let Deps { env, applicant, tls, .. } = deps;
    let servers = wait_for_live_servers(deps).await;
    let (settings, mut errors) = (tls.settings(), Vec::new());
    if settings.asks_for_certificate {
        let https = deps.https.is_some().then_some(settings.alternative_names);
        let token = deps.access.configured_token(TokenUse::Agent).unwrap_or_default();
        match request_auto_encrypt(env, applicant, servers.clone(), tls, token, https).await {
            Ok(issued) => return Ok(issued),
            Err(error) => errors.push(error),
        }
    }
    if let Some(held) = held {
        match renew(env, applicant, servers, held).await {
            Ok(issued) => return Ok(issued),
            Err(error) => errors.push(error),
        }
    }
    if let Some(invitation) = &deps.invitation
        && let Ok(issued) = redeem_invitation(env, applicant, invitation, ClockBehindPolicy::Fail).await
    {
        return Ok(issued);
    }
    Err(errors.into_iter().next().map_or(RenewalError::NoCredential, RenewalError::Request))
}

/// Waits until the gossip pool has a live server, and returns the addresses of the live servers.
async fn wait_for_live_servers(deps: &Deps) -> Vec<SocketAddr> {
    loop {
        let known = deps.gossip.roster();
        let servers = roster::servers_in_datacenter(&known, &deps.datacenter).into_iter().map(|found| found.server);
        let alive: Vec<_> =
            servers.filter(|server| server.presence == Presence::Alive).map(|server| server.address).collect();
        if !alive.is_empty() {
            return alive;
        }
        deps.gossip.roster_changed(known.version).await;
    }
}

/// Returns the validity period of a certificate. The period is empty if the certificate cannot be parsed.
fn validity_period(certificate: &IssuedCertificate) -> ValidityPeriod {
    let (from_ms, until_ms) = validity_of(&certificate.chain).unwrap_or_default();
    ValidityPeriod { from_ms, until_ms }
}

/// Rejects a new certificate that is not valid now, so that a server with a wrong clock cannot replace a working
/// certificate.
fn check_dates(issued: Credentials, env: &Env) -> Result<Credentials, RenewalError> {
    match validity_period(&issued.agent).contains(env.clock.wall_ms()) {
        true => Ok(issued),
        false => Err(RenewalError::InvalidDates),
    }
}

/// Stores the certificates, and presents them from now on.
async fn install(deps: &Deps, issued: &Credentials) {
    if let Some(data_dir) = &deps.data_dir {
        CertificateFile::for_agent(data_dir).store_or_log_error(issued.agent.clone()).await;
        if let Some(https) = &issued.https {
            CertificateFile::for_https(data_dir).store_or_log_error(https.clone()).await;
        }
    }
    log_install_error(deps.tls.install_issued(issued.agent.clone()).await);
    if let (Some(port), Some(https)) = (&deps.https, &issued.https) {
        log_install_error(port.install_issued(https.clone()).await);
    }
}

fn log_install_error(installed: Result<(), ConfigError>) {
    if let Err(error) = installed {
        tracing::error!(%error, "could not load this agent's new certificate");
    }
}
