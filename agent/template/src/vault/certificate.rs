//! Obtains certificates for the `pkiCert` template function.
//!
//! Vault issues a new certificate for every request. After a restart, the certificate in the template's destination is
//! therefore reused until it is due for replacement by Vault's clock.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use agent_api::Call;
use agent_compat::go::base64;
use agent_core::state::tables::UnixMs;
use agent_render::{Value, vault};
use agent_tls::{can_act_as_ca, validity_of};
use serde_json::Value as Json;
use tokio::time::timeout;

use super::client::{Vault, VaultError};
use super::lease::{Lease, new_certificate_lifetime, refresh_delay};
use super::settings::VaultSettings;

/// The maximum number of bytes of a destination file that are searched for a certificate.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// How long a certificate from a file waits for Vault's time, before the local clock decides whether it is reused.
const TIME_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time between requests for Vault's time while Vault is unreachable.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A certificate from an earlier run that is not yet due for replacement.
pub struct ReusedCertificate {
    pub value: Value,
    pub lease: Lease,
    /// Whether Vault has told its time. If not, the lease only says when to examine the file again.
    pub is_confirmed: bool,
}

impl Vault {
    /// Returns the certificate in a template's destination, unless it is due for replacement.
    pub(super) async fn reuse_certificate(&self, destination: &str) -> Option<ReusedCertificate> {
        let (value, (from_ms, until_ms)) = read_certificate(destination).await?;
        // Any response has Vault's time. This request needs no token, and is exempt from rate limits.
        let request = self.exchange(&self.settings.endpoint, Call::get("/v1/sys/health"), "");
        let is_confirmed = matches!(timeout(TIME_REQUEST_TIMEOUT, request).await, Ok(Ok(_)));
        let age = Duration::from_millis(self.clock.now_ms().checked_sub(from_ms)?);
        let lifetime = Duration::from_millis(until_ms.saturating_sub(from_ms));
        let wait = refresh_delay(lifetime, &self.settings).checked_sub(age)?;
        let wait =
            if is_confirmed { wait } else { wait.min(RECHECK_INTERVAL).min(self.settings.default_lease_duration) };
        Some(ReusedCertificate { value, lease: Lease::Fixed(wait), is_confirmed })
    }
}

/// Extracts the issued certificate from Vault's response, with a lease that says when to replace the certificate.
/// `now_ms` is Vault's time.
pub fn parse_issued_certificate(
    response: &Json,
    now_ms: UnixMs,
    settings: &VaultSettings,
) -> Result<(Value, Lease), VaultError> {
    let data = &response["data"];
    let pem = |json: &Json| json.as_str().map(|text| format!("{}\n", text.trim_end()));
    let certificate = first_certificate(data["certificate"].as_str().unwrap_or_default()).unwrap_or_default();
    let missing = || VaultError::Other("Vault's response contains no certificate".to_owned());
    let validity = validity_of(&certificate).ok_or_else(missing)?;
    let mut chain: Vec<String> = data["ca_chain"].as_array().into_iter().flatten().filter_map(pem).collect();
    if chain.is_empty() {
        chain.extend(pem(&data["issuing_ca"]));
    }
    let lease = new_certificate_lifetime(validity, now_ms)
        .map_or(Lease::Fixed(settings.default_lease_duration), |lifetime| Lease::expiring_after(lifetime, settings));
    let value = vault::certificate_value(&certificate, &pem(&data["private_key"]).unwrap_or_default(), &chain);
    Ok((value, lease))
}

/// Returns the first certificate in a PEM bundle. With `format=pem_bundle`, Vault puts the private key and the CA in
/// the same field as the certificate.
fn first_certificate(bundle: &str) -> Option<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let block = &bundle[bundle.find("-----BEGIN CERTIFICATE-----")?..];
    Some(format!("{}{END}\n", block.split_once(END)?.0))
}

/// Reads a previously rendered certificate and its validity period from a file. The file must contain exactly one leaf
/// certificate and one key. Otherwise, a template could render an empty key, or the certificate of another `pkiCert`
/// call.
async fn read_certificate(path: &str) -> Option<(Value, (UnixMs, UnixMs))> {
    let path = path.to_owned();
    let read = move || {
        let mut text = String::new();
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text)).map(|_| text)
    };
    let text = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
    let (mut leaves, mut keys, mut chain) = (Vec::new(), Vec::new(), Vec::new());
    for block in text.split("-----BEGIN ").skip(1) {
        let (label, rest) = block.split_once("-----")?;
        let lines: Vec<&str> = rest.split_once("-----END ")?.0.split_whitespace().collect();
        let der = base64::decode(lines.concat().as_bytes()).ok()?;
        let pem = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"));
        match label {
            "CERTIFICATE" if can_act_as_ca(&der) => chain.push(pem),
            "CERTIFICATE" => leaves.push(pem),
            _ if label.ends_with("PRIVATE KEY") => keys.push(pem),
            _ => {}
        }
    }
    let ([leaf], [key]) = (&leaves[..], &keys[..]) else { return None };
    Some((vault::certificate_value(leaf, key, &chain), validity_of(leaf)?))
}
