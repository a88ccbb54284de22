//! Renews a client agent's certificate at half its lifetime, and stores the new certificate. With `auto_encrypt`, also
//! requests the agent's first certificate.
//!
//! The agent also renews when a server's gossip tags announce a new CA. The tag is only a hint: the server must still
//! authenticate with a chain that leads to the agent's CA.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::backoff::Backoff;
use agent_core::ca::invitation::Invitation;
use agent_core::ca::node_keys::CertificateRejection;
use agent_core::ca::pinned::PinnedCa;
use agent_core::ca::renewal::ValidityPeriod;
use agent_core::ca::rotation::CA_GOSSIP_TAG;
use agent_core::leader::reconcile::GossipPresence;
use agent_runtime::env::Env;
use agent_tls::{AgentTls, ConfigError, IssuedCertificate, PortTls, validity_of};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::sleep;

use super::RenewalTimer;
use super::certificate_file::CertificateFile;
use super::joining::{Credentials, EnrollError, Enrollee, redeem_invitation, renew_certificate, request_auto_encrypt};
use crate::acl::{AccessControl, TokenPurpose};
use crate::gossip::{GossipHandle, Roster, roster};

/// The backoff after a failed certificate request. The minimum backoff is also the shortest interval between renewals.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The delays between comparisons with the servers' clock, while this host's clock is behind its certificate.
const CLOCK_TEST_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// The delay before certificates are requested again, if a server issued one for RPC but none for HTTPS.
const HTTPS_CERTIFICATE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// After a CA rotation, agents spread their renewals over this duration multiplied by the number of gossip members.
const RENEWAL_JITTER_PER_MEMBER: Duration = Duration::from_millis(5);

/// The dependencies of the renewal loop.
pub struct Deps {
    /// The clock, network and random source.
    pub env: Env,
    /// This agent, as it describes itself in certificate requests.
    pub applicant: Enrollee,
    /// The datacenter.
    pub datacenter: String,
    /// The gossip handle, for finding servers.
    pub gossip: GossipHandle,
    /// The TLS configuration that uses the certificate.
    pub tls: Arc<AgentTls>,
    /// The TLS configuration of the HTTPS port, if `auto_encrypt` supplies its certificate.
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
        // Renew at once, because the stored HTTPS certificate may not cover the currently configured names. Use the
        // stored certificate until a server responds.
        wait = Duration::ZERO;
        if let Some(data_dir) = &deps.data_dir
            && let Some(stored) = CertificateFile::for_https(data_dir).load_or_warn().await
        {
            log_install_error(https.install_issued(stored).await);
        }
    }
    let mut backoff = BACKOFF;
    let mut announced = BTreeSet::new();
    let mut is_unchecked = !deps.tls.settings().asks_for_certificate;
    let mut may_be_reinvited = true;
    loop {
        let mut inviters = None;
        tokio::select! {
            biased;
            () = timer.wait(wait) => {}
            () = wait_for_new_ca(&deps, held.as_ref(), &announced) => {}
            () = wait_for_certificate_rejection(&deps, held.as_ref()), if is_unchecked => {}
            servers = wait_for_rejection_by_inviters(&deps, held.as_ref()), if may_be_reinvited => inviters = Some(servers),
            () = wait_for_server_clock_correction(&deps, held.as_ref()) => {}
        }
        (timer, announced, is_unchecked) = (RenewalTimer::start(env), announced_cas(&deps.gossip.roster()), false);
        let servers = tokio::select! {
            biased;
            servers = wait_for_live_servers(&deps, held.as_ref()), if inviters.is_none() => servers,
            servers = wait_for_rejection_by_inviters(&deps, held.as_ref()), if inviters.is_none() && may_be_reinvited => servers,
            else => inviters.unwrap_or_default(),
        };
        may_be_reinvited = false;
        match request_certificate(&deps, servers, held.as_ref()).await.and_then(|issued| check_dates(issued, env)) {
            Ok(issued) => {
                install_certificates(&deps, &issued).await;
                let periods = issued.https.iter().chain([&issued.agent]).map(validity_period);
                let due =
                    periods.map(|period| period.renewal_delay_after_issuance(env.clock.wall_ms(), env.random.u64()));
                backoff.reset();
                wait = due.min().unwrap_or_default().max(backoff.delay());
                if deps.https.is_some() && issued.https.is_none() {
                    tracing::warn!(
                        "the server issued no HTTPS certificate for this agent: check the server's log and version"
                    );
                    wait = wait.min(HTTPS_CERTIFICATE_RETRY_DELAY);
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

/// Returns the fingerprints of the CAs that members advertise.
fn announced_cas(roster: &Roster) -> BTreeSet<String> {
    roster.members.iter().filter_map(|member| member.profile.tags.get(CA_GOSSIP_TAG)).map(str::to_owned).collect()
}

/// Returns the fingerprint of the CA that issued a certificate.
fn issuer_fingerprint(held: Option<&IssuedCertificate>) -> Option<String> {
    Some(PinnedCa::new(&CertificateDer::from_pem_slice(held?.authority.as_bytes()).ok()?).fingerprint())
}

/// Waits until a gossip member's tags advertise a new CA: one that did not issue `held`, and is not in `handled`.
/// `handled` holds the fingerprints of the CAs that were already advertised at the last renewal attempt.
async fn wait_for_new_ca(deps: &Deps, held: Option<&IssuedCertificate>, handled: &BTreeSet<String>) {
    let own = issuer_fingerprint(held);
    let mut roster = deps.gossip.roster();
    while announced_cas(&roster).difference(handled).all(|ca| Some(ca) == own.as_ref()) {
        roster = deps.gossip.wait_for_roster_change(roster.version).await;
    }
    let spread = RENEWAL_JITTER_PER_MEMBER * u32::try_from(roster.members.len()).unwrap_or(u32::MAX);
    // Each newly advertised CA triggers a renewal, and gossip tags can be forged. Wait at least the minimum backoff to
    // limit the rate of renewals.
    sleep(BACKOFF.delay() + spread.mul_f64((deps.env.random.u64() % 1000) as f64 / 1000.0)).await;
}

/// Tests whether the servers still accept this agent's stored certificate, `held`. The test is a renewal request, and
/// any certificate that it returns is discarded. Resolves if the servers reject `held`, if they have a new CA, or if
/// their clocks show that it is due for renewal. Otherwise the future never resolves.
///
/// An operator may have revoked this agent, and then configured it with a new invitation. This test makes the agent use
/// that invitation right after startup. If `held` was stored by lictor 0.7, the request also lets the servers record
/// the agent's key.
async fn wait_for_certificate_rejection(deps: &Deps, held: Option<&IssuedCertificate>) {
    let mut backoff = BACKOFF;
    while let Some(held) = held {
        match renew_certificate(&deps.env, &deps.applicant, wait_for_live_servers(deps, Some(held)).await, held).await {
            Ok(issued) if validity_period(held).is_past_half(validity_period(&issued.agent).issued_ms()) => return,
            Ok(issued) if issued.agent.authority == held.authority => break,
            Ok(_) => return,
            Err(EnrollError::Rejected(reason)) if is_certificate_rejection(&reason) => return,
            Err(error) => tracing::debug!(%error, "could not test this agent's certificate; retrying"),
        }
        sleep(backoff.next_delay()).await;
    }
    std::future::pending().await
}

/// Returns the servers of the configured invitation if they reject `held` while gossip shows no server. A revoked agent
/// that is invited again has a former gossip key, so it finds no server until it has redeemed the invitation.
async fn wait_for_rejection_by_inviters(deps: &Deps, held: Option<&IssuedCertificate>) -> Vec<SocketAddr> {
    let endpoints =
        deps.invitation.iter().filter(|invitation| !invitation.is_site).flat_map(|invitation| &invitation.servers);
    let servers: Vec<_> = endpoints.map(|server| SocketAddr::new(server.address, server.server_port)).collect();
    let mut backoff = BACKOFF;
    while let Some(held) = held.filter(|_| !servers.is_empty()) {
        tokio::select! {
            biased;
            _ = wait_for_live_servers(deps, Some(held)) => break,
            () = sleep(backoff.next_delay()) => {}
        }
        match Box::pin(renew_certificate(&deps.env, &deps.applicant, servers.clone(), held)).await {
            Ok(_) => break,
            Err(EnrollError::Rejected(reason)) if is_certificate_rejection(&reason) => return servers,
            Err(error) => tracing::debug!(%error, "could not test this agent's certificate; retrying"),
        }
    }
    std::future::pending().await
}

/// Resolves when the servers' clock has been set back to before the start of `held`.
///
/// A certificate that is not valid yet usually shows that this host's clock is slow. But the issuer's clock may have
/// been ahead instead, and once that is corrected, the servers reject the certificate.
async fn wait_for_server_clock_correction(deps: &Deps, held: Option<&IssuedCertificate>) {
    let from_ms = held.map(validity_period).unwrap_or_default().from_ms;
    let mut backoff = CLOCK_TEST_BACKOFF;
    while let Some(held) = held.filter(|_| deps.env.clock.wall_ms() < from_ms) {
        sleep(backoff.next_delay()).await;
        let servers = wait_for_live_servers(deps, Some(held)).await;
        let issued = renew_certificate(&deps.env, &deps.applicant, servers, held).await;
        if issued.is_ok_and(|issued| validity_period(&issued.agent).issued_ms() < from_ms) {
            return;
        }
    }
    std::future::pending().await
}

/// Whether a server's error, which the wire format carries as a string, is a [`CertificateRejection`].
fn is_certificate_rejection(reason: &str) -> bool {
    [CertificateRejection::Revoked, CertificateRejection::WithdrawnCa].iter().any(|known| known.to_string() == reason)
}

/// Why this agent has no new certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Request(EnrollError),
    #[error("cannot request a certificate for this agent because auto_encrypt.tls is no longer set")]
    NoCredential,
    #[error("the new certificate has expired: check the clocks of this host and the servers")]
    InvalidDates,
}

/// Requests a certificate with each credential that this agent has, in turn. Returns the first error if no credential
/// is accepted.
async fn request_certificate(
    deps: &Deps,
    servers: Vec<SocketAddr>,
    held: Option<&IssuedCertificate>,
) -> Result<Credentials, RenewalError> {
    let Deps { env, applicant, tls, .. } = deps;
    let settings = tls.settings();
    let mut errors = Vec::new();
    if settings.asks_for_certificate {
        let https = deps.https.is_some().then_some(settings.alternative_names);
        let token = deps.access.configured_token(TokenPurpose::Agent).unwrap_or_default();
        match request_auto_encrypt(env, applicant, servers.clone(), tls, token, https).await {
            Ok(issued) => return Ok(issued),
            Err(error) => errors.push(error),
        }
    }
    if let Some(held) = held {
        match renew_certificate(env, applicant, servers, held).await {
            Ok(issued) => return Ok(issued),
            Err(error) => errors.push(error),
        }
    }
    if let Some(invitation) = &deps.invitation
        && let Ok(issued) = redeem_invitation(env, applicant, invitation).await
    {
        return Ok(issued);
    }
    Err(errors.into_iter().next().map_or(RenewalError::NoCredential, RenewalError::Request))
}

/// Waits until the gossip pool has a live server, and returns the addresses of the live servers.
///
/// Servers that advertise a different CA than the issuer of `held` come first. After a CA rotation, these servers are
/// the better choice. A server that still advertises the old CA might have been revoked, because revoked servers never
/// learn of a rotation.
async fn wait_for_live_servers(deps: &Deps, held: Option<&IssuedCertificate>) -> Vec<SocketAddr> {
    let own = issuer_fingerprint(held);
    loop {
        let known = deps.gossip.roster();
        let servers = roster::servers_in_datacenter(&known, &deps.datacenter).into_iter().map(|found| found.server);
        let mut alive: Vec<_> = servers.filter(|server| server.presence == GossipPresence::Alive).collect();
        let ca_of = |name: &str| {
            known.members.iter().find(|member| *member.profile.name == *name)?.profile.tags.get(CA_GOSSIP_TAG)
        };
        alive.compact_sort_by_cached_key(|server| ca_of(&server.name).is_none_or(|ca| Some(ca) == own.as_deref()));
        if !alive.is_empty() {
            return alive.into_iter().map(|server| server.address).collect();
        }
        deps.gossip.wait_for_roster_change(known.version).await;
    }
}

/// Returns the validity period of a certificate. The period is empty if the certificate cannot be parsed.
fn validity_period(certificate: &IssuedCertificate) -> ValidityPeriod {
    let (from_ms, until_ms) = validity_of(&certificate.chain).unwrap_or_default();
    ValidityPeriod { from_ms, until_ms }
}

/// Rejects a new certificate that has expired, so that a server with a slow clock cannot replace a working certificate.
/// One that is not valid yet shows that this host's clock is slow.
fn check_dates(issued: Credentials, env: &Env) -> Result<Credentials, RenewalError> {
    match env.clock.wall_ms() < validity_period(&issued.agent).until_ms {
        true => Ok(issued),
        false => Err(RenewalError::InvalidDates),
    }
}

/// Stores the certificates, and presents them from now on.
async fn install_certificates(deps: &Deps, issued: &Credentials) {
    if let Some(data_dir) = &deps.data_dir {
        CertificateFile::for_agent(data_dir).store_or_log_error(issued.agent.clone()).await;
        if let Some(https) = &issued.https {
            CertificateFile::for_https(data_dir).store_or_log_error(https.clone()).await;
        }
    }
    log_install_error(deps.tls.install_issued_certificate(issued.agent.clone()).await);
    if let (Some(port), Some(https)) = (&deps.https, &issued.https) {
        log_install_error(port.install_issued(https.clone()).await);
    }
}

fn log_install_error(installed: Result<(), ConfigError>) {
    if let Err(error) = installed {
        tracing::error!(%error, "could not load this agent's new certificate");
    }
}
