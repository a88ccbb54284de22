//! Rotation of the mesh CA's root: when the root is replaced, and where the new root comes from.
//!
//! A generated root is renewed with the same key, which the operator may have chosen. A root that the operator supplied
//! is never replaced automatically: servers warn before that root expires, and stop signing once it has expired.

use std::ops::Range;

use agent_compat::go::format_time;
use agent_core::state::tables::UnixMs;
use serde_json::{Map, Value};

use super::authority::{MeshCaRecord, Root};
use super::ca_config::{ROOT_TTL_MS, SHOWN_DEFAULTS, canonical_name, root_ttl_ms};

/// The name of the CA setting that holds a private key supplied by the operator. Once supplied, the key is never shown.
pub const PRIVATE_KEY_SETTING: &str = "PrivateKey";

/// The remedy for an expiring root.
pub const REPLACE_ROOT_HINT: &str = "supply a new RootCert and PrivateKey with `lictor connect ca set-config`";

/// How far a generated root is backdated. The clock of a host without a clock battery can be years behind.
const ROOT_BACKDATE_MS: UnixMs = 2 * 365 * 24 * 3600 * 1000;

/// Why a root cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RootCertError {
    /// The CA has no root.
    #[error("the mesh CA has no root certificate")]
    Missing,
    /// The active root has expired.
    #[error("the mesh root certificate expired at {}: {}", timestamp(*.0), REPLACE_ROOT_HINT)]
    Expired(UnixMs),
    /// A certificate was supplied without its key.
    #[error("RootCert requires the matching PrivateKey")]
    KeyMissing,
    /// The supplied certificate has expired.
    #[error("RootCert expired at {}: supply a current certificate", timestamp(*.0))]
    SuppliedExpired(UnixMs),
    /// The supplied certificate is not valid yet.
    #[error("RootCert is not valid before {}: check the server's clock", timestamp(*.0))]
    NotYetValid(UnixMs),
    /// The certificate or key cannot be parsed, or cannot sign.
    #[error("{0}")]
    Unusable(String),
}

/// Formats the start or end of a validity period as RFC 3339.
pub fn timestamp(at_ms: UnixMs) -> String {
    format_time(i64::try_from(at_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05Z07:00")
}

/// Where a new root comes from. All values are PEM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RootSource<'a> {
    /// A generated certificate for a generated key.
    Generated,
    /// The CA generates the certificate, using the private key in this variant.
    Key(&'a str),
    /// The operator's certificate.
    Supplied {
        /// The root certificate.
        certificate: &'a str,
        /// The certificate's private key.
        key: &'a str,
    },
}

impl<'a> RootSource<'a> {
    /// Reads the `RootCert` and `PrivateKey` settings.
    ///
    /// # Errors
    /// `RootCert` is set without `PrivateKey`.
    pub fn from_config(config: &'a Map<String, Value>) -> Result<Self, RootCertError> {
        let pem = |name: &str| config.get(name).and_then(Value::as_str).filter(|pem| !pem.is_empty());
        match (pem("RootCert"), pem(PRIVATE_KEY_SETTING)) {
            (Some(certificate), Some(key)) => Ok(RootSource::Supplied { certificate, key }),
            (Some(_), None) => Err(RootCertError::KeyMissing),
            (None, key) => Ok(key.map_or(RootSource::Generated, RootSource::Key)),
        }
    }
}

/// The parameters of the next root.
pub struct RootTemplate<'a> {
    /// The serial number.
    pub serial: u64,
    /// The common name, if the certificate is generated.
    pub common_name: String,
    /// The validity period, if the certificate is generated.
    pub valid_ms: Range<UnixMs>,
    /// The current root, if it cross-signs the next root. Cross-signing lets proxies accept new leaf certificates
    /// before the proxies have received the new root.
    pub cross_signer: Option<&'a Root>,
}

impl MeshCaRecord {
    /// Returns the parameters for a new root that is created at `now_ms` with the CA settings in `config`.
    pub fn root_template(&self, config: &Map<String, Value>, now_ms: UnixMs) -> RootTemplate<'_> {
        let serial = self.roots.iter().map(|root| root.serial).max().unwrap_or(0) + 1;
        let ttl_ms = root_ttl_ms(config).unwrap_or(ROOT_TTL_MS);
        RootTemplate {
            serial,
            common_name: self.generated_root_common_name(serial),
            valid_ms: now_ms.saturating_sub(ROOT_BACKDATE_MS)..now_ms.saturating_add(ttl_ms),
            cross_signer: self.active_root().filter(|root| !root.private_key.is_empty() && now_ms < root.until_ms),
        }
    }

    /// If the active root is due for automatic renewal, returns how to create its replacement. The callback
    /// `common_name` returns the subject's common name from a PEM certificate.
    pub fn root_renewal_if_due(
        &self,
        now_ms: UnixMs,
        common_name: impl FnOnce(&str) -> Option<String>,
    ) -> Option<RootSource<'_>> {
        let root = self.active_root().filter(|_| self.root_needs_renewal(now_ms))?;
        let is_generated = common_name(&root.certificate)? == self.generated_root_common_name(root.serial);
        is_generated.then_some(RootSource::Key(&root.private_key))
    }

    /// Activates `next`, unless it is the same as the active root. What counts as the same depends on `source`:
    ///
    /// - A root that the operator supplied is compared by its certificate. A new certificate for the current key is a
    ///   new root.
    /// - A generated root is compared by its private key.
    pub fn rotate(&mut self, next: Root, source: RootSource<'_>, now_ms: UnixMs) {
        let is_active = self.active_root().is_some_and(|active| match source {
            RootSource::Supplied { .. } => active.certificate.trim() == next.certificate.trim(),
            RootSource::Generated | RootSource::Key(_) => active.private_key.trim() == next.private_key.trim(),
        });
        if !is_active {
            self.activate(next, now_ms);
        }
    }

    /// Replaces the CA settings, and drops `PrivateKey` from them, because the key is stored only with its root.
    pub fn set_config(&mut self, mut config: Map<String, Value>) {
        config.remove(PRIVATE_KEY_SETTING);
        self.config = config;
    }

    /// Returns the settings that the API shows, without the private key. As in Consul, they include defaults only until
    /// they are set through the API, so that a client reads back what it has written.
    #[must_use]
    pub fn shown_config(&self) -> Map<String, Value> {
        let defaults = SHOWN_DEFAULTS.into_iter().filter(|_| !self.is_set_by_api);
        let mut config: Map<_, _> = defaults.map(|(name, value)| (name.to_owned(), value.into())).collect();
        config.extend(self.config.clone());
        // Earlier versions left the key in the settings if its name was written as `private_key`.
        config.retain(|name, _| canonical_name(name) != Some(PRIVATE_KEY_SETTING));
        config
    }

    /// Returns the common name of a generated root. The name also distinguishes a generated root from a supplied root.
    fn generated_root_common_name(&self, serial: u64) -> String {
        format!("lictor mesh {serial} {}", self.short_cluster_id())
    }
}

/// Checks that a new root is valid now.
///
/// # Errors
/// The root has expired or is not valid yet.
pub fn check_validity(valid_ms: Range<UnixMs>, now_ms: UnixMs) -> Result<(), RootCertError> {
    if valid_ms.end <= now_ms {
        Err(RootCertError::SuppliedExpired(valid_ms.end))
    } else if now_ms < valid_ms.start {
        Err(RootCertError::NotYetValid(valid_ms.start))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a fake root whose certificate text is just its common name.
    fn root(name: &str, key: &str) -> Root {
        Root {
            certificate: name.to_owned(),
            private_key: key.to_owned(),
            serial: 1,
            until_ms: ROOT_TTL_MS,
            ..Root::default()
        }
    }

    fn ca_with_root_named(name: &str) -> MeshCaRecord {
        MeshCaRecord {
            trust_domain: "ab-cd.consul".to_owned(),
            roots: vec![root(name, "key")],
            ..MeshCaRecord::default()
        }
    }

    #[test]
    fn only_a_root_that_lictor_generated_is_renewed_and_the_renewal_keeps_the_key() {
        for (name, now_ms, expected) in [
            ("lictor mesh 1 ab", 0, None),
            ("lictor mesh 1 ab", ROOT_TTL_MS - 1, Some(RootSource::Key("key"))),
            ("lictor mesh 1 ab", ROOT_TTL_MS + 1, Some(RootSource::Key("key"))),
            ("Example Corp", ROOT_TTL_MS + 1, None),
        ] {
            assert!(
                ca_with_root_named(name).root_renewal_if_due(now_ms, |pem| Some(pem.to_owned())) == expected,
                "{name} at {now_ms}"
            );
        }
    }

    #[test]
    fn an_expired_root_does_not_cross_sign() {
        let cross_signs = |now_ms| ca_with_root_named("old").root_template(&Map::new(), now_ms).cross_signer.is_some();
        assert_eq!([ROOT_TTL_MS - 1, ROOT_TTL_MS].map(cross_signs), [true, false]);
    }

    #[test]
    fn configuring_the_active_root_again_causes_no_ca_rotation() {
        for (certificate, key, is_supplied, roots) in
            [("old\n", "key", true, 1), ("new", "key", true, 2), ("new", "key", false, 1), ("new", "other", false, 2)]
        {
            let source = if is_supplied { RootSource::Supplied { certificate, key } } else { RootSource::Key(key) };
            let mut ca = ca_with_root_named("old");
            ca.rotate(root(certificate, key), source, 0);
            assert_eq!(ca.roots.len(), roots, "{certificate} {key} {is_supplied}");
        }
    }

    #[test]
    fn a_new_root_must_be_valid_now() {
        let expected = [Err(RootCertError::NotYetValid(10)), Ok(()), Err(RootCertError::SuppliedExpired(20))];
        assert_eq!([9, 10, 20].map(|now_ms| check_validity(10..20, now_ms)), expected);
    }
}
