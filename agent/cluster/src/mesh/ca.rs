//! Creates, configures and renews the mesh CA, and signs leaf certificates.

use std::time::Duration;

use agent_core::state::State;
use agent_core::state::document::DocumentBody;
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::watch::Topic;
use agent_http::message::ApiError;
use agent_mesh_rules::authority::{MeshCaRecord, MeshCaRecords, StoredCa, put_mesh_ca_op};
use agent_mesh_rules::leaf::{LeafTemplate, SignedLeaf};
use agent_mesh_rules::rotation::{RootCertError, RootSource};
use agent_mesh_rules::{Entry, Kind, ca_config, gateway};
use agent_tls::issue::{self, CertificateNames, Validity};
use hyper::StatusCode;
use serde_json::{Map, Value};

use super::SigningLimits;
use super::root::new_root;
use crate::{Server, ServerError};

/// How often the root certificate's expiry is checked. The check polls, because sleeping until a deadline would not
/// detect a step of the wall clock.
const ROOT_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Why an operation of the mesh CA failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CaError {
    /// The mesh is not enabled. The first part of the message is the same as in Consul, because clients match on it.
    #[error("Connect must be enabled in order to use this endpoint: set connect {{ enabled = true }} on the servers")]
    Disabled,
    /// No root certificate could be created from the agent's configuration.
    #[error("could not create the mesh root certificate from connect.ca_config: {0}")]
    InitialConfig(RootCertError),
    /// New settings were rejected.
    #[error("error configuring provider: {0}")]
    Config(String),
    /// The root cannot sign or be renewed.
    #[error(transparent)]
    Root(#[from] RootCertError),
    /// The public key or service name cannot be put in a certificate.
    #[error("{0}")]
    InvalidRequest(String),
    /// A limit on certificate signing is reached. The string names the setting, such as `CSRMaxPerSecond`.
    #[error("Rate limit reached, try again later ({0})")]
    RateLimited(&'static str),
    /// The state could not be read or written.
    #[error(transparent)]
    Server(#[from] ServerError),
}

impl From<CaError> for ApiError {
    fn from(error: CaError) -> ApiError {
        match error {
            CaError::Server(error) => error.into(),
            CaError::InvalidRequest(why) => ApiError::bad_request(why),
            CaError::RateLimited(_) => ApiError::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
            _ => ApiError::internal(error.to_string()),
        }
    }
}

/// The mesh CA on one server.
#[derive(Clone, Copy)]
pub struct MeshCa<'a> {
    /// This server's access to the replicated state.
    pub server: Server<'a>,
    /// `connect.ca_config` as JSON; `None` if this server does not create a CA.
    pub initial_config: Option<&'a str>,
    /// Whether `connect.enabled` is false, which also disables an existing CA.
    pub disabled: bool,
    /// This server's limiter for the rate and concurrency of certificate signing.
    pub limits: &'a SigningLimits,
}

impl MeshCa<'_> {
    /// Returns the stored CA, after creating the CA if none exists.
    ///
    /// # Errors
    /// The mesh is disabled, or the CA could not be created.
    pub async fn get_or_create(self) -> Result<StoredCa, CaError> {
        if self.disabled {
            return Err(CaError::Disabled);
        }
        if let Some(stored) = self.server.read(State::stored_mesh_ca) {
            return Ok(stored);
        }
        let ca =
            self.generate_ca_record(self.initial_config.ok_or(CaError::Disabled)?).map_err(CaError::InitialConfig)?;
        // If several servers try at once, the first write wins.
        self.server.write_documents(vec![put_mesh_ca_op(&DocumentBody::new(ca), 0)]).await?;
        self.read_stored_ca()
    }

    fn generate_ca_record(&self, config: &str) -> Result<MeshCaRecord, RootCertError> {
        let mut config: Map<String, Value> = serde_json::from_str(config).unwrap_or_default();
        let cluster_id = config.remove("ClusterID").and_then(|id| Some(id.as_str()?.to_ascii_lowercase()));
        let trust_domain = format!("{}.consul", cluster_id.unwrap_or_else(|| self.server.env.uuid()));
        let mut ca = MeshCaRecord { trust_domain, ..MeshCaRecord::default() };
        ca.activate(new_root(&ca, RootSource::from_config(&config)?, &config, self.now_ms())?, self.now_ms());
        ca.set_config(config);
        Ok(ca)
    }

    /// Replaces the CA settings. If the settings contain a new key or certificate, the root is rotated. `cluster_id`
    /// replaces the trust domain only if the root is rotated.
    ///
    /// # Errors
    /// The settings are invalid or could not be stored.
    pub async fn configure(self, config: Map<String, Value>, cluster_id: Option<String>) -> Result<(), CaError> {
        let invalid = |error: RootCertError| CaError::Config(error.to_string());
        ca_config::check(&config).map_err(|error| CaError::Config(error.to_string()))?;
        let StoredCa { mut content, modify_index, .. } = match self.get_or_create().await {
            // The new settings take the place of an unusable `connect.ca_config`.
            Err(CaError::InitialConfig(_)) => {
                let initial: Value = serde_json::from_str(self.initial_config.unwrap_or_default()).unwrap_or_default();
                let mut config = Value::Object(config);
                config["ClusterID"] = cluster_id.map_or_else(|| initial["ClusterID"].clone(), Value::String);
                let ca = self.generate_ca_record(&config.to_string()).map_err(invalid)?;
                let ca = DocumentBody::new(MeshCaRecord { is_set_by_api: true, ..ca });
                return Ok(self.server.update_documents(vec![put_mesh_ca_op(&ca, 0)]).await?);
            }
            stored => stored?,
        };
        let ca = &mut content.known;
        let source = RootSource::from_config(&config).map_err(invalid)?;
        if source != RootSource::Generated {
            if let Some(cluster_id) = cluster_id {
                ca.trust_domain = format!("{cluster_id}.consul");
            }
            let next = new_root(ca, source, &config, self.now_ms()).map_err(invalid)?;
            ca.rotate(next, source, self.now_ms());
        }
        ca.set_config(config);
        ca.is_set_by_api = true;
        Ok(self.server.update_documents(vec![put_mesh_ca_op(&content, modify_index)]).await?)
    }

    /// Signs the public key of a service. The caller must have checked `service:write`.
    ///
    /// # Errors
    /// There is no usable root, a signing limit is reached, or the request is invalid.
    pub async fn sign(self, service: &str, public_key: &[u8]) -> Result<SignedLeaf, CaError> {
        self.server.barrier().await?;
        let stored = self.renew_if_due(self.get_or_create().await?).await?;
        let ca = &stored.content.known;
        let now_ms = self.now_ms();
        let LeafTemplate { root, common_name, uri, valid_ms } =
            ca.leaf_template(self.server.datacenter, service, now_ms)?;
        let _permit = self.limits.try_acquire_permit(&ca.config, self.server.env.now())?;
        let signer = issue::SigningCa::read(root.certificate.as_bytes(), root.private_key.as_bytes())
            .map_err(|error| RootCertError::Unusable(error.to_string()))?;
        // Add DNS names to the leaf certificate of an ingress gateway, because clients outside the mesh verify a DNS
        // name.
        let ingress = self.server.read(|state| Entry::find(state, Kind::IngressGateway, service));
        let ingress = ingress.filter(|entry| entry.name.eq_ignore_ascii_case(service));
        let dns_names =
            ingress.map_or_else(Vec::new, |entry| gateway::certificate_names(&entry, self.server.datacenter));
        let names = CertificateNames { common_name, dns_names, uris: vec![uri.clone()], ..CertificateNames::default() };
        let from_ms = valid_ms.start;
        let until_ms = valid_ms.end;
        let certificate = signer
            .sign(public_key, &names, Validity { from_ms, until_ms })
            .map_err(|error| CaError::InvalidRequest(error.to_string()))?;
        let chain = format!("{certificate}{}", root.cross_signed);
        Ok(SignedLeaf { chain, uri, from_ms, until_ms, ca_index: stored.modify_index, signed_ms: now_ms })
    }

    /// Renews the root certificate when it is due, for as long as the future is polled.
    pub async fn maintain(self) {
        loop {
            let changed = self.server.store.watch(&[Topic::documents(Collection::MeshAuthority)]);
            if let Some(stored) = self.server.read(State::stored_mesh_ca).filter(|_| !self.disabled)
                && let Err(error) = self.renew_if_due(stored).await
            {
                tracing::warn!(%error, "could not renew the mesh root certificate");
            }
            // Ignore the result: the loop checks the root again after either a timeout or a change.
            let _ = tokio::time::timeout(ROOT_EXPIRY_CHECK_INTERVAL, changed).await;
        }
    }

    async fn renew_if_due(self, mut stored: StoredCa) -> Result<StoredCa, CaError> {
        let ca = &mut stored.content.known;
        let now_ms = self.now_ms();
        let Some(source) = ca.root_renewal_if_due(now_ms, issue::mesh::common_name) else { return Ok(stored) };
        let next = new_root(ca, source, &ca.config, now_ms)?;
        ca.activate(next, now_ms);
        // If several servers try at once, the check-and-set lets only one of them succeed.
        if self.server.write_documents(vec![put_mesh_ca_op(&stored.content, stored.modify_index)]).await? {
            tracing::info!("renewed the mesh root certificate");
        }
        self.read_stored_ca()
    }

    /// Reads the CA after a write has stored it. The CA is missing only if a concurrent snapshot restore has removed
    /// it.
    fn read_stored_ca(&self) -> Result<StoredCa, CaError> {
        self.server.read(State::stored_mesh_ca).ok_or(CaError::Server(ServerError::Conflict))
    }

    fn now_ms(&self) -> UnixMs {
        self.server.env.clock.wall_ms()
    }
}
