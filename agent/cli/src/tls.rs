//! The TLS settings of a command, from its flags and environment. The files are read before any request is sent.

use agent_core::health::spec::TlsOptions;
use agent_tls::{OwnCertificate, TlsConnector, TrustedRoots};

/// What the flags and the environment say about TLS; empty texts mean absent.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    /// A file of trusted certificates.
    pub ca_file: String,
    /// A directory of such files.
    pub ca_path: String,
    /// The client's certificate.
    pub client_cert: String,
    /// Its key.
    pub client_key: String,
    /// The name the server must prove instead of the address's host.
    pub server_name: String,
    /// Accept any server.
    pub skip_verify: bool,
}

impl TlsSettings {
    /// Reads the files that are named.
    ///
    /// # Errors
    /// A file that can't be used, or a certificate without its key, in Consul's words.
    pub fn connector(&self) -> Result<TlsConnector, String> {
        let identity = match (self.client_cert.is_empty(), self.client_key.is_empty()) {
            (true, true) => None,
            (false, false) => Some(OwnCertificate::read(&self.client_cert, &self.client_key)?),
            (true, false) | (false, true) => return Err("both client cert and client key must be provided".to_owned()),
        };
        let connector = TrustedRoots::read(&self.ca_file, &self.ca_path)?
            .map_or_else(TlsConnector::default, TlsConnector::trusting);
        Ok(match identity {
            None => connector,
            Some(identity) => connector.proving(identity),
        })
    }

    /// What the server has to prove.
    pub fn options(&self) -> TlsOptions {
        TlsOptions { server_name: self.server_name.clone(), skip_verify: self.skip_verify }
    }
}
