//! Reads, unwraps and renews the Vault token.

use std::collections::BTreeMap;
use std::fs::File;
use std::future::pending;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_compat::{go, text};
use agent_runtime::file_watch::FileWatch;
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Level;
use serde_json::Value as Json;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::client::{Vault, VaultError};
use super::lease::{REQUEST_INTERVAL_MIN, RETRY_POLICY, positive_seconds, retry_delay};
use super::settings::TokenSource;
use crate::runner::LogCallback;

/// The maximum size of a token file, in bytes.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The polling interval for a token file that inotify cannot watch.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// A cache that maps the latest wrapping token to its unwrapped token. A wrapping token can be unwrapped only once, so
/// the cache must survive a configuration reload.
static UNWRAPPED_TOKEN_CACHE: Mutex<BTreeMap<String, String>> = Mutex::const_new(BTreeMap::new());

impl Vault {
    /// Returns the Vault token to send with requests.
    pub(super) async fn token(&self) -> Result<String, VaultError> {
        if let Some(login) = &self.settings.login {
            return Ok(self.get_or_create_session(login).await?.token);
        }
        let configured = self.configured_token().await.map_err(VaultError::Other)?;
        // Vault Agent writes a plain token as text, but a response-wrapping token as a JSON object.
        let json: Json = serde_json::from_str(&configured).unwrap_or_default();
        let token = json["token"].as_str().unwrap_or(&configured).to_owned();
        if !self.settings.unwrap_token {
            let wrapped = || VaultError::Other("the token is wrapped: set vault.unwrap_token".to_owned());
            return if json.get("creation_path").is_some() { Err(wrapped()) } else { Ok(token) };
        }
        let cache = UNWRAPPED_TOKEN_CACHE.lock().await;
        if let Some(unwrapped) = cache.get(&token) {
            return Ok(unwrapped.clone());
        }
        // Unwrap in a separate task that outlives this future. Otherwise, a configuration reload could cancel the
        // request and lose a token that Vault has already returned.
        let unwrapping = spawn(Vault::new(self.settings.clone()).unwrap_token(token, cache));
        unwrapping.await.map_err(|error| VaultError::Other(error.to_string()))?
    }

    /// Asks Vault for the token inside a wrapping token, and stores it in the cache.
    async fn unwrap_token(
        self: Arc<Self>,
        wrapping: String,
        mut cache: MutexGuard<'static, BTreeMap<String, String>>,
    ) -> Result<String, VaultError> {
        let response = self.send(Call::new("PUT", "/v1/sys/wrapping/unwrap"), &wrapping).await?;
        // Check both fields, because an auth method wraps its whole response, but a Vault Agent sink wraps only the
        // token.
        let token = response["auth"]["client_token"].as_str().or(response["data"]["token"].as_str());
        let token = token.ok_or_else(|| VaultError::Other("the wrapped response contains no token".to_owned()))?;
        *cache = BTreeMap::from([(wrapping, token.to_owned())]);
        Ok(token.to_owned())
    }

    pub(super) async fn configured_token(&self) -> Result<String, String> {
        match self.settings.token.clone() {
            TokenSource::Fixed(token) => Ok(token),
            TokenSource::File(path) => {
                spawn_blocking(move || read_token_file(&path)).await.map_err(|error| error.to_string())?
            }
        }
    }

    /// Renews a token. Returns its new lifetime, if it has one.
    pub(super) async fn renew_token(&self, token: &str) -> Result<Option<Duration>, VaultError> {
        let response = self.send(Call::new("PUT", "/v1/auth/token/renew-self"), token).await?;
        Ok(positive_seconds(&response["auth"]["lease_duration"]))
    }

    /// Renews the token, and watches its file. Never returns.
    pub(crate) async fn maintain_token(self: Arc<Self>, report: LogCallback) {
        if let Some(login) = &self.settings.login {
            return self.maintain_session(login, &report).await;
        }
        let mut known = self.configured_token().await.ok();
        loop {
            tokio::select! {
                biased;
                token = self.wait_for_new_token(known.as_deref()) => known = Some(token),
                () = self.keep_renewing_token(&report) => {}
            }
            self.new_tokens.send_replace(());
        }
    }

    /// Renews the token each time half of its lifetime has passed, for as long as Vault allows renewal. Never returns.
    async fn keep_renewing_token(&self, report: &LogCallback) {
        if !self.settings.renew_token {
            return pending().await;
        }
        let mut failures = 0;
        loop {
            let wait = match async { self.renew_token(&self.token().await?).await }.await {
                Ok(Some(lifetime)) => {
                    failures = 0;
                    (lifetime / 2).max(REQUEST_INTERVAL_MIN)
                }
                // Root tokens and batch tokens cannot be renewed.
                Ok(None) | Err(VaultError::Status(400, _)) => break,
                Err(error) => {
                    failures += 1;
                    let wait = retry_delay(&RETRY_POLICY, failures).unwrap_or(REQUEST_INTERVAL_MIN);
                    report(Level::Warn, &format!("could not renew the Vault token: {error} (retrying in {wait:?})"));
                    wait
                }
            };
            sleep(wait).await;
        }
        pending().await
    }

    /// Waits until the token file has a token other than `known`.
    async fn wait_for_new_token(&self, known: Option<&str>) -> String {
        let TokenSource::File(path) = &self.settings.token else { return pending().await };
        loop {
            // Start watching the file before reading it, so that no change is missed.
            let watch = FileWatch::of_file(Path::new(path)).await;
            match self.configured_token().await {
                Ok(token) if Some(token.as_str()) != known => return token,
                _ => {}
            }
            match watch {
                Ok(watch) => watch.changed().await,
                Err(_) => sleep(FILE_POLL_INTERVAL).await,
            }
        }
    }
}

/// Reads the token from a file. Blocks.
pub fn read_token_file(path: &str) -> Result<String, String> {
    let failed = |cause: &str| format!("could not read the token for Vault from {path}: {cause}");
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| failed(&go::format_io_error(&error)))?;
    match text::decode(&bytes).map_err(|_| failed("the file is not text"))?.trim() {
        "" => Err(failed("the file is empty")),
        token => Ok(token.to_owned()),
    }
}
