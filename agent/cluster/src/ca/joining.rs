//! The requesting agent's side of enrollment: requests a certificate with an invitation, with `auto_encrypt`, or with
//! the agent's previous certificate.

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_runtime::env::Env;
use agent_tls::issue::NewKey;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, PinnedError, connect_with_pinned_ca};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::{sleep, timeout};

use super::{EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential};
use crate::rpc::{CallError, enroll};

/// The time limit for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between attempts while the local clock is behind.
const CLOCK_RETRY: Duration = Duration::from_secs(3);

/// What to do if a server's certificate is not valid yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnEarlyClock {
    /// Retry until the local clock is set.
    Wait,
    /// Return the error.
    Fail,
}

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
    /// The certificate for HTTPS, if the agent requested it. Servers that run lictor 0.6 issue no HTTPS certificate.
    pub https: Option<IssuedCertificate>,
    /// The gossip keys; only for an invitation.
    pub gossip_keys: Vec<String>,
}

/// Redeems an invitation at one of the servers that the invitation lists.
///
/// # Errors
/// A server rejected the request, or all servers failed. In the second case, the message has each server's error.
pub async fn redeem_invitation(
    env: &Env,
    applicant: &Enrollee,
    invitation: &Invitation,
    on_early_clock: OnEarlyClock,
) -> Result<Credentials, String> {
    let key = NewKey::generate().map_err(|error| error.to_string())?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: Some(InvitationCredential { id: invitation.id, secret: invitation.secret }),
        ..EnrollRequest::default()
    };
    let servers = invitation.servers.iter().map(|server| SocketAddr::new(server.address, server.server_port));
    let servers: Vec<SocketAddr> = servers.collect();
    let mut has_warned = false;
    loop {
        match request_from_any(env, applicant, servers.clone(), Trust::PinnedCa(invitation.authority), &key, &request)
            .await
        {
            Err(RequestError { message, is_clock_behind: true }) if on_early_clock == OnEarlyClock::Wait => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        error = message,
                        "cannot use the invitation yet because this host's clock is behind; waiting for the system clock to be set"
                    );
                }
                sleep(CLOCK_RETRY).await;
            }
            result => return result.map_err(|error| error.message),
        }
    }
}

/// Requests a certificate without an invitation (`auto_encrypt`).
///
/// # Errors
/// A server rejected the request, or all servers failed. In the second case, the message has each server's error.
pub async fn request_auto_encrypt(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    tls: &AgentTls,
    token: String,
    https: Option<AlternativeNames>,
) -> Result<Credentials, String> {
    let key = NewKey::generate().map_err(|error| error.to_string())?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: None,
        renewal: None,
        token,
        https,
    };
    request_from_any(env, applicant, servers, Trust::Configured(tls), &key, &request)
        .await
        .map_err(|error| error.message)
}

/// How a server is verified.
#[derive(Clone, Copy)]
enum Trust<'a> {
    /// With the CA that has this digest.
    PinnedCa(Digest),
    /// With the TLS settings.
    Configured(&'a AgentTls),
}

/// Renews a certificate.
///
/// # Errors
/// A server rejected the request, or all servers failed. In the second case, the message has each server's error.
pub async fn renew(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    held: &IssuedCertificate,
) -> Result<Credentials, String> {
    let (key, old_key) = (
        NewKey::generate().map_err(|error| error.to_string())?,
        NewKey::of_pem(&held.key).map_err(|error| error.to_string())?,
    );
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: None,
        renewal: Some(RenewalCredential {
            certificate: held.chain.clone(),
            signature: STANDARD.encode(old_key.sign(&key.public()).map_err(|error| error.to_string())?),
        }),
        ..EnrollRequest::default()
    };
    let authority = digest(&held.authority)?;
    request_from_any(env, applicant, servers, Trust::PinnedCa(authority), &key, &request)
        .await
        .map_err(|error| error.message)
}

/// Why a certificate request failed.
struct RequestError {
    message: String,
    /// Whether a server's certificate is not valid yet, as happens before the local clock is set.
    is_clock_behind: bool,
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        RequestError { message, is_clock_behind: false }
    }
}

impl From<PinnedError> for RequestError {
    fn from(error: PinnedError) -> Self {
        RequestError { message: error.to_string(), is_clock_behind: matches!(error, PinnedError::ClockBehind(_)) }
    }
}

async fn request_from_any(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    trust: Trust<'_>,
    key: &NewKey,
    request: &EnrollRequest,
) -> Result<Credentials, RequestError> {
    let request = serde_json::to_vec(request).map_err(|error| error.to_string())?;
    let (mut reasons, mut is_clock_behind) = (Vec::new(), false);
    for server in servers {
        let connecting = async {
            let authority = match trust {
                Trust::Configured(tls) => {
                    return Ok(tls
                        .connect_anonymously(&*env.network, server)
                        .await
                        .map_err(|error| error.to_string())?);
                }
                Trust::PinnedCa(authority) => authority,
            };
            let stream = env.network.connect(server).await.map_err(|error| error.to_string())?;
            connect_with_pinned_ca(stream, authority, &applicant.server_name, env.clock.clone())
                .await
                .map_err(RequestError::from)
        };
        let stream = timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| Err("the connection attempt timed out".to_owned().into()));
        let answer = match stream {
            Ok(stream) => enroll(stream, request.clone().into()).await,
            Err(error) => {
                is_clock_behind |= error.is_clock_behind;
                Err(CallError::NotSent(error.message))
            }
        };
        match answer {
            Ok(answer) => return Ok(decode_credentials(&answer, trust, key)?),
            // The other servers would reject the request too.
            Err(CallError::Refused(why)) => return Err(why.into()),
            Err(CallError::NotSent(why) | CallError::Lost(why)) => reasons.push(format!("{server}: {why}")),
        }
    }
    match reasons.is_empty() {
        true => Err("no known servers".to_owned().into()),
        false => Err(RequestError {
            message: format!("no server responded to the certificate request: {}", reasons.join("; ")),
            is_clock_behind,
        }),
    }
}

fn decode_credentials(answer: &[u8], trust: Trust<'_>, key: &NewKey) -> Result<Credentials, String> {
    let answer: EnrollResponse =
        serde_json::from_slice(answer).map_err(|error| format!("could not decode the server's response: {error}"))?;
    if let Trust::PinnedCa(authority) = trust
        && digest(&answer.authority)? != authority
    {
        return Err("the server returned a certificate from a CA other than the one in this agent's invitation or \
            current certificate"
            .to_owned());
    }
    let chain = format!("{}{}", answer.certificate, answer.authority);
    let issued =
        IssuedCertificate { chain, key: key.pem(), authority: answer.authority, holders: CaCoverage::AllServers };
    let https = answer.https_chain.map(|chain| IssuedCertificate { chain, ..issued.clone() });
    Ok(Credentials { agent: issued, https, gossip_keys: answer.gossip_keys })
}

/// The datacenter that an agent's certificate was issued for, from its name `ROLE.DATACENTER.DOMAIN`.
pub fn datacenter_of(issued: &IssuedCertificate) -> Option<String> {
    let leaf = CertificateDer::from_pem_slice(issued.chain.as_bytes()).ok()?;
    agent_tls::mesh::claimed_names(&[leaf]).iter().find_map(|name| {
        let rest = name.strip_prefix("client.").or_else(|| name.strip_prefix("server."))?;
        Some(rest.split_once('.')?.0.to_owned())
    })
}

/// The digest of a certificate in PEM.
///
/// # Errors
/// The text contains no certificate.
pub fn digest(authority: &str) -> Result<Digest, String> {
    let read = CertificateDer::from_pem_slice(authority.as_bytes());
    read.map(|authority| Digest::of(&authority)).map_err(|error| format!("could not parse the CA certificate: {error}"))
}
