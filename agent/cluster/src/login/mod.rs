//! Authenticates logins. Depending on the auth method, this requires requests to a JWT issuer or a Kubernetes API
//! server.
//!
//! A login request is unauthenticated, so errors sent to the client omit addresses and causes. The server logs those
//! details instead.

mod error;
mod issuer;
mod kubernetes;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::acl::jwt::{self, Jwt, KeySource, key_source};
use agent_core::acl::kubernetes::ApiServer;
use agent_core::acl::login::Identity;
use agent_core::acl::method::{JWT, KUBERNETES};
use agent_core::acl::record::Record;
use agent_core::state::tables::{Collection, Index};
use agent_core::store::Store;
use agent_runtime::env::Env;
use parking_lot::Mutex;
use serde_json::{Map, Value};

pub use error::{LoginError, MethodError};
use issuer::Issuer;
use kubernetes::TokenReviewer;

/// How the logins of one auth method are verified.
#[derive(Clone)]
enum Verifier {
    StaticKeys,
    Issuer(Arc<Issuer>),
    Kubernetes(Arc<TokenReviewer>),
}

impl Verifier {
    fn new(kind: &str, settings: &Map<String, Value>) -> Result<Verifier, MethodError> {
        match kind {
            JWT => match key_source(settings)? {
                KeySource::Static(_) => Ok(Verifier::StaticKeys),
                KeySource::Remote(remote) => Ok(Verifier::Issuer(Arc::new(Issuer::new(remote)?))),
            },
            KUBERNETES => Ok(Verifier::Kubernetes(Arc::new(TokenReviewer::new(ApiServer::from_settings(settings)?)?))),
            _ => Err(MethodError::UnsupportedType(kind.to_owned())),
        }
    }
}

/// Validates the settings of an auth method. Does not contact the issuer, so an auth method can be created before its
/// issuer is running.
///
/// # Errors
/// A setting is invalid. The message names the setting.
pub fn validate(kind: &str, settings: &Map<String, Value>) -> Result<(), MethodError> {
    Verifier::new(kind, settings).map(drop)
}

struct CacheEntry {
    /// The modify index of the auth method. Any change to the method evicts its cached keys.
    modify_index: Index,
    /// The settings of the auth method. A cache lookup compares the settings as well as the modify index, because after
    /// a snapshot restore the same index can belong to different settings.
    settings: Map<String, Value>,
    verifier: Verifier,
}

/// A server's in-memory state for each auth method that has been used.
#[derive(Default)]
pub struct Authenticator {
    methods: Mutex<BTreeMap<String, CacheEntry>>,
}

impl Authenticator {
    /// Verifies a bearer token with an auth method.
    ///
    /// # Errors
    /// The token is rejected, or could not be verified.
    pub async fn authenticate(
        &self,
        env: &Env,
        store: &Store,
        method: &Record,
        token: &str,
    ) -> Result<Identity, LoginError> {
        let none = Map::new();
        let settings = method.members.get("Config").and_then(Value::as_object).unwrap_or(&none);
        // Parse first, so that a malformed token never causes a request to the issuer.
        let parsed = Jwt::parse(token)?;
        match self.get_or_create_verifier(store, method, settings)? {
            Verifier::StaticKeys => Ok(jwt::verify(token, settings, env.clock.wall_ms())?),
            Verifier::Issuer(issuer) => {
                let keys = issuer.verification_keys_for_token(env, &method.id, &parsed).await?;
                Ok(parsed.verify(&keys, settings, env.clock.wall_ms())?)
            }
            Verifier::Kubernetes(reviewer) => {
                let account = reviewer.review(env, &method.id, token).await?;
                Ok(Identity { service_account: Some(account), ..Identity::default() })
            }
        }
    }

    fn get_or_create_verifier(
        &self,
        store: &Store,
        method: &Record,
        settings: &Map<String, Value>,
    ) -> Result<Verifier, MethodError> {
        let mut methods = self.methods.lock();
        let is_current = |entry: &&CacheEntry| entry.modify_index == method.modify_index && entry.settings == *settings;
        if let Some(entry) = methods.get(&method.id).filter(is_current) {
            return Ok(entry.verifier.clone());
        }
        let verifier = Verifier::new(method.string_field("Type"), settings)?;
        methods.retain(|name, _| store.read(|state| state.document(Collection::AuthMethod, name).value.is_some()));
        let entry =
            CacheEntry { modify_index: method.modify_index, settings: settings.clone(), verifier: verifier.clone() };
        methods.insert(method.id.clone(), entry);
        Ok(verifier)
    }
}
