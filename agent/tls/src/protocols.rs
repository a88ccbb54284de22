//! The TLS versions and cipher suites that a listener or a connection may negotiate.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, ClientConfig, ConfigBuilder, Error, ServerConfig, SupportedProtocolVersion, WantsVerifier};

/// Why a list of cipher suites is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum CipherSuiteError {
    /// A name is neither a supported suite nor a legacy suite.
    #[error("unsupported cipher {name:?}: choose from {}", tls12_suite_names())]
    Unknown { name: String },
    /// The list contains only legacy suites.
    #[error("none of the listed cipher suites is supported: add one of {}", tls12_suite_names())]
    NoneSupported,
}

/// The allowed TLS versions and cipher suites, from `tls_min_version` and `tls_cipher_suites`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protocols {
    /// Whether TLS 1.2 is refused.
    pub tls13_only: bool,
    /// The allowed TLS 1.2 suites; empty allows all. As in Go, TLS 1.3 suites are not configurable.
    pub cipher_suites: Vec<CipherSuite>,
}

impl Protocols {
    /// Parses a comma-separated list of suite names. Legacy suites are skipped, because they are never negotiated.
    ///
    /// # Errors
    /// A name is unknown, or the list contains only legacy suites.
    pub fn parse_cipher_suites(list: &str) -> Result<Vec<CipherSuite>, CipherSuiteError> {
        let mut suites = Vec::new();
        for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            // Go also accepts the ChaCha20 suites without the hash suffix.
            let full = if name.ends_with("_POLY1305") { format!("{name}_SHA256") } else { name.to_owned() };
            match tls12_suites().find(|suite| suite.as_str() == Some(&full)) {
                Some(suite) => suites.push(suite),
                None if is_legacy_suite(name) => {}
                None => return Err(CipherSuiteError::Unknown { name: name.to_owned() }),
            }
        }
        if suites.is_empty() && !list.trim().is_empty() {
            return Err(CipherSuiteError::NoneSupported);
        }
        Ok(suites)
    }

    /// The allowed versions.
    pub fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        static VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];
        if self.tls13_only { &VERSIONS[..1] } else { &VERSIONS }
    }

    /// Returns a crypto provider with only the allowed cipher suites.
    pub fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = super::ciphers::provider();
        if !self.cipher_suites.is_empty() {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || self.cipher_suites.contains(&suite.suite()));
        }
        Arc::new(provider)
    }

    pub(super) fn server_config_builder(&self) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, Error> {
        ServerConfig::builder_with_provider(self.provider()).with_protocol_versions(self.versions())
    }

    pub(super) fn client_config_builder(&self) -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
        ClientConfig::builder_with_provider(self.provider()).with_protocol_versions(self.versions())
    }
}

fn tls12_suites() -> impl Iterator<Item = CipherSuite> {
    ring::ALL_CIPHER_SUITES.iter().filter(|suite| suite.tls13().is_none()).map(|suite| suite.suite())
}

fn tls12_suite_names() -> String {
    tls12_suites().filter_map(|suite| suite.as_str()).collect::<Vec<_>>().join(", ")
}

/// Whether a suite lacks forward secrecy or authenticated encryption.
fn is_legacy_suite(name: &str) -> bool {
    name.starts_with("TLS_") && ["TLS_RSA_WITH_", "_CBC_SHA", "_RC4_"].iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configured_cipher_suite_list_never_falls_back_to_allowing_all_suites() {
        let parse = Protocols::parse_cipher_suites;
        assert_eq!(
            parse("TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"),
            Ok(vec![CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256])
        );
        for list in ["TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA", "AES", ","] {
            assert!(parse(list).unwrap_err().to_string().contains("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), "{list}");
        }
    }
}
