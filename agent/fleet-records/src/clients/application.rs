//! The messages with which a client agent joins a site. The site and the hub append them to their pings, as JSON
//! [trailers].
//!
//! The agent's request to join is called an *application*. It names the certificate of the server that the agent is
//! connected to. A server relays an application only if that certificate is its own. This check binds the exchange to
//! the agent's TLS connection.
//!
//! Another host on the LAN therefore cannot replay an application. Nor can that host pose as a server by forwarding the
//! hub's decision to the agent.
//!
//! [trailers]: agent_core::trailer

use std::collections::BTreeMap;

use agent_core::ca::enrollment::check_node_name;
use agent_core::digest::Digest;
use agent_core::labels::is_valid_name;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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
pub struct JoinApplication {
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
    /// 16 random bytes, so that the hub's signed decision cannot be reused for another request.
    pub nonce: Base64,
    /// The proof that the agent holds an invitation. No proof is needed if the hub already knows the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationProof>,
    /// The device key's signature of [`JoinApplication::bytes_to_sign`].
    pub signature: Base64,
}

/// Proves that an agent holds an invitation, without revealing the invitation's secret to the site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InvitationProof {
    /// The invitation ID.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The HMAC of [`JoinApplication::bytes_to_sign`], keyed with the digest of the secret.
    #[serde(rename = "MAC")]
    pub mac: Base64,
}

fn invitation_key(secret: Digest) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

impl JoinApplication {
    /// Returns the bytes over which `signature` and the MAC in `invitation` are computed.
    pub fn bytes_to_sign(&self) -> Vec<u8> {
        let JoinApplication { hub, site, node, key, server, nonce, invitation: _, signature: _ } = self;
        let fields = ("lictor site client application", hub, site, node, &key.0, &server.0, &nonce.0);
        postcard::to_vec(&fields).expect("strings and bytes can be serialized")
    }

    /// Adds a MAC which proves that the agent holds the invitation with this `id` and `secret`.
    pub fn add_invitation(&mut self, id: u64, secret: &[u8]) {
        let mac = hmac::sign(&invitation_key(Digest::of(secret)), &self.bytes_to_sign());
        self.invitation = Some(InvitationProof { id, mac: Base64(mac.as_ref().to_vec()) });
    }

    /// Whether this request has a valid MAC for an invitation. `secret` is the digest of that invitation's secret.
    pub fn has_valid_invitation_mac(&self, secret: Digest) -> bool {
        let verify = |mac: &[u8]| hmac::verify(&invitation_key(secret), &self.bytes_to_sign(), mac).is_ok();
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
            && key.verify(&self.bytes_to_sign(), &self.signature.0).is_ok()
    }

    /// Returns the ID of the device that requests to join.
    pub fn device(&self) -> DeviceId {
        DeviceId::of(&self.key.0)
    }

    /// Encodes the hub's decision on this request, for a hub server to sign. The signature confirms two facts:
    ///
    /// - The request came from a server of `site`.
    /// - The device is admitted if `is_admitted` is true, and pending otherwise.
    pub fn decision_bytes_to_sign(&self, is_admitted: bool) -> Vec<u8> {
        let digest = Digest::of(&self.bytes_to_sign());
        [b"lictor site client decision".as_slice(), &[u8::from(is_admitted)], digest.as_bytes()].concat()
    }
}

/// A hub server's signature of [`JoinApplication::decision_bytes_to_sign`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HubSignature {
    /// The signature.
    pub signature: Base64,
    /// The hub server's certificate chain as DER, leaf first.
    pub chain: Vec<Base64>,
}

/// A device's request to join, relayed from a site to the hub. It is sent as the JSON trailer of a ping. A hub that does
/// not know the variant replies without a trailer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayedApplication {
    /// The request of a client agent.
    ClientApplication(JoinApplication),
    /// The request of one of the site's servers that has lost its credentials.
    ServerApplication(JoinApplication),
}

/// The response to a client agent's request to join.
///
/// A new agent does not know yet whether it can trust the site's server. The hub's signature proves that the server is
/// genuine. However, a signature comes with a certificate chain, which makes up most of the traffic. A response is
/// therefore signed only if the agent needs the proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplicationOutcome {
    /// The device is admitted, and the site may issue it a certificate.
    Admitted(HubSignature),
    /// The device waits for approval. The hub's signature is present if the device presented an invitation.
    Pending(Option<HubSignature>),
    /// The device was removed. The string gives the reason.
    Removed(String),
    /// The application was rejected. The string gives the reason.
    Rejected(String),
    /// The request to join did not reach the hub. The string gives the reason.
    NotRelayed(String),
    /// The hub may or may not have recorded the application. The string explains why the outcome is unknown.
    Unknown(String),
}

/// A hub's request that a site revoke the certificates of removed devices. It is sent as the JSON trailer of a ping.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientRevocations {
    /// The nodes whose certificates the site must revoke.
    pub revoked_clients: BTreeMap<String, ClientRevocationReason>,
}

/// Why a node's certificates are revoked. The reason decides whether the node name can be used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientRevocationReason {
    /// The node was removed. The site issues no more certificates for its name.
    Removed,
    /// The operator has approved a replacement device. The site may issue new certificates for the node name.
    Replaced,
}

/// A site's acknowledgment of [`ClientRevocations`]. The hub appends the revocations to a ping, and the site appends
/// this acknowledgment to its reply, as a JSON trailer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientRevocationAck {
    /// Whether the revocations are durable at the site.
    pub is_stored: bool,
}
