//! The settings of the HTTP transport, and the `CONSUL_*` environment variables that supply them.

use std::fmt;

use agent_compat::{go, text};
use agent_node_rules::health::spec::TlsOptions;
use agent_tls::{OwnCertificate, TlsConnector, TrustedRoots};

use crate::{Address, Error};

/// How to connect and authenticate to an agent. The default is `http://127.0.0.1:8500` without a token.
#[derive(Clone, Default)]
pub struct Config {
    /// The agent's address.
    pub address: Address,
    /// The ACL token; empty for the agent's default token.
    pub token: String,
    /// `user:password` for a reverse proxy in front of the agent.
    pub basic_auth: Option<String>,
    /// The default datacenter for requests; empty for the agent's own.
    pub datacenter: String,
    /// Whether reads use the `stale` consistency mode by default. A request can override this default with
    /// `consistent`.
    pub stale: bool,
    /// The settings for HTTPS.
    pub tls: TlsConfig,
}

/// Formats the configuration without the credentials.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("address", &self.address).field("tls", &self.tls).finish_non_exhaustive()
    }
}

impl Config {
    /// Reads the environment variables of the CLI, such as `CONSUL_HTTP_ADDR`, `CONSUL_HTTP_TOKEN` and `CONSUL_CACERT`.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid address, an unreadable token file, or a namespace or partition other than
    /// `default`.
    pub fn from_env() -> Result<Config, Error> {
        Config::from_variables(&|name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned()))
    }

    /// Builds the configuration as [`Config::from_env`] does, but looks up each variable by calling `variable`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Config::from_env`].
    pub fn from_variables(variable: &dyn Fn(&str) -> Option<String>) -> Result<Config, Error> {
        let string = |name| variable(name).unwrap_or_default();
        let https = go::parse_bool(&string("CONSUL_HTTP_SSL")) == Some(true);
        let (address, credentials) = match string("CONSUL_HTTP_ADDR").as_str() {
            "" => (Address { https, ..Address::default() }, None),
            address => Address::parse_with_credentials(address, https)?,
        };
        // Reject any namespace or partition other than `default`. Otherwise, a request intended for another namespace
        // or partition would read or write the default one by mistake.
        for (flag, variable) in [("namespace", "CONSUL_NAMESPACE"), ("partition", "CONSUL_PARTITION")] {
            let named = string(variable);
            if !matches!(named.as_str(), "" | "default") {
                return Err(Error::Config(format!(
                    "{flag} {named:?} does not exist: -{flag} and {variable} accept only \"default\""
                )));
            }
        }
        // The token file takes precedence over `CONSUL_HTTP_TOKEN`, because that variable is often set globally.
        let token = match string("CONSUL_HTTP_TOKEN_FILE").as_str() {
            "" => string("CONSUL_HTTP_TOKEN"),
            file => read_token(file).map_err(|error| Error::Config(format!("Error loading token file: {error}")))?,
        };
        let tls = TlsConfig {
            ca_file: string("CONSUL_CACERT"),
            ca_path: string("CONSUL_CAPATH"),
            client_cert: string("CONSUL_CLIENT_CERT"),
            client_key: string("CONSUL_CLIENT_KEY"),
            server_name: string("CONSUL_TLS_SERVER_NAME"),
            skip_verify: go::parse_bool(&string("CONSUL_HTTP_SSL_VERIFY")) == Some(false),
        };
        let basic_auth = variable("CONSUL_HTTP_AUTH").filter(|auth| !auth.is_empty()).or(credentials);
        Ok(Config { address, token, basic_auth, tls, ..Config::default() })
    }
}

fn read_token(file: &str) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("open {file}: {}", go::format_io_error(&error)))?;
    Ok(text::decode(&bytes).map_err(|error| format!("{file}: {error}"))?.trim().to_owned())
}

/// The settings for HTTPS. An empty string means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// A PEM file of CA certificates to trust instead of the system's.
    pub ca_file: String,
    /// A directory of PEM files with CA certificates to trust.
    pub ca_path: String,
    /// The client certificate file, for mTLS.
    pub client_cert: String,
    /// The private key file of the client certificate.
    pub client_key: String,
    /// The name to verify in the agent's certificate, instead of the host of the address.
    pub server_name: String,
    /// Disables verification of the agent's certificate.
    pub skip_verify: bool,
}

impl TlsConfig {
    /// Builds the TLS connector from the certificate files and the CA certificates in `ca_pem`. Performs blocking I/O.
    pub(super) fn connector(&self, ca_pem: &str) -> Result<TlsConnector, String> {
        let identity = match (self.client_cert.is_empty(), self.client_key.is_empty()) {
            (true, true) => None,
            (false, false) => {
                Some(OwnCertificate::read(&self.client_cert, &self.client_key).map_err(|error| error.to_string())?)
            }
            (true, false) | (false, true) => return Err("both client cert and client key must be provided".to_owned()),
        };
        let connector = self.trusted_roots(ca_pem)?.map_or_else(TlsConnector::default, TlsConnector::trusting);
        Ok(match identity {
            None => connector,
            Some(identity) => connector.with_client_certificate(identity),
        })
    }

    fn trusted_roots(&self, ca_pem: &str) -> Result<Option<TrustedRoots>, String> {
        if ca_pem.is_empty() || !self.ca_file.is_empty() {
            return TrustedRoots::read(&self.ca_file, &self.ca_path).map_err(|error| error.to_string());
        }
        let mut roots = TrustedRoots::none();
        if !ca_pem.contains("-----BEGIN CERTIFICATE-----") || roots.add_pem(ca_pem).is_err() {
            return Err("the inline CA certificate is invalid: give its content in PEM format".to_owned());
        }
        Ok(Some(roots))
    }

    pub(super) fn options(&self) -> TlsOptions {
        TlsOptions { server_name: self.server_name.clone(), skip_verify: self.skip_verify }
    }
}
