//! The stored state of the mesh CA, and the SPIFFE IDs in its certificates.
//!
//! The mesh CA is separate from the agent CA. A service can therefore never authenticate as an agent, and each CA's
//! root can be replaced independently.

use agent_compat::duration;
use agent_compat::go::unescape_path;
use agent_core::state::State;
use agent_core::state::document::DocumentBody;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::ca_config::{CaConfigError, ROOT_TTL_MS, root_ttl_ms};

/// The ID of the document that stores the mesh CA.
pub(crate) const MESH_CA_DOCUMENT_ID: &str = "current";

/// The default lifetime of a leaf certificate.
const LEAF_TTL_MS: u64 = 72 * 3600 * 1000;

/// The lower limit of `LeafCertTTL`. `LEAF_TTL_MS_MAX` is the upper limit.
const LEAF_TTL_MS_MIN: u64 = 3600 * 1000;
const LEAF_TTL_MS_MAX: u64 = 365 * 24 * 3600 * 1000;

/// How much earlier than necessary a root is renewed.
///
/// A leaf certificate cannot outlive its root, so a root needs at least `LeafCertTTL` left to sign leaves with their
/// full lifetime. The root is renewed this long before that point, but never in the first half of its own lifetime.
const ROOT_RENEWAL_MARGIN_MS: u64 = 30 * 24 * 3600 * 1000;

/// A root certificate. A replaced root stays trusted until its leaf certificates have expired.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Root {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// The private key; empty once the root has been replaced.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub private_key: String,
    /// The certificate cross-signed by the previous root; empty for the first root.
    #[serde(default, skip_serializing_if = "String::is_empty", rename = "Vouched")]
    pub cross_signed: String,
    /// The serial number, starting at 1.
    pub serial: u64,
    /// The start of the validity period.
    pub from_ms: UnixMs,
    /// The expiry.
    pub until_ms: UnixMs,
    /// The time until which a replaced root is trusted; zero for the active root.
    #[serde(default)]
    pub trusted_until_ms: UnixMs,
}

impl Root {
    /// The certificate with a final line break, which a supplied one may lack. Clients concatenate the roots.
    pub fn pem(&self) -> String {
        format!("{}\n", self.certificate.strip_suffix('\n').unwrap_or(&self.certificate))
    }
}

/// The mesh CA.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MeshCaRecord {
    /// The trust domain in SPIFFE IDs.
    pub trust_domain: String,
    /// The CA settings, keyed by their names in Consul's API.
    #[serde(default)]
    pub config: Map<String, Value>,
    /// Whether `config` was set through the API, instead of coming from the agent's configuration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_set_by_api: bool,
    /// The roots, with the active one first.
    pub roots: Vec<Root>,
}

/// The mesh CA with its Raft indexes.
#[derive(Clone)]
pub struct StoredCa {
    /// The CA's trust domain, settings and roots.
    pub content: DocumentBody<MeshCaRecord>,
    /// The Raft index at which the CA was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// Reads the records of the mesh CA from the [`State`].
pub trait MeshCaRecords {
    /// The mesh CA, if it has been created.
    fn stored_mesh_ca(&self) -> Option<StoredCa>;
}

impl MeshCaRecords for State {
    fn stored_mesh_ca(&self) -> Option<StoredCa> {
        let document = self.document(Collection::MeshAuthority, MESH_CA_DOCUMENT_ID).value?;
        let content = DocumentBody::parse(&document.text).ok()?;
        Some(StoredCa { content, create_index: document.create_index, modify_index: document.modify_index })
    }
}

impl MeshCaRecord {
    /// Returns the active signing root.
    #[must_use]
    pub fn active_root(&self) -> Option<&Root> {
        self.roots.first()
    }

    /// Returns the cluster ID up to its first dash. This prefix appears in the common names of certificates.
    pub(super) fn short_cluster_id(&self) -> &str {
        self.trust_domain.split('-').next().unwrap_or_default()
    }

    /// Returns the roots that are trusted at `now_ms`.
    pub fn trusted_roots(&self, now_ms: UnixMs) -> impl Iterator<Item = &Root> {
        self.roots.iter().filter(move |root| root.trusted_until_ms == 0 || now_ms < root.trusted_until_ms)
    }

    /// The lifetime of leaf certificates.
    #[must_use]
    pub fn leaf_ttl_ms(&self) -> u64 {
        leaf_ttl_ms(&self.config).unwrap_or(LEAF_TTL_MS)
    }

    /// Whether the active root has expired or will expire soon.
    #[must_use]
    pub fn root_needs_renewal(&self, now_ms: UnixMs) -> bool {
        let half_life_ms = root_ttl_ms(&self.config).unwrap_or(ROOT_TTL_MS) / 2;
        let window_ms = (self.leaf_ttl_ms() + ROOT_RENEWAL_MARGIN_MS).min(half_life_ms);
        self.active_root().is_some_and(|root| root.until_ms.saturating_sub(now_ms) <= window_ms)
    }

    /// Makes `root` the active root. The previous root stays trusted for one `LeafCertTTL`, until its leaf certificates
    /// have expired. Call this method before changing `LeafCertTTL`, because those certificates have the old lifetime.
    pub fn activate(&mut self, root: Root, now_ms: UnixMs) {
        let trusted_until_ms = now_ms.saturating_add(self.leaf_ttl_ms());
        self.roots.retain(|root| root.trusted_until_ms == 0 || now_ms < root.trusted_until_ms);
        for before in self.roots.iter_mut().filter(|root| root.trusted_until_ms == 0) {
            before.trusted_until_ms = trusted_until_ms.min(before.until_ms).max(1);
            before.private_key.clear();
        }
        self.roots.insert(0, root);
    }
}

/// The configured lifetime of leaf certificates.
///
/// # Errors
/// The value is too short, too long, or not a valid duration.
pub fn leaf_ttl_ms(config: &Map<String, Value>) -> Result<u64, CaConfigError> {
    let Some(said) = config.get("LeafCertTTL").filter(|said| !said.is_null()) else { return Ok(LEAF_TTL_MS) };
    let parsed = match said {
        Value::String(text) => {
            duration::parse(text).map_err(|_| CaConfigError::MalformedLeafTtl(format!("{text:?}")))?
        }
        other => other.as_i64().ok_or_else(|| CaConfigError::MalformedLeafTtl(other.to_string()))?,
    };
    let ms = u64::try_from(parsed / 1_000_000).unwrap_or(0);
    match ms {
        ..LEAF_TTL_MS_MIN => Err(CaConfigError::LeafTtlTooShort),
        LEAF_TTL_MS_MIN..=LEAF_TTL_MS_MAX => Ok(ms),
        _ => Err(CaConfigError::LeafTtlTooLong),
    }
}

/// Returns the check-and-set operation that stores the CA.
///
/// # Panics
/// Never: the content serializes to a JSON object.
#[must_use]
pub fn put_mesh_ca_op(content: &DocumentBody<MeshCaRecord>, cas: Index) -> DocumentOp {
    let text = content.to_json().expect("a struct serializes to a JSON object");
    DocumentOp::Put {
        document: Box::new(Document::new(Collection::MeshAuthority, MESH_CA_DOCUMENT_ID, text)),
        cas: Some(cas),
    }
}

/// The SPIFFE ID of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpiffeId {
    /// The trust domain of the mesh.
    pub trust_domain: String,
    /// The service's datacenter.
    pub datacenter: String,
    /// The service name.
    pub service: String,
}

impl SpiffeId {
    /// Formats the ID as a URI.
    #[must_use]
    pub fn uri(&self) -> String {
        let SpiffeId { trust_domain, datacenter, service } = self;
        format!(
            "spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{}",
            agent_compat::go::escape_path(service).replace('/', "%2F")
        )
    }

    /// Parses a URI; `None` if it does not identify a service.
    #[must_use]
    pub fn parse(uri: &str) -> Option<SpiffeId> {
        let (trust_domain, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
        let parts: Vec<&str> = path.split('/').collect();
        let ["ns", _, "dc", datacenter, "svc", service] = parts[..] else { return None };
        let datacenter = unescape_path(datacenter)?;
        let service = unescape_path(service)?;
        let is_whole = ![trust_domain, &*datacenter, &*service].contains(&"");
        is_whole.then(|| SpiffeId { trust_domain: trust_domain.to_owned(), datacenter, service })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn root(serial: u64) -> Root {
        let certificate = format!("root {serial}");
        let private_key = "key".to_owned();
        Root {
            certificate,
            private_key,
            cross_signed: String::new(),
            serial,
            from_ms: 0,
            until_ms: ROOT_TTL_MS,
            trusted_until_ms: 0,
        }
    }

    #[test]
    fn a_replaced_root_is_trusted_until_its_leaf_certificates_expire() {
        let mut authority = MeshCaRecord::default();
        authority.config.insert("LeafCertTTL".to_owned(), "2h".into());
        let hour = 3_600_000;
        authority.activate(root(1), 0);
        authority.activate(root(2), hour);
        let trusted =
            |authority: &MeshCaRecord, at| authority.trusted_roots(at).map(|root| root.serial).collect::<Vec<_>>();
        assert_eq!([trusted(&authority, hour), trusted(&authority, 3 * hour)], [vec![2, 1], vec![2]]);
        assert!(authority.roots[1].private_key.is_empty(), "it signs no more");
        authority.activate(root(3), 4 * hour);
        assert_eq!(authority.roots.len(), 2, "the first one is gone");
    }

    #[test]
    fn leaf_cert_ttl_is_bounded() {
        let of = |said: Value| leaf_ttl_ms(json!({"LeafCertTTL": said}).as_object().expect("an object"));
        assert_eq!(of(json!("48h")), Ok(48 * 3_600_000));
        assert_eq!(
            of(json!("1m")).map_err(|error| error.to_string()),
            Err("leaf cert TTL must be greater or equal than 1h0m0s".to_owned())
        );
        for wrong in [json!("9000h"), json!("soon"), json!([1])] {
            assert!(of(wrong).is_err());
        }
        assert_eq!(leaf_ttl_ms(&Map::new()), Ok(LEAF_TTL_MS));
    }

    #[test]
    fn spiffe_ids_round_trip_and_invalid_uris_are_rejected() {
        let [trust_domain, datacenter, service] = ["a.consul", "dc1", "web/ü"].map(str::to_owned);
        let name = SpiffeId { trust_domain, datacenter, service };
        assert_eq!(SpiffeId::parse(&name.uri()), Some(name));
        for uri in [
            "",
            "x",
            "spiffe://a/ns/default/dc/dc1/svc/",
            "spiffe://a/agent/client/dc/dc1/id/n1",
            "https://a/ns/default/dc/d/svc/s",
        ] {
            assert_eq!(SpiffeId::parse(uri), None, "{uri}");
        }
    }

    #[test]
    fn a_root_is_due_for_renewal_near_its_expiry_but_not_right_after_creation() {
        let mut authority = MeshCaRecord::default();
        let day = 24 * 3_600_000;
        authority.activate(root(1), 0);
        assert_eq!([34, 33, 0].map(|days| authority.root_needs_renewal(ROOT_TTL_MS - days * day)), [false, true, true]);
        authority.config.insert("RootCertTTL".to_owned(), "96h".into());
        assert_eq!([4, 2].map(|days| authority.root_needs_renewal(ROOT_TTL_MS - days * day)), [false, true]);
    }
}
