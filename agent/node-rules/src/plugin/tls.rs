//! The TLS settings for a plugin's connections, as configured by the check, notifier or discoverer that uses the
//! plugin.
//!
//! The agent applies the settings outside the sandbox. [`crate::origin`] decides which files a check's TLS settings may
//! refer to.

use agent_core::digest::Digest;
use serde::{Deserialize, Serialize};

/// The `tls_*` settings of one check, notifier or discoverer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginTls {
    /// The server name to send and verify; empty to use the target host.
    pub server_name: String,
    /// Which server certificates are accepted.
    pub trust: ServerTrust,
    /// The certificate to present to servers that request one.
    pub client: Option<ClientCertificate>,
}

/// The certificates that are accepted from a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerTrust {
    /// Certificates that one of the system's CAs has issued for the server name.
    #[default]
    System,
    /// Any certificate.
    Any,
    /// Certificates with one of these fingerprints, regardless of their issuer, names and validity dates.
    Pins(Vec<Digest>),
    /// Certificates that a CA in this PEM file has issued for the server name. The certificates in the file are also
    /// accepted as pinned certificates.
    CaFile(String),
    /// Like [`ServerTrust::CaFile`], but holds the PEM text instead of a path.
    CaPem(String),
}

/// The PEM files of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The file with the certificate chain.
    pub cert_file: String,
    /// The file with the private key.
    pub key_file: String,
}

impl PluginTls {
    /// The files that the agent reads for a handshake.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        let ca_file = match &self.trust {
            ServerTrust::CaFile(path) => Some(path),
            ServerTrust::System | ServerTrust::Any | ServerTrust::Pins(_) | ServerTrust::CaPem(_) => None,
        };
        let client_files = self.client.iter().flat_map(|client| [&client.cert_file, &client.key_file]);
        ca_file.into_iter().chain(client_files).map(String::as_str)
    }

    /// Whether these settings include pinned certificates, a custom CA or a client certificate. Built-in checks do not
    /// support these features; plugin checks do.
    pub fn has_plugin_only_settings(&self) -> bool {
        self.client.is_some() || !matches!(self.trust, ServerTrust::System | ServerTrust::Any)
    }
}

/// Parses a SHA-256 fingerprint, as lictor, OpenSSL or a browser shows it: 64 hexadecimal digits, optionally after
/// `sha256:`, and optionally separated by colons or spaces.
pub fn parse_fingerprint(text: &str) -> Option<Digest> {
    Digest::parse(&text.trim().trim_start_matches("sha256:").replace([':', ' '], "")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_may_have_a_prefix_or_separators() {
        for text in [format!("sha256:{}", "ab".repeat(32)), ["AB"; 32].join(":"), ["ab"; 32].join(" ")] {
            assert_eq!(parse_fingerprint(&text).map(|digest| *digest.as_bytes()), Some([0xab; 32]), "{text}");
        }
        assert_eq!(parse_fingerprint(&["AB"; 20].join(":")), None);
    }
}
