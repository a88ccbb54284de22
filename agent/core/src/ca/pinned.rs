//! The CA of another datacenter, as a hub or a site stores it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// A pinned CA certificate, stored as DER in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PinnedCa(String);

impl PinnedCa {
    /// Pins a certificate.
    pub fn new(der: &[u8]) -> PinnedCa {
        PinnedCa(STANDARD.encode(der))
    }

    /// Returns the certificate as it is stored.
    pub fn as_base64(&self) -> &str {
        &self.0
    }

    /// Returns the certificate as DER. If the stored text is invalid, the result is empty and so verifies nothing.
    pub fn der(&self) -> Vec<u8> {
        STANDARD.decode(&self.0).unwrap_or_default()
    }

    /// The first 80 bits of the certificate's SHA-256 digest. Operators identify a site's device by this fingerprint of
    /// its CA.
    pub fn fingerprint(&self) -> String {
        Digest::of(&self.der()).hex()[..20].to_owned()
    }
}
