//! Sends a device's application for admission to one server, and verifies the hub's decision.
//!
//! The device has not yet authenticated the server when it sends the application, so the application contains no
//! secret. The hub's signature covers the server's certificate. That signature therefore authenticates the connection
//! on which the response arrives.

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::ca::identity::{Name, Principal};
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::fleet::PinnedCa;
use agent_core::fleet::clients::application::{Application, Base64, HubSignature, Outcome};
use agent_runtime::env::{Env, Stream};
use agent_tls::connect_unverified;
use agent_tls::issue::CertificateKeyPair;
use agent_tls::sites::{issuing_root, verify_ignoring_dates, verify_statement};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::device::{Membership, public_key};
use crate::ca::EnrollResponse;
use crate::ca::joining::{Credentials, credentials_from_response};
use crate::rpc::{CallError, enroll};

/// The time limit for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum length of an error message from an unauthenticated server.
const REASON_CHARACTERS_MAX: usize = 400;

/// The payload of an `Enrol` request that contains an application for admission. A server running lictor 0.7 cannot
/// decode this payload.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LanRequest {
    /// The application, which the server relays to the hub.
    pub client_application: Application,
    /// The public key for the certificate, as DER.
    pub certificate_key: Base64,
}

/// The response to a [`LanRequest`]. It has no `Debug`, because it contains the gossip keys.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LanResponse {
    /// The decision.
    pub outcome: Outcome,
    /// The certificate and the gossip keys of an admitted device.
    pub enrollment: Option<EnrollResponse>,
}

/// The CA against which the device authenticates the hub.
#[derive(Clone, Copy)]
pub(in crate::ca) enum HubTrust<'a> {
    /// The CA whose digest is in this invitation. The device's application then also proves possession of the
    /// invitation.
    Invitation(&'a Invitation),
    /// The CA that the device has stored.
    Pinned(&'a PinnedCa),
}

/// The device that applies for admission to a site.
pub(in crate::ca) struct Applicant<'a> {
    pub node: &'a str,
    pub domain: &'a str,
    pub hub: &'a str,
    /// The site to join; `None` for any site.
    pub site: Option<&'a str>,
    pub key: &'a CertificateKeyPair,
    pub trust: HubTrust<'a>,
}

/// A decision that the hub has signed.
pub(in crate::ca) struct Answer {
    pub membership: Membership,
    /// The credentials; `None` while the device is pending.
    pub credentials: Option<Credentials>,
}

/// Why an application got no signed decision from the hub. The messages in the variants are not authenticated.
#[derive(Debug, thiserror::Error)]
pub(in crate::ca) enum ApplyError {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    NotRelayed(String),
    /// No usable decision was received, but the hub may have recorded the application.
    #[error("{0}")]
    Unconfirmed(String),
    #[error("{0}")]
    Rejected(String),
    #[error("waiting for approval at the hub")]
    Pending,
}

fn sanitize_reason(reason: &str) -> String {
    reason.chars().filter(|character| !character.is_control()).take(REASON_CHARACTERS_MAX).collect()
}

fn not_relayed(cause: impl ToString) -> ApplyError {
    ApplyError::NotRelayed(sanitize_reason(&cause.to_string()))
}

fn unconfirmed(cause: impl ToString) -> ApplyError {
    ApplyError::Unconfirmed(sanitize_reason(&cause.to_string()))
}

/// If `names` are those of a server certificate, returns the server's datacenter.
fn server_datacenter(names: &[String], domain: &str, expected: &str) -> Option<String> {
    match Principal::of(names.iter().map(|name| Name::from(&**name)), domain, expected) {
        Principal::Server { datacenter, .. } => Some(datacenter),
        Principal::Client { .. } | Principal::Anonymous => None,
    }
}

/// A connection to a host that claims to be a server.
pub(in crate::ca) struct ServerConnection {
    address: SocketAddr,
    stream: Box<dyn Stream>,
    chain: Vec<CertificateDer<'static>>,
}

impl ServerConnection {
    pub async fn open(env: &Env, address: SocketAddr) -> Result<ServerConnection, ApplyError> {
        let connecting = async {
            let stream = env.network.connect(address).await.map_err(|error| error.to_string())?;
            connect_unverified(stream).await.map_err(|error| error.to_string())
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err("the connection attempt timed out".to_owned()));
        let (stream, chain) = connected.map_err(ApplyError::Unreachable)?;
        Ok(ServerConnection { address, stream, chain })
    }

    /// Whether one of the CAs in the PEM text has issued the server's certificate, directly or by cross-signing.
    pub fn has_certificate_from(&self, cas: &str) -> bool {
        chains_to_any_ca(&self.chain, cas)
    }

    pub async fn apply(self, env: &Env, applicant: &Applicant<'_>) -> Result<Answer, ApplyError> {
        self.apply_for_admission_with_key(env, applicant, CertificateKeyPair::generate().map_err(not_relayed)?).await
    }

    /// Requests a certificate for `key` by sending an application for admission. If the site has already recorded that
    /// key for the node, the node's record stays unchanged.
    pub async fn apply_for_admission_with_key(
        self,
        env: &Env,
        applicant: &Applicant<'_>,
        key: CertificateKeyPair,
    ) -> Result<Answer, ApplyError> {
        let ServerConnection { address, stream, chain } = self;
        let application = applicant.application(env, &chain)?;
        let request =
            LanRequest { client_application: application.clone(), certificate_key: Base64(key.public_key_der()) };
        let LanResponse { outcome, enrollment } = send(stream, &request).await?;
        let (signature, enrollment) = match outcome {
            Outcome::Admitted(signature) => (signature, enrollment),
            Outcome::Pending(Some(signature)) => (signature, None),
            Outcome::Pending(None) => return Err(ApplyError::Pending),
            Outcome::Removed(reason) | Outcome::Rejected(reason) => {
                return Err(ApplyError::Rejected(sanitize_reason(&reason)));
            }
            Outcome::NotRelayed(reason) => return Err(not_relayed(reason)),
            Outcome::Unknown(reason) => return Err(unconfirmed(reason)),
        };
        let hub_ca = applicant.verify(&application.statement(enrollment.is_some()), &signature)?;
        let credentials = enrollment.map(|response| credentials_from_response(response, &key));
        if credentials.as_ref().is_some_and(|issued| !chains_to_any_ca(&chain, &issued.agent.authority)) {
            return Err(unconfirmed("the server's own certificate is not from the site's built-in CA"));
        }
        let membership = Membership { hub: application.hub, hub_ca, site: application.site, server: address };
        Ok(Answer { membership, credentials })
    }
}

fn chains_to_any_ca(chain: &[CertificateDer<'_>], cas: &str) -> bool {
    CertificateDer::pem_slice_iter(cas.as_bytes()).flatten().any(|ca| verify_ignoring_dates(&ca, chain).is_ok())
}

async fn send(stream: Box<dyn Stream>, request: &LanRequest) -> Result<LanResponse, ApplyError> {
    match enroll(stream, serde_json::to_vec(request).map_err(not_relayed)?.into()).await {
        // Discard the decoder's error, because its message could quote a gossip key.
        Ok(response) => serde_json::from_slice(&response).map_err(|_| unconfirmed("the response is malformed")),
        Err(CallError::Refused(reason)) => Err(not_relayed(format!(
            "the server cannot relay applications to its hub: upgrade the site's servers to lictor 0.8 ({reason})"
        ))),
        Err(error @ CallError::NotSent(_)) => Err(not_relayed(error)),
        Err(error @ CallError::Lost(_)) => Err(unconfirmed(error)),
    }
}

impl Applicant<'_> {
    /// Creates the application for the server that has presented `chain`.
    fn application(&self, env: &Env, chain: &[CertificateDer<'_>]) -> Result<Application, ApplyError> {
        let names = agent_tls::mesh::unverified_leaf_names(chain);
        let site = server_datacenter(&names, self.domain, self.site.unwrap_or_default());
        let (Some(site), Some(leaf)) = (site, chain.first()) else {
            return Err(not_relayed(format!("the certificate does not name a server in the domain {}", self.domain)));
        };
        if let Some(wanted) = self.site.filter(|wanted| *wanted != site) {
            return Err(not_relayed(format!("the server belongs to {site}, not to {wanted}")));
        }
        let mut application = Application {
            hub: self.hub.to_owned(),
            site,
            node: self.node.to_owned(),
            key: Base64(public_key(self.key)),
            server: Base64(Digest::of(leaf).as_bytes().to_vec()),
            nonce: Base64([env.random.u64(), env.random.u64()].map(u64::to_be_bytes).concat()),
            invitation: None,
            signature: Base64::default(),
        };
        application.signature = Base64(self.key.sign(&application.signed_bytes()).map_err(not_relayed)?);
        if let HubTrust::Invitation(invitation) = self.trust {
            application.add_invitation(invitation.id, &invitation.secret);
        }
        Ok(application)
    }

    /// Verifies that a server of the hub has signed `statement`. Returns the hub's newest CA.
    fn verify(&self, statement: &[u8], signed: &HubSignature) -> Result<PinnedCa, ApplyError> {
        let invalid = |cause: &str| unconfirmed(format!("the decision is not from hub {}: {cause}", self.hub));
        let chain: Vec<_> = signed.chain.iter().map(|der| CertificateDer::from(der.0.as_slice())).collect();
        let ca = match self.trust {
            HubTrust::Pinned(ca) => CertificateDer::from(ca.der()),
            HubTrust::Invitation(invitation) => {
                let named = chain.iter().find(|ca| Digest::of(ca) == invitation.authority);
                named.ok_or_else(|| invalid("its signer's certificate is not from the CA in the invitation"))?.clone()
            }
        };
        let names = verify_statement(&ca, &chain, statement, &signed.signature.0);
        let names = names.map_err(|error| invalid(&error.to_string()))?;
        match server_datacenter(&names, self.domain, self.hub).is_some_and(|hub| hub.eq_ignore_ascii_case(self.hub)) {
            true => Ok(PinnedCa::new(issuing_root(&chain).unwrap_or(&ca))),
            false => Err(invalid("its signer is not a server of the hub")),
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_tls::WanTls;
    use agent_tls::issue::{CertificateWithKey, SigningCa, Validity, create_ca};

    use super::*;
    use crate::ca::agent_certificate_names;

    const VALIDITY: Validity = Validity { from_ms: 1_000_000, until_ms: 2_000_000 };

    fn sign_test_statement(ca: &CertificateWithKey, is_server: bool, datacenter: &str) -> HubSignature {
        let signer = SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes()).unwrap();
        let leaf = signer.issue(&agent_certificate_names("n1", is_server, datacenter, "consul"), VALIDITY).unwrap();
        let tls = WanTls::from_pem(&leaf.certificate, &leaf.key, &ca.certificate).unwrap();
        let chain = tls.own_chain().iter().map(|der| Base64(der.to_vec())).collect();
        HubSignature { signature: Base64(tls.sign_statement(b"statement").unwrap()), chain }
    }

    #[test]
    fn a_hub_signature_is_accepted_only_from_a_server_in_the_hub_datacenter() {
        let [ours, other] = ["ours", "other"].map(|name| create_ca(name, &[], VALIDITY).unwrap());
        let pinned = PinnedCa::new(&CertificateDer::from_pem_slice(ours.certificate.as_bytes()).unwrap());
        let (key, trust) = (CertificateKeyPair::generate().unwrap(), HubTrust::Pinned(&pinned));
        let applicant = Applicant { node: "till", domain: "consul", hub: "hub", site: None, key: &key, trust };
        assert_eq!(applicant.verify(b"statement", &sign_test_statement(&ours, true, "hub")).unwrap(), pinned);
        assert!(applicant.verify(b"another statement", &sign_test_statement(&ours, true, "hub")).is_err());
        for forged in [
            sign_test_statement(&other, true, "hub"),
            sign_test_statement(&ours, false, "hub"),
            sign_test_statement(&ours, true, "shop"),
        ] {
            assert!(applicant.verify(b"statement", &forged).is_err());
        }
    }
}
