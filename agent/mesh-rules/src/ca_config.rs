//! The settings of the mesh CA, from `connect.ca_config` or the API.

use agent_compat::duration;
use serde_json::{Map, Value};

use super::authority::leaf_ttl_ms;

/// The lifetime of a generated root, unless `RootCertTTL` is set.
pub(crate) const ROOT_TTL_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// The defaults that the API shows for a CA that the agent's configuration has set up.
pub(super) const SHOWN_DEFAULTS: [(&str, &str); 3] =
    [("LeafCertTTL", "72h"), ("IntermediateCertTTL", "8760h"), ("RotationPeriod", "2160h")];

/// The API names of the CA settings. Configuration files spell the names with underscores.
pub const CA_SETTING_NAMES: [&str; 12] = [
    "ClusterID",
    "CSRMaxConcurrent",
    "CSRMaxPerSecond",
    "IntermediateCertTTL",
    "LeafCertTTL",
    "PrivateKey",
    "PrivateKeyBits",
    "PrivateKeyType",
    "RootCert",
    "RootCertTTL",
    "RotationPeriod",
    "SkipValidate",
];

/// Why the CA cannot honor its settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CaConfigError {
    /// `LeafCertTTL` is not a duration. The variant contains the invalid value, which is quoted if it was a JSON
    /// string.
    #[error("LeafCertTTL {0} is not a valid duration")]
    MalformedLeafTtl(String),
    /// `LeafCertTTL` is below the minimum.
    #[error("leaf cert TTL must be greater or equal than 1h0m0s")]
    LeafTtlTooShort,
    /// `LeafCertTTL` is above the maximum.
    #[error("leaf cert TTL must be less than 8760h0m0s")]
    LeafTtlTooLong,
    /// `RootCertTTL` is malformed or too short.
    #[error("RootCertTTL must be a duration at least as long as LeafCertTTL")]
    InvalidRootTtl,
    /// The named setting is negative or is not a number.
    #[error("{0} must be a non-negative number")]
    InvalidNumber(String),
    /// The named setting must be a PEM string, but its JSON value has another type.
    #[error("{0} must be a PEM string")]
    NotPem(&'static str),
    /// The CA cannot generate a key of the requested type.
    #[error("PrivateKeyType must be \"ec\": to use another key type, supply your own key in PrivateKey")]
    UnsupportedKeyType,
    /// The CA cannot generate a key of the requested size.
    #[error("PrivateKeyBits must be 256: to use a larger key, supply your own key in PrivateKey")]
    UnsupportedKeySize,
}

/// Returns the API name of a setting that is written in any spelling; `None` for an unknown setting.
#[must_use]
pub fn canonical_name(written: &str) -> Option<&'static str> {
    let plain = written.replace('_', "");
    CA_SETTING_NAMES.into_iter().find(|name| name.eq_ignore_ascii_case(&plain))
}

/// Rejects settings that the CA could not honor.
///
/// # Errors
/// A setting is invalid or unsupported. The message names the setting and the remedy.
pub fn check(config: &Map<String, Value>) -> Result<(), CaConfigError> {
    leaf_ttl_ms(config)?;
    root_ttl_ms(config)?;
    numeric_setting(config, "CSRMaxPerSecond")?;
    numeric_setting(config, "CSRMaxConcurrent")?;
    if let Some(name) = ["RootCert", "PrivateKey"]
        .iter()
        .find(|name| non_empty_setting(config, name).is_some_and(|pem| !pem.is_string()))
    {
        return Err(CaConfigError::NotPem(name));
    }
    if non_empty_setting(config, "PrivateKey").is_some() {
        return Ok(());
    }
    if non_empty_setting(config, "PrivateKeyType").is_some_and(|kind| kind != "ec") {
        return Err(CaConfigError::UnsupportedKeyType);
    }
    if numeric_setting(config, "PrivateKeyBits")?.is_some_and(|bits| bits > 256.0) {
        return Err(CaConfigError::UnsupportedKeySize);
    }
    Ok(())
}

/// The lifetime of a generated root.
///
/// # Errors
/// `RootCertTTL` is not a duration, or is shorter than the lifetime of a leaf certificate.
pub(crate) fn root_ttl_ms(config: &Map<String, Value>) -> Result<u64, CaConfigError> {
    let ttl_ms = match non_empty_setting(config, "RootCertTTL") {
        None => Some(0),
        Some(Value::String(text)) => duration::parse_ms(text).ok(),
        Some(nanoseconds) => nanoseconds.as_u64().map(|nanoseconds| nanoseconds.div_ceil(1_000_000)),
    };
    match ttl_ms {
        Some(0) => Ok(ROOT_TTL_MS),
        Some(ttl_ms) if ttl_ms >= leaf_ttl_ms(config)? => Ok(ttl_ms),
        _ => Err(CaConfigError::InvalidRootTtl),
    }
}

/// A numeric setting; `None` if it is absent or zero.
///
/// # Errors
/// The setting is negative or not a number.
pub fn numeric_setting(config: &Map<String, Value>, name: &str) -> Result<Option<f64>, CaConfigError> {
    let Some(value) = non_empty_setting(config, name) else { return Ok(None) };
    match value.as_f64().or_else(|| value.as_str()?.parse().ok()) {
        Some(number) if number >= 0.0 => Ok((number > 0.0).then_some(number)),
        _ => Err(CaConfigError::InvalidNumber(name.to_owned())),
    }
}

fn non_empty_setting<'a>(config: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    config.get(name).filter(|value| !value.is_null() && *value != "")
}
