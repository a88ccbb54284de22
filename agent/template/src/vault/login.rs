//! Logs in to Vault with a Kubernetes service account, and logs in again before the Vault token expires.

use std::future::pending;
use std::time::Duration;

use agent_api::Call;
use agent_compat::go::escape_path;
use agent_runtime::telemetry::Level;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{Vault, VaultError};
use super::lease::{REQUEST_INTERVAL_MIN, RETRY_POLICY, positive_seconds, retry_delay};
use super::settings::KubernetesLogin;
use crate::runner::LogCallback;

/// The longest interval between renewals. A renewal also detects that the token has been revoked.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The result of a login.
#[derive(Clone)]
pub struct Session {
    pub token: String,
    started: Instant,
    /// The token's lifetime, or `None` if the token never expires.
    lifetime: Option<Duration>,
    is_renewable: bool,
}

impl Vault {
    /// Returns the current session, logging in first if there is no session.
    pub(super) async fn get_or_create_session(&self, login: &KubernetesLogin) -> Result<Session, VaultError> {
        let mut current = self.session.lock().await;
        if let Some(session) = &*current {
            return Ok(session.clone());
        }
        // Read the service account token for each login, because Kubernetes rotates the file.
        let jwt = self.configured_token().await.map_err(VaultError::Other)?;
        let path = format!("/v1/auth/{}/login", escape_path(login.mount.trim_matches('/')));
        let call = Call::new("PUT", path).json(&json!({"role": login.role, "jwt": jwt}));
        let failed = |cause: String| VaultError::Other(format!("could not log in as role {:?}: {cause}", login.role));
        let started = Instant::now();
        let response =
            self.send(call, "").await.map_err(|error| failed(error.mask_values([jwt].iter()).to_string()))?;
        let auth = &response["auth"];
        let token = auth["client_token"].as_str().ok_or_else(|| failed("the response has no token".to_owned()))?;
        let lifetime = positive_seconds(&auth["lease_duration"]);
        let is_renewable = auth["renewable"] == true;
        Ok(current.insert(Session { token: token.to_owned(), started, lifetime, is_renewable }).clone())
    }

    /// Keeps a valid session. Never returns.
    pub(super) async fn maintain_session(&self, login: &KubernetesLogin, report: &LogCallback) {
        let mut failures = 0;
        loop {
            match self.get_or_create_session(login).await {
                Ok(session) => {
                    failures = 0;
                    self.renew_until_login_is_due(&session, report).await;
                    *self.session.lock().await = None;
                    self.new_tokens.send_replace(());
                }
                Err(error) => {
                    failures += 1;
                    let wait = retry_delay(&RETRY_POLICY, failures).unwrap_or(REQUEST_INTERVAL_MIN);
                    report(Level::Warn, &format!("Vault: {error} (retrying in {wait:?})"));
                    sleep(wait).await;
                }
            }
        }
    }

    /// Keeps renewing a session's token. Completes when the token has less than half of its lifetime left or has been
    /// revoked.
    async fn renew_until_login_is_due(&self, session: &Session, report: &LogCallback) {
        let Some(lifetime) = session.lifetime else { return pending().await };
        if !session.is_renewable || !self.settings.renew_token {
            return sleep_until(session.started + (lifetime / 2).max(REQUEST_INTERVAL_MIN)).await;
        }
        let mut expires = session.started + lifetime;
        loop {
            sleep((lifetime / 4).clamp(REQUEST_INTERVAL_MIN, RENEWAL_INTERVAL_MAX)).await;
            match self.renew_token(&session.token).await {
                Ok(granted) => expires = Instant::now() + granted.unwrap_or_default(),
                Err(error) => {
                    report(Level::Warn, &format!("could not renew the Vault token: {error}"));
                    if error.is_rejection() {
                        return;
                    }
                }
            }
            if expires < Instant::now() + lifetime / 2 {
                return;
            }
        }
    }
}
