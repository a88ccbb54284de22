//! Obtains certificates for the `pkiCert` template function.
//!
//! Vault issues a new certificate for every request. After a restart, the certificate in the template's destination is
//! therefore reused until it is due for replacement.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use agent_compat::go::base64;
use agent_render::{Value, vault};
use agent_runtime::env::{Clock, SystemClock};
use agent_tls::{can_act_as_ca, validity_of};
use serde_json::Value as Json;

use super::client::VaultError;
use super::lease::{INTERVAL_MIN, Lease, refresh_delay};
use super::settings::VaultSettings;

/// The maximum number of bytes of a destination file that are searched for a certificate.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Extracts the issued certificate from Vault's response, with a lease that says when to replace the certificate.
pub fn parse_issued_certificate(response: &Json, settings: &VaultSettings) -> Result<(Value, Lease), VaultError> {
    let data = &response["data"];
    let pem = |json: &Json| json.as_str().map(|text| format!("{}\n", text.trim_end()));
    let certificate = first_certificate(data["certificate"].as_str().unwrap_or_default()).unwrap_or_default();
    let missing = || VaultError::Other("Vault's response contains no certificate".to_owned());
    let (from_ms, until_ms) = validity_of(&certificate).ok_or_else(missing)?;
    let mut chain: Vec<String> = data["ca_chain"].as_array().into_iter().flatten().filter_map(pem).collect();
    if chain.is_empty() {
        chain.extend(pem(&data["issuing_ca"]));
    }
    // Vault backdates certificates, so measure the remaining lifetime from now. If the local clock is wrong, use the
    // whole validity period as the best estimate.
    let now_ms = SystemClock.wall_ms();
    let start_ms = if (from_ms..until_ms).contains(&now_ms) { now_ms } else { from_ms };
    let wait = refresh_delay(Duration::from_millis(until_ms.saturating_sub(start_ms)), settings);
    let value = vault::certificate_value(&certificate, &pem(&data["private_key"]).unwrap_or_default(), &chain);
    Ok((value, Lease::Fixed(wait.max(INTERVAL_MIN))))
}

/// Returns the first certificate in a PEM bundle. With `format=pem_bundle`, Vault puts the private key and the CA in
/// the same field as the certificate.
fn first_certificate(bundle: &str) -> Option<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let block = &bundle[bundle.find("-----BEGIN CERTIFICATE-----")?..];
    Some(format!("{}{END}\n", block.split_once(END)?.0))
}

/// Reads a previously rendered certificate from a file. Returns `None` if the certificate is due for replacement. The
/// file must contain exactly one leaf certificate and one key. Otherwise, a template could render an empty key, or the
/// certificate of another `pkiCert` call.
pub async fn read_reusable_certificate(path: &str, settings: &VaultSettings) -> Option<(Value, Lease)> {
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
    let (from_ms, until_ms) = validity_of(leaf)?;
    let age = Duration::from_millis(SystemClock.wall_ms().checked_sub(from_ms)?);
    let wait = refresh_delay(Duration::from_millis(until_ms.saturating_sub(from_ms)), settings).checked_sub(age)?;
    Some((vault::certificate_value(leaf, key, &chain), Lease::Fixed(wait)))
}
