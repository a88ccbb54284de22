//! The messages with which a client agent joins a site. Between the site and the hub, they are sent as [trailers] of
//! pings.
//!
//! An application is the agent's request to join. The application names the certificate of the server that the agent is
//! connected to, and a server relays an application only if the named certificate is the server's own. This check binds
//! the exchange to the agent's TLS connection. Another host on the LAN therefore cannot replay an application, or pass
//! the hub's decision to the agent as a response from that host.
//!
//! [trailers]: crate::fleet::trailer

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ca::enrollment::check_node_name;
use crate::digest::Digest;
use crate::fleet::is_valid_name;

/// The length of an uncompressed P-256 public key, in bytes.
pub const DEVICE_KEY_BYTES: usize = 65;

const NONCE_BYTES: usize = 16;
const FINGERPRINT_DIGITS: usize = 20;

/// Bytes that JSON represents as a base64 string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base64(pub Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(Base64).map_err(serde::de::Error::custom)
    }
}

/// The SHA-256 digest of a device's public key, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DeviceId(String);

impl DeviceId {
    /// The ID of the device with this public key.
    pub fn of(key: &[u8]) -> DeviceId {
        DeviceId(Digest::of(key).hex())
    }

    /// The first 80 bits, by which operators tell devices apart.
    pub fn fingerprint(&self) -> &str {
        self.0.get(..FINGERPRINT_DIGITS).unwrap_or(&self.0)
    }
}

/// A client agent's request to join a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Application {
    /// The name of the hub.
    pub hub: String,
    /// The name of the site.
    pub site: String,
    /// The agent's node name.
    pub node: String,
    /// The public device key, of [`DEVICE_KEY_BYTES`] bytes.
    pub key: Base64,
    /// The digest of the certificate that the site's server has presented to the agent.
    pub server: Base64,
    /// 16 random bytes, so that a decision applies to only this application.
    pub nonce: Base64,
    /// The proof that the agent holds an invitation. No proof is needed if the hub already knows the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationProof>,
    /// The device key's signature of [`Application::signed_bytes`].
    pub signature: Base64,
}

/// Proves that an agent holds an invitation, without revealing the invitation's secret to the site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InvitationProof {
    /// The invitation ID.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The HMAC of [`Application::signed_bytes`], keyed with the digest of the secret.
    #[serde(rename = "MAC")]
    pub mac: Base64,
}

fn invitation_key(secret: Digest) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

impl Application {
    /// The bytes that the signature and the invitation's proof cover.
    pub fn signed_bytes(&self) -> Vec<u8> {
        let Application { hub, site, node, key, server, nonce, invitation: _, signature: _ } = self;
        let fields = ("lictor site client application", hub, site, node, &key.0, &server.0, &nonce.0);
        postcard::to_allocvec(&fields).expect("strings and bytes can be serialized")
    }

    /// Adds the proof of the invitation with this ID and secret.
    pub fn add_invitation(&mut self, id: u64, secret: &[u8]) {
        let mac = hmac::sign(&invitation_key(Digest::of(secret)), &self.signed_bytes());
        self.invitation = Some(InvitationProof { id, mac: Base64(mac.as_ref().to_vec()) });
    }

    /// Whether the application has a valid proof for the invitation whose secret has the digest `secret`.
    pub(super) fn has_valid_invitation_mac(&self, secret: Digest) -> bool {
        let verify = |mac: &[u8]| hmac::verify(&invitation_key(secret), &self.signed_bytes(), mac).is_ok();
        self.invitation.as_ref().is_some_and(|proof| verify(&proof.mac.0))
    }

    /// Whether all fields are well-formed and bounded, and the device key has signed them.
    pub fn is_valid(&self) -> bool {
        let is_digest = |bytes: &Base64| bytes.0.len() == size_of::<Digest>();
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.key.0);
        is_valid_name(&self.site)
            && check_node_name(&self.node).is_ok()
            && self.nonce.0.len() == NONCE_BYTES
            && is_digest(&self.server)
            && self.invitation.as_ref().is_none_or(|proof| is_digest(&proof.mac))
            && key.verify(&self.signed_bytes(), &self.signature.0).is_ok()
    }

    /// The applying device.
    pub fn device(&self) -> DeviceId {
        DeviceId::of(&self.key.0)
    }

    /// Returns the bytes that a hub server signs. The bytes state two facts: the application came from a server of the
    /// site that the application names, and the device is admitted (or pending, if `is_admitted` is false).
    pub fn statement(&self, is_admitted: bool) -> Vec<u8> {
        let digest = Digest::of(&self.signed_bytes());
        [b"lictor site client decision".as_slice(), &[u8::from(is_admitted)], digest.as_bytes()].concat()
    }
}

/// A hub server's signature of [`Application::statement`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HubSignature {
    /// The signature.
    pub signature: Base64,
    /// The hub server's certificate chain as DER, leaf first.
    pub chain: Vec<Base64>,
}

/// The trailer of the ping with which a site relays an application. A hub of version 0.7 replies without a trailer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RelayedApplication {
    /// The application.
    pub client_application: Application,
}

/// The response to an application. The hub signs only the responses that are meant to make the agent trust the server.
/// Other responses are unsigned to save bandwidth, because a signature's certificate chain accounts for most of the
/// traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The device may have a certificate.
    Admitted(HubSignature),
    /// The device waits for approval. The response is signed if the application has an invitation.
    Pending(Option<HubSignature>),
    /// The device was removed. The string gives the reason.
    Removed(String),
    /// The application was rejected. The string gives the reason.
    Rejected(String),
    /// The application did not reach the hub. The string gives the reason.
    NotRelayed(String),
    /// The hub may or may not have recorded the application. The string explains why the outcome is unknown.
    Unknown(String),
}

/// The trailer of a hub's ping that withdraws the certificates of removed devices.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientRevocations {
    /// The nodes whose certificates the site must revoke.
    pub revoked_clients: BTreeMap<String, Revocation>,
}

/// What happens to a node name after its certificates are revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revocation {
    /// The name gets no more certificates.
    Removed,
    /// The name may get certificates again, because the operator has approved another device.
    Replaced,
}

/// The trailer of the response to [`ClientRevocations`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevocationReceipt {
    /// Whether the revocations are durable at the site.
    pub is_stored: bool,
}
