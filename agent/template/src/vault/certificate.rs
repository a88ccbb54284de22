//! Obtains certificates for the `pkiCert` template function.
//!
//! Vault issues a new certificate for every request. To avoid a new certificate at each restart, the one in the
//! template's files is reused until Vault's clock shows that it is due for replacement.

use std::time::Duration;

use agent_api::Call;
use agent_core::state::tables::UnixMs;
use agent_render::vault::VaultQuery;
use agent_render::{CertificateFiles, Value, vault};
use agent_runtime::task::spawn_blocking;
use agent_tls::validity_of;
use serde_json::Value as Json;
use tokio::time::timeout;

use super::client::{Vault, VaultError};
use super::lease::{Lease, issued_certificate_lifetime, refresh_delay};
use super::settings::VaultSettings;
use super::stored_certificate::read_certificate;

/// The timeout for reading Vault's clock. That clock decides whether a stored certificate can be reused. After a
/// timeout, the local clock decides instead.
const VAULT_CLOCK_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum delay between attempts to read Vault's clock while Vault is unreachable.
const VAULT_CLOCK_RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Options for reusing a certificate that a template wrote to its files before a restart or reload.
pub struct CertificateReuseOptions {
    /// The template's files.
    pub files: CertificateFiles,
    /// Whether to reuse a certificate that is due for replacement but has not expired. Such a certificate is used until
    /// Vault has issued a new one.
    pub accepts_due: bool,
}

/// A certificate from an earlier run.
pub struct StoredCertificate {
    pub value: Value,
    pub lease: Lease,
    /// Whether the certificate's age was computed from Vault's clock. If Vault did not respond, the local clock was
    /// used, and `lease` is shortened so that the age is checked again soon.
    pub is_confirmed: bool,
}

impl Vault {
    /// Returns the certificate that is stored in a template's files, or `None` if there is no reusable certificate.
    pub(super) async fn find_reusable_certificate(
        &self,
        query: &VaultQuery,
        reuse: &mut CertificateReuseOptions,
    ) -> Option<StoredCertificate> {
        let accepts_due = std::mem::take(&mut reuse.accepts_due);
        let files = reuse.files.clone();
        let parameters = query.parameters.clone();
        let read = spawn_blocking(move || read_certificate(&files, &parameters));
        let (value, (from_ms, until_ms)) = read.await.ok()??;
        // Request the health endpoint to get Vault's time, which every response contains. This endpoint needs no token
        // and is exempt from rate limits.
        let request = self.exchange(&self.settings.endpoint, Call::get("/v1/sys/health"), "");
        let is_confirmed = matches!(timeout(VAULT_CLOCK_READ_TIMEOUT, request).await, Ok(Ok(_)));
        // If Vault did not respond, `now_ms` falls back to the local clock. A device without a real-time clock or an
        // uplink can boot with a time before the certificate was issued. In that case, treat the certificate as brand
        // new.
        let age_ms = self.clock.now_ms().checked_sub(from_ms).or((!is_confirmed).then_some(0))?;
        let age = Duration::from_millis(age_ms);
        let lifetime = Duration::from_millis(until_ms.saturating_sub(from_ms));
        let wait = refresh_delay(lifetime, &self.settings).checked_sub(age);
        let wait = wait.or((accepts_due && age < lifetime).then_some(Duration::ZERO))?;
        let wait = if is_confirmed {
            wait
        } else {
            wait.min(VAULT_CLOCK_RETRY_DELAY_MAX).min(self.settings.default_lease_duration)
        };
        Some(StoredCertificate { value, lease: Lease::Fixed(wait), is_confirmed })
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
    let lease = issued_certificate_lifetime(validity, now_ms)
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
