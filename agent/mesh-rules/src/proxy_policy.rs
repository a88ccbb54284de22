//! The settings that proxies take from config entries, including TLS parameters and limits.
//!
//! These settings are stored as their author wrote them. The functions that read them therefore accept the same
//! spellings of field names as Consul, such as `TLSMinVersion` and `tls_min_version`.

use serde_json::Value;

use super::normalization::RequestNormalizer;
use super::routing::{ExposedPath, InboundSettings, UpstreamSettings, flag_at, text_at};
use super::shape::{self, values_at_path};
use super::typed_views::{NullableStrings, blocks};
use super::validation::{ErrorPathExt, ValidationError, invalid};

blocks! {
    /// The content of the `TLS` field of the `mesh` entry.
    struct MeshTls<'a> {
        "Incoming" as incoming: TlsConfig<'a>, IfSet, Applied;
        "Outgoing" as outgoing: TlsConfig<'a>, IfSet, Applied;
    }

    /// The TLS versions and cipher suites as written in the config entry.
    struct TlsConfig<'a> {
        "TLSMinVersion" as min_version: &'a str, IfSet, Applied;
        "TLSMaxVersion" as max_version: &'a str, IfSet, Applied;
        "CipherSuites" as cipher_suites: NullableStrings<'a>, IfSet, Applied;
    }
}

/// The TLS 1.2 cipher suites that work with the ECDSA keys of leaf certificates.
const CIPHER_SUITES: [&str; 3] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// The TLS parameters allowed for either incoming or outgoing connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsParameters {
    /// Whether TLS 1.2 is allowed.
    pub tls12: bool,
    /// Whether TLS 1.3 is allowed.
    pub tls13: bool,
    /// The allowed TLS 1.2 cipher suites by IANA name; empty for all. TLS 1.3 suites are not configurable.
    pub cipher_suites: Vec<String>,
}

/// The `TLS` field of the `mesh` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsPolicy {
    /// The parameters for connections that a proxy accepts.
    pub incoming: TlsParameters,
    /// The parameters for connections that a proxy opens.
    pub outgoing: TlsParameters,
}

impl TlsPolicy {
    /// Reads the `TLS` field. If the field is null, the policy allows everything that proxies support.
    ///
    /// # Errors
    /// The field is malformed, or no connection could satisfy it.
    pub fn read(tls: &Value) -> Result<TlsPolicy, ValidationError> {
        let fields = shape::read(tls, MeshTls::FIELDS).within("TLS: ")?;
        let MeshTls { incoming, outgoing } = MeshTls::of(&fields);
        Ok(TlsPolicy {
            incoming: TlsParameters::read(&incoming).within("TLS.Incoming.")?,
            outgoing: TlsParameters::read(&outgoing).within("TLS.Outgoing.")?,
        })
    }
}

impl TlsParameters {
    /// Reads the TLS parameters for connections that use a mesh leaf certificate.
    pub(super) fn read(fields: &TlsConfig<'_>) -> Result<TlsParameters, ValidationError> {
        TlsParameters::read_with_usable_suites(fields, &CIPHER_SUITES)
    }

    /// Like `read`, but also accepts RSA cipher suites, for a certificate whose key may be either ECDSA or RSA.
    pub(super) fn read_allowing_rsa_suites(fields: &TlsConfig<'_>) -> Result<TlsParameters, ValidationError> {
        let rsa = CIPHER_SUITES.map(|name| name.replace("ECDSA", "RSA"));
        let usable: Vec<&str> = CIPHER_SUITES.into_iter().chain(rsa.iter().map(String::as_str)).collect();
        TlsParameters::read_with_usable_suites(fields, &usable)
    }

    fn read_with_usable_suites(fields: &TlsConfig<'_>, usable: &[&str]) -> Result<TlsParameters, ValidationError> {
        let minor_version = |field: &str, version: &str, automatic: u8| match version {
            "" | "TLS_AUTO" => Ok(automatic),
            "TLSv1_0" => Ok(0),
            "TLSv1_1" => Ok(1),
            "TLSv1_2" => Ok(2),
            "TLSv1_3" => Ok(3),
            other => Err(invalid!("{field}: unknown TLS version {other:?}: use TLSv1_2 or TLSv1_3")),
        };
        let lowest = minor_version("TLSMinVersion", fields.min_version, 2)?;
        let allowed = lowest..=minor_version("TLSMaxVersion", fields.max_version, 3)?;
        let tls12 = allowed.contains(&2);
        let tls13 = allowed.contains(&3);
        if !tls12 && !tls13 {
            return Err(invalid!("TLSMaxVersion must be TLSv1_2 or later and must not be lower than TLSMinVersion"));
        }
        let names = fields.cipher_suites.iter().flatten().copied().filter(|name| !name.is_empty());
        let cipher_suites: Vec<String> = names.map(str::to_owned).collect();
        let is_usable = cipher_suites.iter().any(|name| usable.contains(&name.as_str()));
        if tls12 && !cipher_suites.is_empty() && !is_usable {
            return Err(invalid!("CipherSuites must include one of {}", usable.join(", ")));
        }
        Ok(TlsParameters { tls12, tls13, cipher_suites })
    }
}

/// The settings that a proxy takes from one `mesh`, `proxy-defaults` or `service-defaults` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxySettings {
    /// The TLS policy. An entry stored by an earlier version may have an invalid policy; the proxy then rejects
    /// connections.
    pub tls: Result<TlsPolicy, ValidationError>,
    /// How requests are normalized.
    pub normalization: RequestNormalizer,
    /// The settings for inbound traffic.
    pub inbound: InboundSettings,
    /// The paths that are reachable without mTLS.
    pub exposed: Vec<ExposedPath>,
    /// Whether requests are logged.
    pub access_logs: bool,
    upstream_defaults: UpstreamSettings,
    upstream_overrides: Vec<UpstreamOverride>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UpstreamOverride {
    service: String,
    peer: String,
    settings: UpstreamSettings,
}

impl ProxySettings {
    /// Reads the proxy settings from a config entry. `entry` is null if the entry does not exist.
    #[must_use]
    pub fn read(entry: &Value) -> ProxySettings {
        let upstream = |block: &Value| UpstreamOverride {
            service: text_at(block, "Name").to_owned(),
            peer: text_at(block, "Peer").to_owned(),
            settings: UpstreamSettings::read(block),
        };
        let defaults = values_at_path(entry, "UpstreamConfig.Defaults").into_iter().map(UpstreamSettings::read);
        ProxySettings {
            tls: TlsPolicy::read(&entry["TLS"]),
            normalization: RequestNormalizer::from_mesh_entry(entry),
            inbound: InboundSettings::read(entry).or_defaults(InboundSettings::read(&entry["Config"])),
            exposed: ExposedPath::read_all(&entry["Expose"]),
            access_logs: flag_at(entry, "AccessLogs.Enabled"),
            upstream_defaults: defaults.fold(UpstreamSettings::default(), UpstreamSettings::or_defaults),
            upstream_overrides: values_at_path(entry, "UpstreamConfig.Overrides").into_iter().map(upstream).collect(),
        }
    }

    /// The settings for one upstream.
    #[must_use]
    pub fn upstream(&self, service: &str, peer: &str) -> UpstreamSettings {
        let matches =
            |one: &&UpstreamOverride| one.service.eq_ignore_ascii_case(service) && one.peer.eq_ignore_ascii_case(peer);
        let overrides = self.upstream_overrides.iter().filter(matches).map(|one| one.settings);
        overrides.fold(UpstreamSettings::default(), UpstreamSettings::or_defaults).or_defaults(self.upstream_defaults)
    }
}

/// Reads the limit at `path`. Returns `None` (unlimited) if the field is absent or zero. Returns `Some(0)`, which
/// allows no connections, if the field is malformed.
pub(super) fn read_limit_field(settings: &Value, path: &str) -> Option<usize> {
    values_at_path(settings, path)
        .into_iter()
        .map(parse_count)
        .filter(|limit| *limit != Some(0))
        .map(Option::unwrap_or_default)
        .min()
}

/// Parses a non-negative number, which may be written as a string.
pub(super) fn parse_count(value: &Value) -> Option<usize> {
    let number = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())?;
    (number >= 0.0).then_some(number as usize)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tls_settings_accept_snake_case_names_and_reject_invalid_fields() {
        let policy = TlsPolicy::read(&json!([{"incoming": [{"tls_min_version": "TLSv1_3"}]}])).expect("valid settings");
        assert_eq!([policy.incoming.tls12, policy.incoming.tls13, policy.outgoing.tls12], [false, true, true]);
        for (field, value) in [
            ("TLSMinVersion", json!("1.3")),
            ("TLSMaxVersion", json!("TLSv1_1")),
            ("CipherSuites", json!(["TLS_RSA_WITH_AES_128_CBC_SHA"])),
            ("MinVersion", json!("TLSv1_3")),
        ] {
            let error = TlsPolicy::read(&json!({"Outgoing": {field: value}})).expect_err(field).to_string();
            assert!(error.contains(&format!("Outgoing.{field}")), "{error}");
        }
    }

    #[test]
    fn an_override_for_one_upstream_wins_over_the_defaults() {
        let entry = json!({"UpstreamConfig": {
            "defaults": {"limits": {"max_connections": "5"}},
            "Overrides": [{"Name": "DB", "Limits": {"MaxConnections": 9}}],
        }});
        let limits = [("db", ""), ("db", "east"), ("log", "")]
            .map(|(name, peer)| ProxySettings::read(&entry).upstream(name, peer).max_connections);
        assert_eq!(limits, [Some(9), Some(5), Some(5)]);
        assert_eq!(ProxySettings::read(&Value::Null).upstream("db", "").max_connections, None);
    }
}
