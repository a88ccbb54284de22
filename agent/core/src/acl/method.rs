//! Rules that apply to every type of auth method.

use serde_json::{Map, Value};

use super::kubernetes::ServiceAccount;
use super::login::Identity;
use super::record::Record;
use super::{jwt, kubernetes};

/// The auth method type that verifies JSON Web Tokens.
pub const JWT: &str = "jwt";

/// The auth method type that asks a Kubernetes API server to verify service account tokens.
pub const KUBERNETES: &str = "kubernetes";

/// The supported auth method types.
pub const SUPPORTED_TYPES: [&str; 2] = [JWT, KUBERNETES];

/// The error for an auth method setting that appears twice, in different letter case.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error decoding config: {name} is set twice")]
pub struct DuplicateSetting {
    name: String,
}

/// Converts setting names to their documented letter case. Names are accepted in any case, as in Consul.
///
/// # Errors
/// A setting appears twice, in different letter case.
pub fn canonical_settings(settings: Map<String, Value>) -> Result<Map<String, Value>, DuplicateSetting> {
    let mut canonical = Map::new();
    for (name, value) in settings {
        let known = jwt::JWT_SETTING_NAMES
            .into_iter()
            .chain(kubernetes::KUBERNETES_SETTING_NAMES)
            .find(|known| known.eq_ignore_ascii_case(&name));
        let name = known.map_or(name, str::to_owned);
        if canonical.insert(name.clone(), value).is_some() {
            return Err(DuplicateSetting { name });
        }
    }
    Ok(canonical)
}

/// Returns an identity for validating binding rules. It has every attribute that a login through `method` can have.
#[must_use]
pub fn sample_identity(method: &Record) -> Identity {
    let any = || "x".to_owned();
    if method.string_field("Type") == KUBERNETES {
        let account = ServiceAccount { namespace: any(), name: any(), uid: any() };
        return Identity { service_account: Some(account), ..Identity::default() };
    }
    let mappings = method.members.get("Config").and_then(|settings| settings["ClaimMappings"].as_object());
    let names = mappings.into_iter().flatten().filter_map(|(_, name)| Some((name.as_str()?.to_owned(), any())));
    Identity { values: names.collect(), ..Identity::default() }
}
