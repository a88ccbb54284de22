//! A check that reports how long a TLS server's certificate remains valid.
//!
//! The check verifies no signature, so an expired or self-signed certificate is reported rather than rejected. It sends
//! no secret and no application data. [`modern_handshake`] fetches the certificates, [`legacy`] does so for old
//! servers, and [`path`] selects the certificate to report.

mod certificate;
mod crypto;
mod legacy;
mod modern_handshake;
mod path;
mod starttls;

use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use lictor_plugin::{Context, Outcome, Result, Status, bail, tcp};
use rustls::pki_types::ServerName;
use serde::Deserialize;

use certificate::{Certificate, Name};

/// The maximum number of bytes that one connection reads. A chain is about 5 KiB.
const READ_BYTES_MAX: usize = 256 << 10;
const SECONDS_PER_DAY: f64 = 86_400.0;

#[derive(Deserialize)]
struct Config {
    address: String,
    server_name: Option<String>,
    starttls: Option<starttls::Protocol>,
    #[serde(default)]
    root_names: Vec<String>,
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

/// A handshake that got as far as the server's certificates.
struct Handshake {
    /// The certificates, starting with the server's own.
    chain: Vec<Vec<u8>>,
    ending: HandshakeOutcome,
}

/// What happened after the server had sent its certificates.
enum HandshakeOutcome {
    Normal,
    /// The server asked for a client certificate, and then ended the handshake because the check has none.
    NeedsClientCertificate,
    /// The server sent all its hello messages in a legacy handshake. The string names the protocol version.
    Legacy(&'static str),
    /// The server aborted the handshake, so other clients probably cannot connect either.
    Failed(String),
}

lictor_plugin::check! {
    summary: "Reports the number of days until a TLS server's certificate expires.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the server's address and port"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let Handshake { chain, ending } = fetch_certificates(&config)?;
    let chain = chain.iter().map(|certificate| Certificate::parse(certificate)).collect::<Result<Vec<_>>>();
    let chain = chain.context("could not parse a certificate in the server's chain")?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs() as i64;
    let is_root = |name: Name<'_>| config.root_names.contains(&name.short_name()) || path::is_public_root(name);
    let index = path::find_first_to_expire(&chain, now, is_root).context("the server presented no certificate")?;
    let (certificate, kind) = (&chain[index], if index == 0 { "certificate" } else { "CA certificate" });
    let name = format!("the {kind} {:?}", certificate.subject.short_name());
    let days_until = |time: i64| (time - now) as f64 / SECONDS_PER_DAY;
    if certificate.start > now {
        bail!("{name} is not valid yet: its validity starts in {:.1} days", days_until(certificate.start));
    }
    let mut outcome = expiry_outcome(&config, &name, days_until(certificate.end));
    match ending {
        HandshakeOutcome::Normal => {}
        HandshakeOutcome::NeedsClientCertificate => outcome.output += "; the server requires a client certificate",
        HandshakeOutcome::Legacy(version) => {
            outcome.output += &format!("; read with {version}, because a modern handshake failed")
        }
        HandshakeOutcome::Failed(cause) => {
            outcome.status = outcome.status.max(Status::Warning);
            outcome.output += &format!("; but the handshake then failed: {cause}");
        }
    }
    Ok(outcome)
}

fn expiry_outcome(config: &Config, name: &str, days: f64) -> Outcome {
    let text = match days < 0.0 {
        true => format!("{name} expired {:.1} days ago", -days),
        false => format!("{name} is valid for {days:.1} more days"),
    };
    let outcome = match days {
        days if days < config.critical_days => Outcome::critical(text),
        days if days < config.warning_days => Outcome::warning(text),
        _ => Outcome::passing(text),
    };
    outcome.gauge("days_left", days)
}

/// Tries the handshake variants from the newest to the oldest until the server sends its certificates. Each attempt
/// uses a new connection.
fn fetch_certificates(config: &Config) -> Result<Handshake> {
    let host = config.address.rsplit_once(':').context("address must be host:port")?.0.trim_matches(['[', ']']);
    let name = ServerName::try_from(config.server_name.as_deref().unwrap_or(host).to_owned());
    let name = name.context("server_name is not a valid host name")?;
    let modern = modern_handshake::handshake(&mut connect(config)?, name.clone());
    modern.or_else(|error| {
        let hellos = [legacy::tls_1_2_hello(&name), legacy::tls_1_0_hello()];
        let legacy = hellos.iter().find_map(|hello| legacy::handshake(&mut connect(config).ok()?, hello).ok());
        legacy.ok_or_else(|| error.context("the TLS handshake failed"))
    })
}

fn connect(config: &Config) -> Result<tcp::Bounded<TcpStream>> {
    let mut stream = tcp::Bounded::new(tcp::connect(&config.address, Duration::from_secs(5))?, READ_BYTES_MAX);
    if let Some(protocol) = config.starttls {
        starttls::request_tls(&mut stream, protocol).context("STARTTLS failed")?;
    }
    Ok(stream)
}
