//! The requesting side of enrollment. An agent requests a certificate with an invitation, with `auto_encrypt`, or with
//! its previous certificate.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use agent_raft::ReadError;
use agent_runtime::env::Env;
use agent_runtime::silence::{self, bounded_timeout};
use agent_tls::issue::{CertificateKeyPair, IssuanceError};
use agent_tls::{AgentTls, CaRolloutStatus, IssuedCertificate, PinnedCaError, connect_with_pinned_ca, validity_of};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};

use super::{EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential};
use crate::rpc::{CallError, enroll};

/// The time limit for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The agent that requests a certificate.
#[derive(Clone, Debug)]
pub struct Enrollee {
    /// The node name.
    pub node: String,
    /// Whether the agent is a server.
    pub server: bool,
    /// The name in a server's certificate, such as `server.dc1.consul`.
    pub server_name: String,
}

/// The credentials that a server has issued.
pub struct Credentials {
    /// The certificate for RPC.
    pub agent: IssuedCertificate,
    /// The certificate for HTTPS, if the agent requested it.
    pub https: Option<IssuedCertificate>,
    /// The gossip keys. The list is empty in a response to an ordinary `auto_encrypt` request.
    pub gossip_keys: Vec<String>,
    /// At a site, the fingerprint of each hub's CA, by hub name.
    pub hub_cas: BTreeMap<String, String>,
}

/// Why a certificate request failed.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// A key cannot be generated, parsed or used to sign.
    #[error(transparent)]
    Key(#[from] IssuanceError),
    /// The request cannot be encoded.
    #[error(transparent)]
    Encode(serde_json::Error),
    /// There is no server to send the request to.
    #[error("no known servers")]
    NoServers,
    /// No server responded.
    #[error("no server responded to the certificate request: {}", reasons.join("; "))]
    Unreachable {
        /// The address and the error of each server.
        reasons: Vec<String>,
    },
    /// A server rejected the request, with this message.
    #[error("{0}")]
    Rejected(String),
    /// The response is malformed.
    #[error("could not decode the server's response: {0}")]
    Decode(serde_json::Error),
    /// A CA certificate is not valid PEM.
    #[error("could not parse the CA certificate: {0}")]
    InvalidCa(pem::Error),
}

/// Redeems an invitation at one of the servers that the invitation lists.
///
/// # Errors
/// A server rejected the request, or all servers failed.
pub async fn redeem_invitation(
    env: &Env,
    applicant: &Enrollee,
    invitation: &Invitation,
) -> Result<Credentials, EnrollError> {
    let key = CertificateKeyPair::generate()?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public_key_der()),
        invitation: Some(InvitationCredential { id: invitation.id, secret: invitation.secret }),
        ..EnrollRequest::default()
    };
    let servers = invitation.servers.iter().map(|server| SocketAddr::new(server.address, server.server_port));
    let servers: Vec<SocketAddr> = servers.collect();
    let trust = ServerVerification::PinnedCa(invitation.authority, 0);
    request_certificate_from_any_server(env, applicant, servers, trust, &key, &request).await
}

/// Requests a certificate without an invitation (`auto_encrypt`).
///
/// # Errors
/// A server rejected the request, or all servers failed.
pub(crate) async fn request_auto_encrypt(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    tls: &AgentTls,
    token: String,
    https: Option<AlternativeNames>,
) -> Result<Credentials, EnrollError> {
    let key = CertificateKeyPair::generate()?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public_key_der()),
        token,
        https,
        ..EnrollRequest::default()
    };
    request_certificate_from_any_server(env, applicant, servers, ServerVerification::Configured(tls), &key, &request)
        .await
}

/// Requests the gossip keys that have replaced `former_key`, with the token of an `auto_encrypt` client.
///
/// # Errors
/// The server rejected the request, or failed.
pub(crate) async fn request_keys_with_token(
    env: &Env,
    applicant: &Enrollee,
    server: SocketAddr,
    tls: &AgentTls,
    token: String,
    former_key: String,
) -> Result<Credentials, EnrollError> {
    // The certificate is discarded, so the servers must not record another key for this node.
    let key = match tls.issued_certificate() {
        Some(held) => CertificateKeyPair::from_pem(&held.key)?,
        None => CertificateKeyPair::generate()?,
    };
    let request = EnrollRequest {
        node: applicant.node.clone(),
        public_key: STANDARD.encode(key.public_key_der()),
        token,
        former_gossip_key: Some(former_key),
        ..EnrollRequest::default()
    };
    request_certificate_from_any_server(env, applicant, [server], ServerVerification::Configured(tls), &key, &request)
        .await
}

/// How a server is verified.
#[derive(Clone, Copy)]
enum ServerVerification<'a> {
    /// Verifies the server against the CA that has this digest. The time is known to have passed.
    PinnedCa(Digest, UnixMs),
    /// Verifies the server with the agent's TLS settings.
    Configured(&'a AgentTls),
}

/// Renews a certificate. The key stays the same, because the servers have recorded it.
///
/// # Errors
/// A server rejected the request, or all servers failed.
pub async fn renew_certificate(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    held: &IssuedCertificate,
) -> Result<Credentials, EnrollError> {
    let key = CertificateKeyPair::from_pem(&held.key)?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public_key_der()),
        invitation: None,
        renewal: Some(RenewalCredential {
            certificate: held.chain.clone(),
            signature: STANDARD.encode(key.sign(&key.public_key_der())?),
            accepts_new_ca: true,
        }),
        ..EnrollRequest::default()
    };
    let (last_known_ms, _) = validity_of(&held.chain).unwrap_or_default();
    let trust = ServerVerification::PinnedCa(certificate_digest(&held.authority)?, last_known_ms);
    request_certificate_from_any_server(env, applicant, servers, trust, &key, &request).await
}

/// Why a connection to one server failed.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Network(#[from] io::Error),
    #[error(transparent)]
    PinnedTls(#[from] PinnedCaError),
    #[error(transparent)]
    ConfiguredTls(#[from] agent_tls::ConnectError),
    #[error("the connection attempt timed out")]
    Timeout,
}

async fn request_certificate_from_any_server(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    trust: ServerVerification<'_>,
    key: &CertificateKeyPair,
    request: &EnrollRequest,
) -> Result<Credentials, EnrollError> {
    let request = serde_json::to_vec(request).map_err(EnrollError::Encode)?;
    let mut reasons = Vec::new();
    for server in servers {
        let connecting = async {
            let (authority, last_known_ms) = match trust {
                ServerVerification::Configured(tls) => {
                    return Ok(tls.connect_anonymously(&*env.network, server).await?);
                }
                ServerVerification::PinnedCa(authority, last_known_ms) => (authority, last_known_ms),
            };
            let stream = silence::connect(&*env.network, server).await?;
            Ok(connect_with_pinned_ca(stream, authority, &applicant.server_name, env.clock.clone(), last_known_ms)
                .await?)
        };
        let stream = bounded_timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or(Err(ConnectError::Timeout));
        let answer = match stream {
            Ok(stream) => enroll(stream, request.clone().into()).await,
            Err(error) => Err(CallError::NotSent(error.to_string())),
        };
        match answer {
            Ok(answer) => return decode_credentials(&answer, key),
            // Try the next server. This server may be partitioned or revoked while the other servers have a leader.
            Err(CallError::Refused(why)) if why == ReadError::NoLeader.to_string() => {
                reasons.push(format!("{server}: {why}"))
            }
            // The other servers would reject the request too.
            Err(CallError::Refused(why)) => return Err(EnrollError::Rejected(why)),
            Err(CallError::NotSent(why) | CallError::Lost(why)) => reasons.push(format!("{server}: {why}")),
        }
    }
    match reasons.is_empty() {
        true => Err(EnrollError::NoServers),
        false => Err(EnrollError::Unreachable { reasons }),
    }
}

fn decode_credentials(answer: &[u8], key: &CertificateKeyPair) -> Result<Credentials, EnrollError> {
    let answer: EnrollResponse = serde_json::from_slice(answer).map_err(EnrollError::Decode)?;
    // Check only that the returned CA can be parsed. After a rotation, the returned CA may differ from the pinned CA.
    // This is safe, because the TLS handshake has already authenticated the server.
    certificate_digest(&answer.authority)?;
    Ok(credentials_from_response(answer, key))
}

/// Builds the agent's credentials from an enrollment response and `key`, the key pair for which the certificate was
/// requested. The response must come from an authenticated server.
pub(super) fn credentials_from_response(answer: EnrollResponse, key: &CertificateKeyPair) -> Credentials {
    let chain = format!("{}{}", answer.certificate, answer.authority);
    let issued =
        IssuedCertificate { chain, key: key.pem(), authority: answer.authority, holders: CaRolloutStatus::AllServers };
    let https = answer.https_chain.map(|chain| IssuedCertificate { chain, ..issued.clone() });
    Credentials { agent: issued, https, gossip_keys: answer.gossip_keys, hub_cas: answer.hub_cas }
}

/// Returns the datacenter of an agent's certificate, taken from the certificate's name `ROLE.DATACENTER.DOMAIN`.
pub fn datacenter_of(issued: &IssuedCertificate) -> Option<String> {
    let leaf = CertificateDer::from_pem_slice(issued.chain.as_bytes()).ok()?;
    agent_tls::mesh::unverified_leaf_names(&[leaf]).iter().find_map(|name| {
        let rest = name.strip_prefix("client.").or_else(|| name.strip_prefix("server."))?;
        Some(rest.split_once('.')?.0.to_owned())
    })
}

/// The digest of a certificate in PEM.
///
/// # Errors
/// The text contains no certificate.
pub fn certificate_digest(authority: &str) -> Result<Digest, EnrollError> {
    let read = CertificateDer::from_pem_slice(authority.as_bytes());
    read.map(|authority| Digest::of(&authority)).map_err(EnrollError::InvalidCa)
}
