//! The mesh CA and the leaf cache on a single server, with real certificates.

use std::time::Duration;

use agent_http::message::ApiError;
use agent_mesh_rules::authority::MeshCaRecord;
use agent_mesh_rules::leaf::SignedLeaf;
use agent_mesh_rules::rotation::RootCertError;
use agent_tls::issue::{self, CertificateKeyPair, Validity};
use serde_json::{Value, json};

use super::*;
use crate::server::tests::TestServer;

struct TestMesh {
    test: TestServer,
    leaves: LeafCertificates,
}

impl TestMesh {
    async fn start() -> TestMesh {
        TestMesh { test: TestServer::start().await, leaves: LeafCertificates::default() }
    }

    fn ca(&self) -> MeshCa<'_> {
        let initial_config = Some(r#"{"LeafCertTTL": "1h", "RootCertTTL": "10h"}"#);
        MeshCa { server: self.test.server(), initial_config, disabled: false, limits: &self.leaves.signing }
    }

    async fn stored_ca(&self) -> MeshCaRecord {
        self.ca().get_or_create().await.unwrap().content.known
    }

    async fn configure(&self, config: Value) -> Result<(), CaError> {
        self.ca().configure(serde_json::from_value(config).unwrap(), None).await
    }

    async fn leaf(&self, after: u64) -> SignedLeaf {
        let wait = Duration::from_secs(3600);
        self.leaves.get(self.test.server().env, self, "web", after, wait).await.unwrap().signed.clone()
    }
}

impl LeafIssuer for TestMesh {
    /// Returns the index of the CA roots at once. Instead of blocking for `wait`, advances the test's wall clock by
    /// that time.
    async fn roots_index(&self, _: u64, wait: Duration) -> Result<u64, ApiError> {
        self.test.advance_minutes(wait.as_secs() / 60);
        Ok(self.ca().get_or_create().await?.modify_index)
    }

    async fn sign(&self, service: &str, public_key: &[u8]) -> Result<SignedLeaf, ApiError> {
        Ok(self.ca().sign(service, public_key).await?)
    }
}

#[tokio::test]
async fn a_blocking_query_renews_a_leaf_certificate_at_half_its_lifetime() {
    let mesh = TestMesh::start().await;
    let first = mesh.leaf(0).await;
    assert_eq!(mesh.leaf(0).await, first);
    assert_eq!(mesh.leaf(first.signed_ms).await.signed_ms, first.signed_ms + 30 * 60_000);
}

#[tokio::test]
async fn exactly_one_ca_is_created_when_the_mesh_is_enabled() {
    let mesh = TestMesh::start().await;
    let unconfigured = MeshCa { initial_config: None, ..mesh.ca() };
    assert_eq!(unconfigured.get_or_create().await.err(), Some(CaError::Disabled));
    let (first, second) = tokio::join!(mesh.stored_ca(), mesh.stored_ca());
    assert!(first == second && unconfigured.get_or_create().await.is_ok());
    assert_eq!(MeshCa { disabled: true, ..mesh.ca() }.get_or_create().await.err(), Some(CaError::Disabled));
}

#[tokio::test]
async fn configuring_a_new_ca_private_key_rotates_the_root_exactly_once() {
    let mesh = TestMesh::start().await;
    assert_eq!(mesh.leaf(0).await.chain.matches("BEGIN").count(), 1);
    let key = CertificateKeyPair::generate().unwrap().pem();
    for key in [json!(key), json!(key), json!(""), Value::Null] {
        mesh.configure(json!({"PrivateKey": key})).await.unwrap();
        let ca = mesh.stored_ca().await;
        assert_eq!((ca.roots.len(), ca.config.len()), (2, 0));
    }
    assert_eq!(mesh.leaf(0).await.chain.matches("BEGIN").count(), 2, "the new root is cross-signed");
}

#[tokio::test]
async fn an_expiring_root_is_renewed_with_the_same_key_when_a_leaf_is_signed() {
    let mesh = TestMesh::start().await;
    let before = mesh.stored_ca().await.roots.remove(0);
    mesh.test.advance_minutes(11 * 60);
    assert!(mesh.leaf(0).await.until_ms > before.until_ms);
    let after = mesh.stored_ca().await.roots.remove(0);
    assert!(after.serial == 2 && after.private_key == before.private_key);
}

#[tokio::test]
async fn a_user_supplied_root_signs_only_until_it_expires() {
    let mesh = TestMesh::start().await;
    let until_ms = mesh.test.server().env.clock.wall_ms() + 60_000;
    let root =
        issue::mesh::create_mesh_root("Example", "a.consul", 1, None, Validity { from_ms: 0, until_ms }).unwrap();
    let other = CertificateKeyPair::generate().unwrap();
    for (key, is_accepted) in [(String::new(), false), (other.pem(), false), (root.key, true)] {
        let result = mesh.configure(json!({"RootCert": root.certificate, "PrivateKey": key})).await;
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
    assert_eq!(mesh.leaf(0).await.until_ms, until_ms);
    mesh.test.advance_minutes(1);
    assert_eq!(mesh.ca().sign("web", &other.public_key_der()).await, Err(RootCertError::Expired(until_ms).into()));
}

#[tokio::test]
async fn new_settings_replace_an_unusable_initial_configuration() {
    let mesh = TestMesh::start().await;
    let ca = MeshCa { initial_config: Some(r#"{"RootCert": "x", "ClusterID": "a"}"#), ..mesh.ca() };
    assert!(ca.get_or_create().await.is_err());
    ca.configure(serde_json::Map::new(), None).await.unwrap();
    assert_eq!(mesh.stored_ca().await.trust_domain, "a.consul");
}
