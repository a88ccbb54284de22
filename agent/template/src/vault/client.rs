//! Sends requests to Vault's HTTP API.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Address, Call, Config, HttpTransport, RawResponse, Transport};
use agent_compat::go::escape_path;
use agent_render::vault::{Operation, VaultQuery};
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::timeout;

use super::login::Session;
use super::settings::VaultSettings;

/// The timeout of a request, as in Vault's own client.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The limit on concurrent requests.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// The maximum number of characters that are reported from Vault's error message.
const MESSAGE_CHARS_MAX: usize = 300;

/// A client for one Vault server.
pub struct Vault {
    pub(super) settings: VaultSettings,
    /// Signals that the token has been replaced.
    pub(super) new_tokens: watch::Sender<()>,
    /// The result of the last login.
    pub(super) session: Mutex<Option<Session>>,
    requests: Semaphore,
}

/// Why a request failed.
#[derive(Debug)]
pub enum VaultError {
    /// Vault responded with this status and message.
    Status(u16, String),
    /// There was no usable response.
    Other(String),
}

impl VaultError {
    /// Returns whether Vault rejected the request itself, so that a retry does not help.
    pub fn is_rejection(&self) -> bool {
        matches!(self, VaultError::Status(400..=405, _))
    }

    /// Masks the request's `values` in the error message, because Vault may quote them.
    pub(super) fn mask_values<'a>(self, values: impl Iterator<Item = &'a String>) -> VaultError {
        let VaultError::Status(status, message) = self else { return self };
        let mut values: Vec<&String> = values.filter(|value| !value.is_empty()).collect();
        values.sort_by_key(|value| std::cmp::Reverse(value.len()));
        // Vault may quote a part of a value, or escape it.
        let parts = values.iter().flat_map(|value| value.split(|letter: char| !letter.is_alphanumeric()));
        let all = values.iter().map(|value| value.as_str()).chain(parts.filter(|part| part.len() > 3));
        VaultError::Status(status, all.fold(message, |message, value| message.replace(value, "*")))
    }
}

impl fmt::Display for VaultError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VaultError::Status(status, message) => {
                let words = message.split(|letter: char| letter.is_whitespace() || letter.is_control());
                let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
                write!(out, "Vault responded with status {status}: {line:.MESSAGE_CHARS_MAX$}")
            }
            VaultError::Other(reason) => out.write_str(reason),
        }
    }
}

impl From<agent_api::Error> for VaultError {
    fn from(error: agent_api::Error) -> VaultError {
        VaultError::Other(error.to_string())
    }
}

impl Vault {
    /// Creates a client without opening a connection.
    pub fn new(settings: VaultSettings) -> Arc<Vault> {
        let (new_tokens, requests) = (watch::Sender::new(()), Semaphore::new(CONCURRENT_REQUESTS_MAX));
        Arc::new(Vault { settings, new_tokens, session: Mutex::default(), requests })
    }

    /// Runs a template's query. Returns `None` if nothing exists at the query's path.
    pub(super) async fn query(&self, query: &VaultQuery) -> Result<Option<Json>, VaultError> {
        let token = self.token().await?;
        let mount = match query.operation {
            Operation::Certificate { .. } => None,
            _ => self.find_kv_v2_mount(&query.path, &token).await?,
        };
        let segment = if query.operation == Operation::List { "metadata" } else { "data" };
        let path = mount.as_ref().map_or_else(|| query.path.clone(), |mount| kv_v2_path(&query.path, mount, segment));
        let path = format!("/v1/{}", escape_path(&path));
        let call = match query.operation {
            Operation::Read => Call { query: query.parameters.clone().into_iter().collect(), ..Call::get(path) },
            Operation::List => Call::get(path).with("list", "true"),
            _ if mount.is_some() => Call::new("PUT", path).json(&json!({"data": query.parameters})),
            _ => Call::new("PUT", path).json(&json!(query.parameters)),
        };
        match self.send(call, &token).await {
            Err(VaultError::Status(404, _)) => Ok(None),
            response => response.map(Some).map_err(|error| error.mask_values(query.parameters.values())),
        }
    }

    /// Returns the mount that contains `path`, if that mount is a KV version 2 secrets engine.
    async fn find_kv_v2_mount(&self, path: &str, token: &str) -> Result<Option<String>, VaultError> {
        match self.send(Call::get(format!("/v1/sys/internal/ui/mounts/{}", escape_path(path))), token).await {
            Ok(response) => {
                let mount = &response["data"];
                let is_versioned = mount["type"] == "kv" && mount["options"]["version"] == "2";
                Ok(mount["path"].as_str().filter(|_| is_versioned).map(str::to_owned))
            }
            // Ignore the rejection: the request for the secret itself returns a more useful error.
            Err(error) if error.is_rejection() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends a request with a token, and decodes the response.
    pub(super) async fn send(&self, call: Call, token: &str) -> Result<Json, VaultError> {
        let _permit = self.requests.acquire().await;
        let mut response = self.exchange(&self.settings.address, call.clone(), token).await?;
        // A standby node either forwards the request or redirects it to the active node.
        if response.status == 307 {
            let location = response.headers.get("location").and_then(|value| value.to_str().ok());
            let active = parse_active_node_address(location.unwrap_or_default(), &self.settings.address)?;
            response = self.exchange(&active, call, token).await?;
        }
        match (response.status, serde_json::from_slice::<Json>(&response.body)) {
            (200, Ok(body)) => Ok(body),
            (200, Err(_)) => Err(VaultError::Other("Vault's response is not valid JSON".to_owned())),
            (204, _) => Ok(Json::Null),
            (status @ 300..400, _) => {
                Err(VaultError::Status(status, "only one redirect from a standby node is followed".to_owned()))
            }
            (status, body) => {
                let body = body.unwrap_or_default();
                let errors: Vec<&str> =
                    body["errors"].as_array().into_iter().flatten().filter_map(Json::as_str).collect();
                Err(VaultError::Status(status, errors.join("; ")).mask_values([token.to_owned()].iter()))
            }
        }
    }

    async fn exchange(&self, address: &Address, call: Call, token: &str) -> Result<RawResponse, VaultError> {
        let VaultSettings { tls, namespace, user_agent, .. } = &self.settings;
        // Create a transport for each request, so that renewed certificate files are used.
        let config = Config { address: address.clone(), tls: tls.clone(), ..Config::default() };
        let mut transport = HttpTransport::new(config).await?;
        for (name, value) in [
            ("x-vault-request", Some("true")),
            ("x-vault-token", Some(token).filter(|token| !token.is_empty())),
            ("x-vault-namespace", namespace.as_deref()),
            ("user-agent", user_agent.as_deref()),
        ] {
            if let Some(value) = value {
                transport = transport.with_header(name, value)?;
            }
        }
        let (target, path) = (call.target(), call.path.clone());
        let timed_out = |_| VaultError::Other(format!("Vault did not respond within {TIMEOUT:?}"));
        let response = timeout(TIMEOUT, transport.send(call)).await.map_err(timed_out)?;
        // The error quotes the URL, whose query string may be secret.
        response.map_err(|error| VaultError::Other(error.to_string().replace(&target, &path)))
    }
}

/// Parses the active node's address from the `Location` header of a redirect. Rejects a redirect from HTTPS to HTTP,
/// which would expose the token.
fn parse_active_node_address(location: &str, standby: &Address) -> Result<Address, VaultError> {
    let refused = |cause: &str| VaultError::Other(format!("did not follow Vault's redirect: {cause}"));
    let (scheme, rest) = location.split_once("://").unwrap_or_default();
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c));
    match scheme {
        "http" if standby.https => Err(refused("it leads from HTTPS to HTTP; correct api_addr on the active node")),
        "http" | "https" if is_host => Ok(Address::parse(host, scheme == "https")?),
        _ => Err(refused("its Location header is not an HTTP or HTTPS URL")),
    }
}

/// Inserts `data` or `metadata` after the mount of a KV version 2 engine, unless the path already has such a segment.
fn kv_v2_path(path: &str, mount: &str, segment: &str) -> String {
    let mount = mount.trim_end_matches('/');
    // A path may start with a namespace, which the mount omits.
    let Some(start) = format!("/{path}/").find(&format!("/{mount}/")) else { return path.to_owned() };
    let (prefix, rest) = path.split_at(start + mount.len());
    let is_explicit = match segment {
        "metadata" => rest == "/metadata" || rest.starts_with("/metadata/"),
        _ => ["/data/", "/metadata/", "/subkeys/"].iter().any(|known| rest.starts_with(known)),
    };
    if is_explicit { path.to_owned() } else { format!("{prefix}/{segment}{rest}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_must_name_a_host_and_must_not_downgrade_to_http() {
        let standby = Address::parse("https://standby:8200", true).unwrap();
        let follow = |location| parse_active_node_address(location, &standby).ok().map(|address| address.url_root());
        assert_eq!(follow("https://[fd00::1]:8200/v1/a?b").as_deref(), Some("https://[fd00::1]:8200"));
        for location in ["http://active:8200/v1/a", "unix:///run/x", "https://a@b/", "https:///a", "/v1/a", ""] {
            assert_eq!(follow(location), None, "{location}");
        }
    }

    #[test]
    fn kv_v2_paths_get_the_data_or_metadata_segment_exactly_once() {
        for (path, segment, expected) in [
            ("secret/app", "data", "secret/data/app"),
            ("secret/data/app", "data", "secret/data/app"),
            ("secret/database/app", "data", "secret/data/database/app"),
            ("secret/metadata/app", "data", "secret/metadata/app"),
            ("team/secret/app", "data", "team/secret/data/app"),
            ("secret", "metadata", "secret/metadata"),
            ("secret/metadata", "metadata", "secret/metadata"),
        ] {
            assert_eq!(kv_v2_path(path, "secret/", segment), expected);
        }
    }
}
