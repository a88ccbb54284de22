//! A check that performs a TLS 1.2 or 1.3 handshake and reports how long the server's certificate remains valid.
//!
//! The check does not verify trust, so an expired or self-signed certificate is reported rather than rejected. The
//! handshake checks the server's signature, but a chain that has been received is reported even if the handshake fails.

mod certificate;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use lictor_plugin::{Context, Outcome, Result, bail, tcp};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use serde::Deserialize;

/// The maximum number of bytes that one run reads. A chain is about 5 KiB.
const READ_BYTES_MAX: usize = 256 << 10;
const SECONDS_PER_DAY: f64 = 86_400.0;

#[derive(Deserialize)]
struct Config {
    address: String,
    server_name: Option<String>,
    #[serde(default = "default_warning_days")]
    warning_days: f64,
    #[serde(default = "default_critical_days")]
    critical_days: f64,
}

fn default_warning_days() -> f64 {
    30.0
}

fn default_critical_days() -> f64 {
    7.0
}

lictor_plugin::check! {
    summary: "Reports the number of days until a TLS server's certificate expires.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the server's address and port"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let host = config.address.rsplit_once(':').context("address must be host:port")?.0.trim_matches(['[', ']']);
    let name = config.server_name.as_deref().unwrap_or(host).to_owned();
    let chain = fetch_certificate_chain(&config.address, name)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs() as i64;
    let mut validities = Vec::new();
    for certificate in &chain {
        validities.push(
            certificate::parse_validity_period(certificate)
                .context("could not parse a certificate in the server's chain")?,
        );
    }
    if let Some((start, _)) = validities.iter().find(|(start, _)| *start > now) {
        bail!(
            "a certificate is not valid yet: its validity starts in {:.1} days",
            (start - now) as f64 / SECONDS_PER_DAY
        );
    }
    let first = validities.iter().map(|(_, end)| *end).min().context("the server presented no certificate")?;
    Ok(expiry_outcome(&config, (first - now) as f64 / SECONDS_PER_DAY))
}

fn expiry_outcome(config: &Config, days: f64) -> Outcome {
    let text =
        if days < 0.0 { format!("expired {:.1} days ago", -days) } else { format!("valid for {days:.1} more days") };
    let outcome = match days {
        days if days < config.critical_days => Outcome::critical(text),
        days if days < config.warning_days => Outcome::warning(text),
        _ => Outcome::passing(text),
    };
    outcome.gauge("days_left", days)
}

/// Performs the TLS handshake and returns the chain that the server presented.
fn fetch_certificate_chain(address: &str, name: String) -> Result<Vec<CertificateDer<'static>>> {
    let provider = Arc::new(rustls_rustcrypto::provider());
    let witness = Arc::new(RecordingVerifier { provider: provider.clone(), chain: Mutex::new(Vec::new()) });
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(witness.clone())
        .with_no_client_auth();
    let name = ServerName::try_from(name).context("server_name is not a valid host name")?;
    let mut connection = ClientConnection::new(Arc::new(config), name)?;
    let mut stream = tcp::Bounded::new(tcp::connect(address, Duration::from_secs(5))?, READ_BYTES_MAX);
    let mut shaken = Ok(());
    while connection.is_handshaking() && shaken.is_ok() {
        shaken = connection.complete_io(&mut stream).map(|_| ());
    }
    let chain =
        std::mem::take(&mut *witness.chain.lock().expect("the lock cannot be poisoned in a single-threaded plugin"));
    // A server that requires a client certificate aborts the handshake, but has already presented its own certificate.
    match shaken {
        Err(error) if chain.is_empty() => Err(error).context("the TLS handshake failed"),
        _ => Ok(chain),
    }
}

/// A verifier that accepts any chain and records it.
#[derive(Debug)]
struct RecordingVerifier {
    provider: Arc<CryptoProvider>,
    chain: Mutex<Vec<CertificateDer<'static>>>,
}

impl ServerCertVerifier for RecordingVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut chain = self
            .chain
            .lock()
            .map_err(|_| Error::General("internal error while reading the server's certificates".into()))?;
        chain.push(leaf.clone().into_owned());
        chain.extend(others.iter().map(|other| other.clone().into_owned()));
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
