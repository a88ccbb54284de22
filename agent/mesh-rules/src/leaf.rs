//! Leaf certificates: their contents, and how long an agent caches them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use agent_core::eviction::insert_bounded;
use agent_core::state::tables::{Index, UnixMs};
use serde::{Deserialize, Serialize};

use super::authority::{MeshCaRecord, Root, SpiffeId};
use super::rotation::RootCertError;

/// How far a leaf certificate is backdated, for hosts whose clock is behind.
const BACKDATE_MS: UnixMs = 3600 * 1000;

/// The maximum length of a common name in X.509, in characters.
const COMMON_NAME_CHARS_MAX: usize = 64;

/// The maximum number of certificates that an agent caches.
const CACHED_LEAVES_MAX: usize = 1024;

/// The shortest time between two renewals of a leaf certificate.
const LEAF_RENEWAL_INTERVAL_MIN_MS: u64 = 60_000;

/// The contents of a leaf certificate before it is signed.
pub struct LeafTemplate<'a> {
    /// The root that signs the certificate.
    pub root: &'a Root,
    /// The subject's common name.
    pub common_name: String,
    /// The service's SPIFFE ID.
    pub uri: String,
    /// The validity period. Both ends are rounded down to whole seconds.
    pub valid_ms: Range<UnixMs>,
}

impl MeshCaRecord {
    /// Returns the template of the leaf certificate to issue to a service now. The certificate never outlives the root.
    ///
    /// # Errors
    /// There is no root, or it has expired.
    pub fn leaf_template(
        &self,
        datacenter: &str,
        service: &str,
        now_ms: UnixMs,
    ) -> Result<LeafTemplate<'_>, RootCertError> {
        let root = self.active_root().ok_or(RootCertError::Missing)?;
        if root.until_ms <= now_ms {
            return Err(RootCertError::Expired(root.until_ms));
        }
        let common_name = format!("{service}.svc.default.{}.consul", self.short_cluster_id());
        let name = SpiffeId {
            trust_domain: self.trust_domain.clone(),
            datacenter: datacenter.to_owned(),
            service: service.to_owned(),
        };
        let from_ms = now_ms.saturating_sub(BACKDATE_MS);
        let until_ms = now_ms.saturating_add(self.leaf_ttl_ms()).min(root.until_ms);
        Ok(LeafTemplate {
            root,
            common_name: common_name.chars().take(COMMON_NAME_CHARS_MAX).collect(),
            uri: name.uri(),
            valid_ms: from_ms / 1000 * 1000..until_ms / 1000 * 1000,
        })
    }
}

/// A server's response to a signing request. The serialized names are part of the protocol between agents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SignedLeaf {
    /// The leaf certificate followed by any intermediate, as PEM.
    pub chain: String,
    /// The service's SPIFFE ID.
    pub uri: String,
    /// The start of the validity period.
    pub from_ms: UnixMs,
    /// The expiry.
    pub until_ms: UnixMs,
    /// The modify index of the CA.
    #[serde(rename = "Authority")]
    pub ca_index: Index,
    /// The time of signing, by the server's clock.
    #[serde(rename = "Index")]
    pub signed_ms: UnixMs,
}

/// A cached leaf certificate with its key.
pub struct Leaf {
    /// The certificate.
    pub signed: SignedLeaf,
    /// The private key, as PEM. It is never sent to a server.
    pub key: String,
    /// The index for blocking queries. Signing writes nothing to Raft, so the index is derived from the time of
    /// signing.
    pub index: Index,
    /// The period, by this agent's clock, in which the certificate is served from the cache.
    pub fresh_ms: Range<UnixMs>,
    /// The index of the CA roots when the certificate was requested. If that index changes, the certificate is stale.
    roots_index: Index,
}

/// An agent's leaf certificates, by service.
#[derive(Default)]
pub struct LeafCache(BTreeMap<String, Arc<Leaf>>);

impl LeafCache {
    /// Returns the cached certificate of a service, unless it is due for renewal, the roots have changed or the clock
    /// was set back.
    pub fn get_fresh(&self, service: &str, roots_index: Index, now_ms: UnixMs) -> Option<Arc<Leaf>> {
        self.0.get(service).filter(|leaf| leaf.roots_index == roots_index && leaf.fresh_ms.contains(&now_ms)).cloned()
    }

    /// Caches a new certificate, and assigns the index that blocking queries see.
    ///
    /// The index is the time of signing. However, the signing server's clock may be behind, so the index is always at
    /// least the previous certificate's index plus 1.
    pub fn insert(
        &mut self,
        service: &str,
        signed: SignedLeaf,
        key: String,
        roots_index: Index,
        now_ms: UnixMs,
    ) -> Arc<Leaf> {
        let index = self.0.get(service).map_or(0, |previous| previous.index + 1).max(signed.signed_ms);
        let fresh_ms = now_ms..leaf_renewal_due_ms(signed.signed_ms, signed.until_ms, now_ms);
        let leaf = Arc::new(Leaf { signed, key, index, fresh_ms, roots_index });
        insert_bounded(&mut self.0, CACHED_LEAVES_MAX, service.to_owned(), Arc::clone(&leaf));
        leaf
    }

    /// The expiry of every certificate, by service.
    pub fn expiries(&self) -> Vec<(String, UnixMs)> {
        self.0.iter().map(|(service, leaf)| (service.clone(), leaf.signed.until_ms)).collect()
    }
}

/// Returns the time at which an agent renews a leaf certificate: halfway between signing and expiry. The backdated part
/// of the validity period is ignored.
///
/// `received_ms` and the result use the agent's clock, which may disagree with the signing server's.
fn leaf_renewal_due_ms(signed_ms: UnixMs, until_ms: UnixMs, received_ms: UnixMs) -> UnixMs {
    let halfway_ms = signed_ms.min(received_ms) + until_ms.saturating_sub(signed_ms) / 2;
    halfway_ms.max(received_ms + LEAF_RENEWAL_INTERVAL_MIN_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: UnixMs = 3_600_000;
    const NOW: UnixMs = 1000 * HOUR;

    fn sign_leaf(root_until_ms: UnixMs, now_ms: UnixMs) -> Result<SignedLeaf, RootCertError> {
        let mut ca = MeshCaRecord {
            roots: vec![Root { until_ms: root_until_ms, ..Root::default() }],
            ..MeshCaRecord::default()
        };
        ca.config.insert("LeafCertTTL".to_owned(), "1h".into());
        let valid_ms = ca.leaf_template("dc1", "web", now_ms)?.valid_ms;
        Ok(SignedLeaf { from_ms: valid_ms.start, until_ms: valid_ms.end, signed_ms: now_ms, ..SignedLeaf::default() })
    }

    fn cache_new_leaf(cache: &mut LeafCache, service: &str, signed_ms: UnixMs) -> Arc<Leaf> {
        cache.insert(service, sign_leaf(UnixMs::MAX, signed_ms).unwrap(), String::new(), 7, NOW)
    }

    #[test]
    fn a_leaf_certificate_is_cached_until_halfway_between_signing_and_expiry() {
        let mut cache = LeafCache::default();
        let leaf = cache_new_leaf(&mut cache, "web", NOW);
        assert_eq!((leaf.signed.from_ms, leaf.signed.until_ms), (NOW - HOUR, NOW + HOUR));
        let is_fresh = |now_ms| cache.get_fresh("web", 7, now_ms).is_some();
        assert_eq!([NOW - 1, NOW, NOW + HOUR / 2 - 1, NOW + HOUR / 2].map(is_fresh), [false, true, true, false]);
        assert!(cache.get_fresh("web", 8, NOW).is_none(), "the roots changed");
    }

    #[test]
    fn a_leaf_never_outlives_its_root() {
        assert_eq!(sign_leaf(NOW + 5_500, NOW).unwrap().until_ms, NOW + 5_000);
        assert_eq!(sign_leaf(NOW, NOW), Err(RootCertError::Expired(NOW)));
        assert_eq!(sign_leaf(NOW, 5).unwrap().from_ms, 0);
    }

    #[test]
    fn the_query_index_of_a_leaf_certificate_increases_even_if_the_clock_goes_backward() {
        let mut cache = LeafCache::default();
        assert_eq!([NOW, NOW - 9].map(|signed_ms| cache_new_leaf(&mut cache, "web", signed_ms).index), [NOW, NOW + 1]);
    }

    #[test]
    fn the_number_of_cached_leaf_certificates_is_bounded() {
        let mut cache = LeafCache::default();
        for service in 0..=CACHED_LEAVES_MAX {
            cache_new_leaf(&mut cache, &service.to_string(), NOW);
        }
        assert!(cache.expiries().len() <= CACHED_LEAVES_MAX);
    }

    #[test]
    fn a_signed_leaf_keeps_the_wire_format_of_earlier_releases() {
        let text = r#"{"Chain":"c","Uri":"u","FromMs":1,"UntilMs":2,"Authority":3,"Index":4}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<SignedLeaf>(text).unwrap()).unwrap(), text);
    }

    #[test]
    fn clock_skew_does_not_make_a_new_leaf_certificate_due_for_immediate_renewal() {
        let minute = 60_000;
        let renewal = |received| leaf_renewal_due_ms(1000 * minute, 1060 * minute, received * minute) / minute;
        assert_eq!([1000, 0, 1045, 9000].map(renewal), [1030, 30, 1046, 9001]);
    }
}
