//! Decides when a secret is renewed or replaced, and renews leases.

use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_render::Dependency;
use agent_runtime::env::{Clock, SystemClock};
use rand::RngExt;
use serde_json::{Value as Json, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{Vault, VaultError};
use super::settings::VaultSettings;
use crate::consul::Retry;
use crate::watcher::Update;

/// The shortest interval between requests for one secret.
pub const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The cap on lifetimes that Vault reports. It keeps deadlines from overflowing.
const LIFETIME_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// The delays between failed renewals.
pub const BACKOFF: Retry = Retry { attempts: 0, backoff: INTERVAL_MIN, max_backoff: Duration::from_secs(60) };

/// How long a secret stays in use.
pub enum Lease {
    /// The secret is fetched again after this time.
    Fixed(Duration),
    /// The secret is fetched again when Vault stops extending its lease.
    Renewable(Renewal),
}

/// A renewable lease.
pub struct Renewal {
    subject: RenewalTarget,
    lifetime: Duration,
}

enum RenewalTarget {
    LeaseId(String),
    /// A token that a template has created.
    Token(String),
}

impl Lease {
    /// Derives the lease from Vault's response to a read or a write.
    pub fn from_response(response: &Json, is_write: bool, settings: &VaultSettings) -> Lease {
        let text = |json: &Json| json.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let (subject, lease) = match text(&response["auth"]["client_token"]) {
            Some(token) => (Some(RenewalTarget::Token(token)), &response["auth"]),
            None => (text(&response["lease_id"]).map(RenewalTarget::LeaseId), response),
        };
        let (data, lifetime) = (&response["data"], positive_seconds(&lease["lease_duration"]));
        let rotates = data.get("rotation_period").or(data.get("rotation_schedule")).is_some();
        let expiration = data["expiration"].as_u64().filter(|_| data["certificate"].is_string());
        let wait = match (subject, lifetime, expiration) {
            (Some(subject), Some(lifetime), _) if lease["renewable"] == true => {
                return Lease::Renewable(Renewal { subject, lifetime });
            }
            (Some(_), Some(lifetime), _) => refresh_delay(lifetime, settings),
            (_, _, Some(expiration)) if is_write => {
                refresh_delay(Duration::from_secs(expiration.saturating_sub(SystemClock.wall_ms() / 1_000)), settings)
            }
            // Vault rotates the password of a static role just after the TTL ends.
            _ if rotates => positive_seconds(&data["ttl"]).unwrap_or_default() + INTERVAL_MIN,
            // For KV version 1, the lease duration is only a hint, and is 32 days by default.
            (_, Some(hint), _) => refresh_delay(hint, settings).min(settings.default_lease_duration),
            _ => settings.default_lease_duration,
        };
        Lease::Fixed(wait.max(INTERVAL_MIN))
    }
}

/// Converts a JSON number of seconds to a duration. Returns `None` unless the number is a positive integer.
pub fn positive_seconds(json: &Json) -> Option<Duration> {
    json.as_u64().filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds).min(LIFETIME_MAX))
}

/// Returns the delay before a secret is refreshed. The delay is the secret's lifetime multiplied by
/// `lease_renewal_threshold`, less up to 5% of jitter so that hosts do not refresh together.
pub fn refresh_delay(lifetime: Duration, settings: &VaultSettings) -> Duration {
    lifetime.min(LIFETIME_MAX).mul_f64(settings.lease_renewal_threshold * rand::rng().random_range(0.95..=1.0))
}

impl Vault {
    /// Renews a lease each time half of its lifetime has passed. Completes when the lease's secret must be replaced.
    pub(super) async fn keep_renewing_lease(
        &self,
        renewal: &Renewal,
        dependency: &Arc<Dependency>,
        updates: &mpsc::Sender<Update>,
    ) {
        let mut lifetime = renewal.lifetime;
        loop {
            let replace_at = Instant::now() + lifetime.mul_f64(0.9).max(INTERVAL_MIN);
            sleep(lifetime / 2).await;
            let Ok(Some(granted)) = timeout_at(replace_at, self.renew_lease_once(renewal, dependency, updates)).await
            else {
                return;
            };
            // If the renewal barely extended the lease, the lease has reached its maximum TTL.
            if granted <= lifetime.mul_f64(0.6) {
                return sleep(granted / 2).await;
            }
            lifetime = granted;
        }
    }

    /// Renews a lease once, retrying until Vault responds. Returns the new lifetime, if there is one.
    async fn renew_lease_once(
        &self,
        renewal: &Renewal,
        dependency: &Arc<Dependency>,
        updates: &mpsc::Sender<Update>,
    ) -> Option<Duration> {
        let mut failures = 0;
        loop {
            let error = match self.request_extension(renewal).await {
                Ok(granted) => {
                    if failures > 0 {
                        updates.send(Update::Recovered(Arc::clone(dependency))).await.ok()?;
                    }
                    return granted;
                }
                Err(error) => error,
            };
            failures += 1;
            let wait = if error.is_rejection() { Duration::ZERO } else { BACKOFF.delay_after_failures(failures)? };
            let reason = format!("could not renew the lease: {error}").into();
            updates.send(Update::Failed(Arc::clone(dependency), reason, wait)).await.ok()?;
            if error.is_rejection() {
                return None;
            }
            sleep(wait).await;
        }
    }

    async fn request_extension(&self, renewal: &Renewal) -> Result<Option<Duration>, VaultError> {
        match &renewal.subject {
            RenewalTarget::Token(token) => self.renew_token(token).await,
            RenewalTarget::LeaseId(id) => {
                let call = Call::new("PUT", "/v1/sys/leases/renew").json(&json!({"lease_id": id}));
                Ok(positive_seconds(&self.send(call, &self.token().await?).await?["lease_duration"]))
            }
        }
    }
}
