//! Sends a device's application for admission to one server, and verifies the hub's decision.
//!
//! The device has not yet authenticated the server when it sends the application, so the application contains no
//! secret. The hub's signature covers the server's certificate. That signature therefore authenticates the connection
//! on which the response arrives.

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::ca::identity::{Principal, SubjectAltName};
use agent_core::ca::invitation::Invitation;
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_fleet_records::clients::application::{ApplicationOutcome, Base64, HubSignature, JoinApplication};
use agent_runtime::env::{Env, Stream};
use agent_runtime::silence::{self, bounded_timeout};
use agent_tls::connect_unverified;
use agent_tls::issue::CertificateKeyPair;
use agent_tls::sites::{issuing_root, verify_ignoring_dates, verify_signed_message};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::device::{SiteMembership, public_key};
use crate::ca::EnrollResponse;
use crate::ca::joining::{Credentials, credentials_from_response};
use crate::rpc::{CallError, enroll};

/// The time limit for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum length of an error message from an unauthenticated server.
const REASON_CHARACTERS_MAX: usize = 400;

/// A device's request to be admitted to a site. The device sends it to a server on the LAN, as the payload of the
/// `Enrol` RPC.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SiteAdmissionRequest {
    /// The application, which the server relays to the hub.
    pub client_application: JoinApplication,
    /// The public key for the certificate, as DER.
    pub certificate_key: Base64,
    /// Whether the device asks for a server's certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_server: bool,
}

/// The response to a [`SiteAdmissionRequest`]. It has no `Debug`, because it contains the gossip keys.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SiteAdmissionResponse {
    /// The hub's decision on admitting the device, or the reason why there is none.
    pub outcome: ApplicationOutcome,
    /// The certificate and the gossip keys of an admitted device.
    pub enrollment: Option<EnrollResponse>,
}

/// The CA against which the device authenticates the hub.
#[derive(Clone, Copy)]
pub(in crate::ca) enum HubTrust<'a> {
    /// The device trusts the CA whose digest is in this invitation. The invitation also serves as the device's
    /// credential at the hub.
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
    pub is_server: bool,
}

/// The hub's signed decision that the device is admitted to the site, or is waiting for approval.
pub(in crate::ca) struct AdmissionDecision {
    pub membership: SiteMembership,
    /// The credentials; `None` while the device is pending.
    pub credentials: Option<Credentials>,
}

/// Why a device's request for admission got no signed decision from the hub. The strings in the variants are not
/// authenticated, so they may come from an impostor.
#[derive(Debug, thiserror::Error)]
pub(in crate::ca) enum SiteAdmissionError {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    NotRelayed(String),
    /// The outcome is unknown. The hub may have received and recorded the device's request, but no valid response came
    /// back.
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

fn relay_error(cause: impl ToString) -> SiteAdmissionError {
    SiteAdmissionError::NotRelayed(sanitize_reason(&cause.to_string()))
}

fn unconfirmed_error(cause: impl ToString) -> SiteAdmissionError {
    SiteAdmissionError::Unconfirmed(sanitize_reason(&cause.to_string()))
}

/// If `names` are those of a server certificate, returns the server's datacenter.
fn datacenter_from_server_names(names: &[String], domain: &str, expected: &str) -> Option<String> {
    match Principal::of(names.iter().map(|name| SubjectAltName::from(&**name)), domain, expected) {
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
    pub async fn open(env: &Env, address: SocketAddr) -> Result<ServerConnection, SiteAdmissionError> {
        let connecting = async {
            let stream = silence::connect(&*env.network, address).await.map_err(|error| error.to_string())?;
            connect_unverified(stream).await.map_err(|error| error.to_string())
        };
        let connected = bounded_timeout(CONNECT_TIMEOUT, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err("the connection attempt timed out".to_owned()));
        let (stream, chain) = connected.map_err(SiteAdmissionError::Unreachable)?;
        Ok(ServerConnection { address, stream, chain })
    }

    /// Whether one of the CAs in the PEM text has issued the server's certificate, directly or by cross-signing.
    pub fn has_certificate_from(&self, cas: &str) -> bool {
        chains_to_any_ca(&self.chain, cas)
    }

    pub async fn apply_for_admission(
        self,
        env: &Env,
        applicant: &Applicant<'_>,
    ) -> Result<AdmissionDecision, SiteAdmissionError> {
        self.apply_for_admission_with_key(env, applicant, CertificateKeyPair::generate().map_err(relay_error)?).await
    }

    /// Asks the hub to admit the device, and requests a certificate for `key`.
    ///
    /// The site records the key of each node. Pass the node's current key to leave that record unchanged.
    pub async fn apply_for_admission_with_key(
        self,
        env: &Env,
        applicant: &Applicant<'_>,
        key: CertificateKeyPair,
    ) -> Result<AdmissionDecision, SiteAdmissionError> {
        let ServerConnection { address, stream, chain } = self;
        let application = applicant.application(env, &chain)?;
        let request = SiteAdmissionRequest {
            client_application: application.clone(),
            is_server: applicant.is_server,
            certificate_key: Base64(key.public_key_der()),
        };
        let SiteAdmissionResponse { outcome, enrollment } = send_admission_request(stream, &request).await?;
        let (signature, enrollment) = match outcome {
            ApplicationOutcome::Admitted(signature) => (signature, enrollment),
            ApplicationOutcome::Pending(Some(signature)) => (signature, None),
            ApplicationOutcome::Pending(None) => return Err(SiteAdmissionError::Pending),
            ApplicationOutcome::Removed(reason) | ApplicationOutcome::Rejected(reason) => {
                return Err(SiteAdmissionError::Rejected(sanitize_reason(&reason)));
            }
            ApplicationOutcome::NotRelayed(reason) => return Err(relay_error(reason)),
            ApplicationOutcome::Unknown(reason) => return Err(unconfirmed_error(reason)),
        };
        let hub_ca = applicant.verify(&application.decision_bytes_to_sign(enrollment.is_some()), &signature)?;
        let credentials = enrollment.map(|response| credentials_from_response(response, &key));
        if credentials.as_ref().is_some_and(|issued| !chains_to_any_ca(&chain, &issued.agent.authority)) {
            return Err(unconfirmed_error("the server's own certificate is not from the site's built-in CA"));
        }
        let membership = SiteMembership { hub: application.hub, hub_ca, site: application.site, server: address };
        Ok(AdmissionDecision { membership, credentials })
    }
}

fn chains_to_any_ca(chain: &[CertificateDer<'_>], cas: &str) -> bool {
    CertificateDer::pem_slice_iter(cas.as_bytes()).flatten().any(|ca| verify_ignoring_dates(&ca, chain).is_ok())
}

async fn send_admission_request(
    stream: Box<dyn Stream>,
    request: &SiteAdmissionRequest,
) -> Result<SiteAdmissionResponse, SiteAdmissionError> {
    match enroll(stream, serde_json::to_vec(request).map_err(relay_error)?.into()).await {
        // Discard the decoder's error, because its message could quote a gossip key.
        Ok(response) => serde_json::from_slice(&response).map_err(|_| unconfirmed_error("the response is malformed")),
        Err(CallError::Refused(reason)) => Err(relay_error(format!("the server refused the application: {reason}"))),
        Err(error @ CallError::NotSent(_)) => Err(relay_error(error)),
        Err(error @ CallError::Lost(_)) => Err(unconfirmed_error(error)),
    }
}

impl Applicant<'_> {
    /// Creates the application for the server that has presented `chain`.
    fn application(&self, env: &Env, chain: &[CertificateDer<'_>]) -> Result<JoinApplication, SiteAdmissionError> {
        let names = agent_tls::mesh::unverified_leaf_names(chain);
        let site = datacenter_from_server_names(&names, self.domain, self.site.unwrap_or_default());
        let (Some(site), Some(leaf)) = (site, chain.first()) else {
            return Err(relay_error(format!("the certificate does not name a server in the domain {}", self.domain)));
        };
        if let Some(wanted) = self.site.filter(|wanted| *wanted != site) {
            return Err(relay_error(format!("the server belongs to {site}, not to {wanted}")));
        }
        let mut application = JoinApplication {
            hub: self.hub.to_owned(),
            site,
            node: self.node.to_owned(),
            key: Base64(public_key(self.key)),
            server: Base64(Digest::of(leaf).as_bytes().to_vec()),
            nonce: Base64([env.random.u64(), env.random.u64()].map(u64::to_be_bytes).concat()),
            invitation: None,
            signature: Base64::default(),
        };
        application.signature = Base64(self.key.sign(&application.bytes_to_sign()).map_err(relay_error)?);
        if let HubTrust::Invitation(invitation) = self.trust {
            application.add_invitation(invitation.id, &invitation.secret);
        }
        Ok(application)
    }

    /// Verifies that a server of the hub has signed the message `statement`. Returns the hub's newest CA.
    fn verify(&self, statement: &[u8], signed: &HubSignature) -> Result<PinnedCa, SiteAdmissionError> {
        let invalid = |cause: &str| unconfirmed_error(format!("the decision is not from hub {}: {cause}", self.hub));
        let chain: Vec<_> = signed.chain.iter().map(|der| CertificateDer::from(der.0.as_slice())).collect();
        let ca = match self.trust {
            HubTrust::Pinned(ca) => CertificateDer::from(ca.der()),
            HubTrust::Invitation(invitation) => {
                let named = chain.iter().find(|ca| Digest::of(ca) == invitation.authority);
                named.ok_or_else(|| invalid("its signer's certificate is not from the CA in the invitation"))?.clone()
            }
        };
        let names = verify_signed_message(&ca, &chain, statement, &signed.signature.0);
        let names = names.map_err(|error| invalid(&error.to_string()))?;
        match datacenter_from_server_names(&names, self.domain, self.hub)
            .is_some_and(|hub| hub.eq_ignore_ascii_case(self.hub))
        {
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

    fn test_hub_signature(ca: &CertificateWithKey, is_server: bool, datacenter: &str) -> HubSignature {
        let signer = SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes()).unwrap();
        let leaf = signer.issue(&agent_certificate_names("n1", is_server, datacenter, "consul"), VALIDITY).unwrap();
        let tls = WanTls::from_pem(&leaf.certificate, &leaf.key, &ca.certificate).unwrap();
        let chain = tls.own_chain().iter().map(|der| Base64(der.to_vec())).collect();
        HubSignature { signature: Base64(tls.sign_message(b"statement").unwrap()), chain }
    }

    #[test]
    fn a_hub_signature_is_accepted_only_from_a_server_in_the_hub_datacenter() {
        let [ours, other] = ["ours", "other"].map(|name| create_ca(name, &[], VALIDITY).unwrap());
        let pinned = PinnedCa::new(&CertificateDer::from_pem_slice(ours.certificate.as_bytes()).unwrap());
        let key = CertificateKeyPair::generate().unwrap();
        let trust = HubTrust::Pinned(&pinned);
        let applicant =
            Applicant { is_server: false, node: "till", domain: "consul", hub: "hub", site: None, key: &key, trust };
        assert_eq!(applicant.verify(b"statement", &test_hub_signature(&ours, true, "hub")).unwrap(), pinned);
        assert!(applicant.verify(b"another statement", &test_hub_signature(&ours, true, "hub")).is_err());
        for forged in [
            test_hub_signature(&other, true, "hub"),
            test_hub_signature(&ours, false, "hub"),
            test_hub_signature(&ours, true, "shop"),
        ] {
            assert!(applicant.verify(b"statement", &forged).is_err());
        }
    }
}
