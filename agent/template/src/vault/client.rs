//! Sends requests to Vault's HTTP API.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Config, HttpTransport, RawResponse, Transport};
use agent_compat::go::escape_path;
use agent_compat::sort::CompactSort;
use agent_node_rules::secret::{Redactor, Secret};
use agent_render::vault::{Operation, VaultQuery};
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::timeout;

use super::clock::VaultClock;
use super::endpoint::{Endpoint, clean_path};
use super::error_page;
use super::login::Session;
use super::mounts::{Mount, Mounts};
use super::settings::VaultSettings;

/// The timeout of a request, as in Vault's own client.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The limit on concurrent requests.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// The maximum number of characters that are reported from Vault's error message.
const ERROR_MESSAGE_CHARS_MAX: usize = 300;

/// A client for one Vault server.
pub struct Vault {
    pub(super) settings: VaultSettings,
    /// Signals that the token has been replaced.
    pub(super) new_tokens: watch::Sender<()>,
    /// The result of the last login.
    pub(super) session: Mutex<Option<Session>>,
    pub(super) mounts: Mounts,
    pub(super) clock: VaultClock,
    requests: Semaphore,
}

/// Why a request failed.
#[derive(Debug)]
pub enum VaultError {
    /// Vault responded with this status and message.
    Status(u16, String),
    /// The path is valid, and nothing is stored there.
    NotFound,
    /// There was no usable response.
    Other(String),
}

impl VaultError {
    /// Returns whether Vault rejected the request itself, so that a retry does not help.
    pub fn is_rejection(&self) -> bool {
        matches!(self, VaultError::Status(400..=405, _) | VaultError::NotFound)
    }

    /// Masks the request's `values` in the error message, because Vault may quote them.
    pub(super) fn mask_values<'a>(self, values: impl Iterator<Item = &'a String>) -> VaultError {
        let VaultError::Status(status, message) = self else { return self };
        let mut values: Vec<&String> = values.filter(|value| !value.is_empty()).collect();
        values.compact_sort_by_key(|value| std::cmp::Reverse(value.len()));
        let mut escaped = Redactor::default();
        values.iter().for_each(|value| escaped.add_secret(value));
        let message = escaped.apply(values.iter().fold(message, |message, value| message.replace(*value, "*")));
        // Also mask the parts of each value, because Vault may quote only a part.
        let parts = values.iter().flat_map(|value| value.split(|letter: char| !letter.is_alphanumeric()));
        let parts = parts.filter(|part| part.len() > 3);
        VaultError::Status(status, parts.fold(message, |message, part| message.replace(part, "*")))
    }

    /// Masks the token and the basic auth credentials, because a proxy may quote the request's headers.
    fn mask_credentials(self, token: &str, endpoint: &Endpoint) -> VaultError {
        let VaultError::Status(status, message) = self else { return self };
        let mut encoded = Redactor::default();
        endpoint.basic_auth.iter().for_each(|pair| encoded.add_configured_secret(&Secret(pair.clone())));
        let password = endpoint.basic_auth.iter().filter_map(|pair| Some(pair.split_once(':')?.1));
        let values: Vec<String> = password.chain([token]).map(str::to_owned).collect();
        VaultError::Status(status, encoded.apply(message)).mask_values(values.iter())
    }
}

impl fmt::Display for VaultError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VaultError::Status(status, message) => {
                let words = message.split(is_blank_or_control);
                let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
                let separator = if line.is_empty() { "" } else { ": " };
                write!(out, "Vault responded with status {status}{separator}{line:.ERROR_MESSAGE_CHARS_MAX$}")
            }
            VaultError::NotFound => out.write_str("Vault responded with status 404"),
            VaultError::Other(reason) => out.write_str(reason),
        }
    }
}

/// Whether `letter` is white space, a control character or a character that changes the text direction.
fn is_blank_or_control(letter: char) -> bool {
    letter.is_whitespace() || letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl From<agent_api::Error> for VaultError {
    fn from(error: agent_api::Error) -> VaultError {
        VaultError::Other(error.to_string())
    }
}

impl Vault {
    /// Creates a client without opening a connection.
    pub fn new(settings: VaultSettings) -> Arc<Vault> {
        let new_tokens = watch::Sender::new(());
        let requests = Semaphore::new(CONCURRENT_REQUESTS_MAX);
        let (session, mounts, clock) = Default::default();
        Arc::new(Vault { settings, new_tokens, session, mounts, clock, requests })
    }

    /// Runs a template's query. Returns `None` if nothing exists at the query's path.
    pub(super) async fn query(&self, query: &VaultQuery) -> Result<Option<Json>, VaultError> {
        match self.send_query(query, &self.token().await?).await {
            Err(VaultError::NotFound) => Ok(None),
            response => response.map(Some).map_err(|error| error.mask_values(query.parameters.values())),
        }
    }

    async fn send_query(&self, query: &VaultQuery, token: &str) -> Result<Json, VaultError> {
        let path = clean_path(&query.path);
        let send_to = |mount: &Mount| self.send(build_call(query, &path, mount), token);
        if matches!(query.operation, Operation::Certificate { .. }) {
            return send_to(&Mount::default()).await;
        }
        let Some(known) = self.mounts.get(&path) else { return send_to(&self.find_mount(&path, token).await?).await };
        let response = send_to(&known).await;
        if !response.as_ref().is_err_and(VaultError::is_rejection) {
            return response;
        }
        // Look up the mount again, because the secrets engine may have been replaced or upgraded to KV version 2.
        self.mounts.forget(&known);
        let current = self.find_mount(&path, token).await?;
        if current == known || current == Mount::default() { response } else { send_to(&current).await }
    }

    /// Sends a request with a token, and decodes the response.
    pub(super) async fn send(&self, call: Call, token: &str) -> Result<Json, VaultError> {
        let _permit = self.requests.acquire().await;
        let endpoint = &self.settings.endpoint;
        let mut response = self.exchange(endpoint, call.clone(), token).await?;
        // A standby node either forwards the request or redirects it to the active node.
        if response.status == 307 {
            let location = response.headers.get("location").and_then(|value| value.to_str().ok());
            let refused = |cause| VaultError::Other(format!("did not follow Vault's redirect: {cause}"));
            let active = endpoint.follow_redirect(location.unwrap_or_default(), &call.path).map_err(refused)?;
            response = self.exchange(&active, call, token).await?;
        }
        decode_response(&response).map_err(|error| error.mask_credentials(token, endpoint))
    }

    /// Sends one request, and returns the response whatever its status.
    pub(super) async fn exchange(&self, to: &Endpoint, call: Call, token: &str) -> Result<RawResponse, VaultError> {
        let transport = self.create_transport(to, token).await?;
        let target = call.target();
        let path = call.path.clone();
        let timed_out = |_| VaultError::Other(format!("Vault did not respond within {REQUEST_TIMEOUT:?}"));
        let response = timeout(REQUEST_TIMEOUT, transport.send(call)).await.map_err(timed_out)?;
        // Remove the query string from the URL in the error message, because the query string may be secret.
        let response = response.map_err(|error| VaultError::Other(error.to_string().replace(&target, &path)))?;
        self.clock.record_date_header(&response);
        Ok(response)
    }

    /// Creates a new transport for each request, so that the request uses the current TLS certificate files even after
    /// they have been renewed.
    async fn create_transport(&self, to: &Endpoint, token: &str) -> Result<HttpTransport, VaultError> {
        let VaultSettings { tls, ca_pem, namespace, user_agent, .. } = &self.settings;
        let address = to.address.clone();
        let basic_auth = to.basic_auth.clone();
        let config = Config { address, basic_auth, tls: tls.clone(), ..Config::default() };
        let mut transport = HttpTransport::with_ca_pem(config, ca_pem).await?.with_proxy_from_env();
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
        Ok(transport)
    }
}

/// Builds the HTTP request for `query`. `path` is the query's normalized path, and `mount` is the mount that contains
/// it.
fn build_call(query: &VaultQuery, path: &str, mount: &Mount) -> Call {
    let segment = if query.operation == Operation::List { "metadata" } else { "data" };
    let path = format!("/v1/{}", escape_path(&mount.api_path(path, segment)));
    match query.operation {
        Operation::Read => Call { query: query.parameters.clone().into_iter().collect(), ..Call::get(path) },
        Operation::List => Call::get(path).with("list", "true"),
        _ if mount.is_kv_v2 => Call::new("PUT", path).json(&json!({"data": query.parameters})),
        _ => Call::new("PUT", path).json(&json!(query.parameters)),
    }
}

fn decode_response(response: &RawResponse) -> Result<Json, VaultError> {
    let status = response.status;
    let failed = |message: &str| Err(VaultError::Status(status, message.to_owned()));
    match (status, serde_json::from_slice::<Json>(&response.body)) {
        (200, Ok(body)) => Ok(body),
        (200, Err(_)) => Err(VaultError::Other("Vault's response is not valid JSON".to_owned())),
        (204, _) => Ok(Json::Null),
        (300..400, _) => failed("only one redirect from a standby node is followed"),
        (404, Err(_)) => failed(&format!(
            "the response is not from Vault's API: check the path in vault.address. {}",
            error_page::extract_reason(&response.body)
        )),
        (_, Err(_)) => failed(&error_page::extract_reason(&response.body)),
        (_, Ok(body)) => {
            let lists = ["errors", "warnings"].into_iter().filter_map(|list| body[list].as_array());
            let from_gateway = [&body["message"], &body["error"]];
            let messages: Vec<&str> = lists.flatten().chain(from_gateway).filter_map(Json::as_str).collect();
            // A 404 without a message means that there is no secret. A 404 with a message means that the path is wrong.
            // Report a wrong path as a failure, so that it is not mistaken for an empty list.
            if status == 404 && messages.is_empty() { Err(VaultError::NotFound) } else { failed(&messages.join("; ")) }
        }
    }
}
