//! The `kubernetes` auth method: its settings, and the documents that it exchanges with the API server.

use serde_json::{Map, Value, json};

use super::jwt::{Jwt, JwtError, SettingsError, reject_unknown_settings};

/// The settings of an auth method of type `kubernetes`.
pub(crate) const KUBERNETES_SETTING_NAMES: [&str; 3] = ["Host", "CACert", "ServiceAccountJWT"];

/// The path at which the API server validates tokens.
pub const TOKEN_REVIEW_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

/// The annotation that replaces a service account's name in binding rules.
const NAME_ANNOTATION: &str = "consul.hashicorp.com/service-name";

/// The connection settings for a Kubernetes API server. This type does not implement `Debug`, because it holds a
/// secret.
pub struct ApiServer {
    /// The base URL.
    pub url: String,
    /// The CAs to trust, in PEM format; empty for the system's CAs.
    pub ca_pem: String,
    /// The token that lictor's servers use to authenticate to the API server.
    pub token: String,
}

/// Why the settings of a Kubernetes auth method are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiServerError {
    /// A setting is unknown.
    #[error(transparent)]
    UnknownSetting(SettingsError),
    /// A setting has the wrong type.
    #[error("error decoding config: {0} must be a string")]
    NotAString(&'static str),
    /// A required setting is missing or empty.
    #[error("Config.{0} is required")]
    Missing(&'static str),
    /// The `ServiceAccountJWT` setting is not a valid JWT.
    #[error("Config.ServiceAccountJWT is not a valid JWT: {0}")]
    MalformedToken(JwtError),
}

impl ApiServer {
    /// Reads the settings of an auth method.
    ///
    /// # Errors
    /// A setting is unknown, missing or malformed.
    pub fn from_settings(settings: &Map<String, Value>) -> Result<ApiServer, ApiServerError> {
        reject_unknown_settings(settings, &KUBERNETES_SETTING_NAMES).map_err(ApiServerError::UnknownSetting)?;
        let string = |name: &'static str| match settings.get(name) {
            None | Some(Value::Null) => Ok(""),
            Some(value) => value.as_str().map(str::trim).ok_or(ApiServerError::NotAString(name)),
        };
        let required = |name: &'static str| match string(name)? {
            "" => Err(ApiServerError::Missing(name)),
            value => Ok(value),
        };
        let host = required("Host")?;
        let token = required("ServiceAccountJWT")?;
        Jwt::parse(token).map_err(ApiServerError::MalformedToken)?;
        let url = if host.contains("://") { host.to_owned() } else { format!("https://{host}") };
        Ok(ApiServer { url, ca_pem: string("CACert")?.to_owned(), token: token.to_owned() })
    }
}

/// The body of a request to [`TOKEN_REVIEW_PATH`].
#[must_use]
pub fn token_review_request_body(token: &str) -> String {
    json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}}).to_string()
}

/// A service account that the API server has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAccount {
    /// The Kubernetes namespace.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// The ID, which changes when an account is deleted and created again.
    pub uid: String,
}

/// Why the API server's responses do not identify a service account.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenReviewError {
    /// The response to the token review is malformed.
    #[error("lookup failed: the token review is not JSON")]
    Malformed,
    /// The API server rejected the token.
    #[error("lookup failed: service account jwt not valid")]
    InvalidToken,
    /// The token belongs to another kind of user.
    #[error("lookup failed: the token does not belong to a service account")]
    NotAServiceAccount,
    /// The service account object does not describe the account that the token review returned.
    #[error("lookup failed: the service account has another UID than the token")]
    UidMismatch,
}

impl ServiceAccount {
    /// Reads the response to a token review.
    ///
    /// # Errors
    /// The token is invalid, or belongs to something other than a service account.
    pub fn from_review(json: &[u8]) -> Result<ServiceAccount, TokenReviewError> {
        let review: Value = serde_json::from_slice(json).map_err(|_| TokenReviewError::Malformed)?;
        let status = &review["status"];
        if status["authenticated"] != true || status["error"].as_str().is_some_and(|error| !error.is_empty()) {
            return Err(TokenReviewError::InvalidToken);
        }
        let user = |field: &str| status["user"][field].as_str().unwrap_or_default();
        let names = user("username").strip_prefix("system:serviceaccount:").and_then(|names| names.split_once(':'));
        match names {
            Some((namespace, name)) if is_object_name(namespace) && is_object_name(name) => {
                Ok(ServiceAccount { namespace: namespace.to_owned(), name: name.to_owned(), uid: user("uid").into() })
            }
            _ => Err(TokenReviewError::NotAServiceAccount),
        }
    }

    /// The path of the account's object in the API.
    #[must_use]
    pub fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/serviceaccounts/{}", self.namespace, self.name)
    }

    /// Applies the annotations of the object at [`ServiceAccount::path`].
    ///
    /// # Errors
    /// The object does not describe the account that the token review returned.
    pub fn with_annotations(self, json: &[u8]) -> Result<ServiceAccount, TokenReviewError> {
        let object: Value = serde_json::from_slice(json).unwrap_or_default();
        if object["metadata"]["uid"] != self.uid {
            return Err(TokenReviewError::UidMismatch);
        }
        match object["metadata"]["annotations"][NAME_ANNOTATION].as_str() {
            None | Some("") => Ok(self),
            Some(name) => Ok(ServiceAccount { name: name.to_owned(), ..self }),
        }
    }

    /// The value of `serviceaccount.NAME` in a binding rule.
    #[must_use]
    pub fn attribute(&self, name: &str) -> Option<&str> {
        match name {
            "namespace" => Some(&self.namespace),
            "name" => Some(&self.name),
            "uid" => Some(&self.uid),
            _ => None,
        }
    }
}

/// Whether `name` is safe as one segment of a path.
fn is_object_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_authenticated_service_account_is_accepted() {
        let review = |authenticated: Value, username: &str| {
            let status = json!({"authenticated": authenticated, "user": {"username": username, "uid": "1"}});
            ServiceAccount::from_review(json!({"status": status}).to_string().as_bytes())
        };
        let account = review(json!(true), "system:serviceaccount:shop:web").unwrap();
        assert_eq!(account.path(), "/api/v1/namespaces/shop/serviceaccounts/web");
        assert!(account.with_annotations(br#"{"metadata": {"uid": "2"}}"#).is_err());
        for authenticated in [json!(false), json!("true"), json!(null)] {
            assert!(review(authenticated, "system:serviceaccount:shop:web").is_err());
        }
        for username in ["alice", "a:b:shop:web", "system:serviceaccount:shop:..", "system:serviceaccount:a/b:web"] {
            assert!(review(json!(true), username).is_err(), "{username}");
        }
    }
}
