//! The applicant's side: requests a certificate with an invitation, with `auto_encrypt`, or with its previous
//! certificate.

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;
use agent_core::ca::invitation::Invitation;
use agent_core::plugin::digest::Digest;
use agent_runtime::env::Env;
use agent_tls::issue::NewKey;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, connect_with_pinned_ca};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::timeout;

use super::{EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential};
use crate::rpc::{CallError, enroll};

/// How long a server may take to answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Who asks for a certificate.
#[derive(Clone, Debug)]
pub struct Enrollee {
    /// The name of its node.
    pub node: String,
    /// Whether it is a server.
    pub server: bool,
    /// What the certificate of a server has to name, such as `server.dc1.consul`.
    pub server_name: String,
}

/// The credentials that a server has issued.
pub struct Credentials {
    /// The certificate for RPC.
    pub agent: IssuedCertificate,
    /// The certificate for HTTPS, if one was requested. Servers of 0.6 issue none.
    pub https: Option<IssuedCertificate>,
    /// The gossip keys; only for an invitation.
    pub gossip_keys: Vec<String>,
}

/// Asks the servers that an invitation names, one after the other.
///
/// # Errors
/// What each of them said.
pub async fn accept(env: &Env, applicant: &Enrollee, invitation: &Invitation) -> Result<Credentials, String> {
    let key = NewKey::generate()?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: Some(InvitationCredential { id: invitation.id, secret: invitation.secret }),
        ..EnrollRequest::default()
    };
    let servers = invitation.servers.iter().map(|server| SocketAddr::new(server.address, server.server_port));
    let servers: Vec<SocketAddr> = servers.collect();
    ask_each(env, applicant, servers, Trust::Authority(invitation.authority), &key, &request).await
}

/// Asks these servers for a certificate without an invitation (`auto_encrypt`).
///
/// # Errors
/// What each of them said.
pub async fn ask(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    tls: &AgentTls,
    token: String,
    https: Option<AlternativeNames>,
) -> Result<Credentials, String> {
    let key = NewKey::generate()?;
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: None,
        renewal: None,
        token,
        https,
    };
    ask_each(env, applicant, servers, Trust::Configured(tls), &key, &request).await
}

/// Why a server is believed.
#[derive(Clone, Copy)]
enum Trust<'a> {
    /// This authority proves it.
    Authority(Digest),
    /// As the configuration says.
    Configured(&'a AgentTls),
}

/// Asks these servers for a certificate in place of one that ends.
///
/// # Errors
/// What each of them said.
pub async fn renew(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    held: &IssuedCertificate,
) -> Result<Credentials, String> {
    let (key, old_key) = (NewKey::generate()?, NewKey::of_pem(&held.key)?);
    let request = EnrollRequest {
        node: applicant.node.clone(),
        server: applicant.server,
        public_key: STANDARD.encode(key.public()),
        invitation: None,
        renewal: Some(RenewalCredential {
            certificate: held.chain.clone(),
            signature: STANDARD.encode(old_key.sign(&key.public())?),
        }),
        ..EnrollRequest::default()
    };
    let authority = digest(&held.authority)?;
    ask_each(env, applicant, servers, Trust::Authority(authority), &key, &request).await
}

async fn ask_each(
    env: &Env,
    applicant: &Enrollee,
    servers: impl IntoIterator<Item = SocketAddr>,
    trust: Trust<'_>,
    key: &NewKey,
    request: &EnrollRequest,
) -> Result<Credentials, String> {
    let request = serde_json::to_vec(request).map_err(|error| error.to_string())?;
    let mut reasons = Vec::new();
    for server in servers {
        let connecting = async {
            let authority = match trust {
                Trust::Configured(tls) => return tls.connect_anonymously(&*env.network, server).await,
                Trust::Authority(authority) => authority,
            };
            let stream = env.network.connect(server).await.map_err(|error| error.to_string())?;
            connect_with_pinned_ca(stream, authority, &applicant.server_name, env.clock.clone()).await
        };
        let stream = timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| Err("the connection attempt timed out".to_owned()));
        let answer = match stream {
            Ok(stream) => enroll(stream, request.clone().into()).await,
            Err(why) => Err(CallError::NotSent(why)),
        };
        match answer {
            Ok(answer) => return issued(&answer, trust, key),
            // The others would say the same.
            Err(CallError::Refused(why)) => return Err(why),
            Err(CallError::NotSent(why) | CallError::Lost(why)) => reasons.push(format!("{server}: {why}")),
        }
    }
    match reasons.is_empty() {
        true => Err("no known servers".to_owned()),
        false => Err(format!("no server answered: {}", reasons.join("; "))),
    }
}

fn issued(answer: &[u8], trust: Trust<'_>, key: &NewKey) -> Result<Credentials, String> {
    let answer: EnrollResponse =
        serde_json::from_slice(answer).map_err(|error| format!("could not decode the server's response: {error}"))?;
    if let Trust::Authority(authority) = trust
        && digest(&answer.authority)? != authority
    {
        return Err("the server returned a certificate from an unexpected CA".to_owned());
    }
    let chain = format!("{}{}", answer.certificate, answer.authority);
    let issued =
        IssuedCertificate { chain, key: key.pem(), authority: answer.authority, holders: CaCoverage::AllServers };
    let https = answer.https_chain.map(|chain| IssuedCertificate { chain, ..issued.clone() });
    Ok(Credentials { agent: issued, https, gossip_keys: answer.gossip_keys })
}

/// The digest of a certificate in PEM.
fn digest(authority: &str) -> Result<Digest, String> {
    let read = CertificateDer::from_pem_slice(authority.as_bytes());
    read.map(|authority| Digest::of(&authority)).map_err(|error| format!("could not parse the CA certificate: {error}"))
}
