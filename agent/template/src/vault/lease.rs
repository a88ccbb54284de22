//! Decides when a secret is renewed or replaced, and renews leases.

use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_core::backoff::with_jitter;
use agent_core::state::tables::UnixMs;
use agent_render::Dependency;
use agent_tls::validity_of;
use rand::RngExt;
use serde_json::{Value as Json, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{Vault, VaultError};
use super::settings::VaultSettings;
use crate::consul::RetryPolicy;
use crate::watcher::DependencyUpdate;

/// The shortest interval between requests for one secret.
pub const REQUEST_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The cap on lifetimes that Vault reports. It keeps deadlines from overflowing.
const LIFETIME_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// The delays between failed renewals.
pub const RETRY_POLICY: RetryPolicy =
    RetryPolicy { attempts: 0, backoff: REQUEST_INTERVAL_MIN, max_backoff: Duration::from_secs(60) };

/// How long a secret stays in use.
pub enum Lease {
    /// The secret is not renewed. It is fetched again after this delay.
    Fixed(Duration),
    /// The lease is renewed repeatedly. Once Vault no longer extends it, the secret is fetched again.
    Renewable(RenewableLease),
    /// Vault has not rotated the secret on time. The secret is fetched again at growing intervals.
    Overdue,
}

/// A lease that Vault can extend: what to renew, and its current lifetime.
pub struct RenewableLease {
    subject: RenewalTarget,
    lifetime: Duration,
}

enum RenewalTarget {
    LeaseId(String),
    /// A token that a template has created.
    Token(String),
}

impl Lease {
    /// Derives the lease from Vault's response to a read or a write. `now_ms` is Vault's time.
    pub fn from_response(response: &Json, is_write: bool, now_ms: UnixMs, settings: &VaultSettings) -> Lease {
        let text = |json: &Json| json.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let (subject, lease) = match text(&response["auth"]["client_token"]) {
            Some(token) => (Some(RenewalTarget::Token(token)), &response["auth"]),
            None => (text(&response["lease_id"]).map(RenewalTarget::LeaseId), response),
        };
        let data = &response["data"];
        let lifetime = positive_seconds(&lease["lease_duration"]);
        match (subject, lifetime) {
            (Some(subject), Some(lifetime)) if lease["renewable"] == true => {
                return Lease::Renewable(RenewableLease { subject, lifetime });
            }
            (Some(_), Some(lifetime)) => return Lease::expiring_after(lifetime, settings),
            _ => {}
        }
        if is_write && let Some(lifetime) = lifetime_from_secret_data(data, now_ms) {
            return Lease::expiring_after(lifetime, settings);
        }
        // For KV version 1, the lease duration is only a hint, and is 32 days by default.
        let hint = lifetime.map_or(Duration::MAX, |hint| refresh_delay(hint, settings).max(REQUEST_INTERVAL_MIN));
        Lease::for_rotating_password(data).unwrap_or(Lease::Fixed(hint.min(settings.default_lease_duration)))
    }

    /// Returns the lease of a secret that cannot be renewed.
    pub fn expiring_after(lifetime: Duration, settings: &VaultSettings) -> Lease {
        Lease::Fixed(refresh_delay(lifetime, settings).max(REQUEST_INTERVAL_MIN))
    }

    /// Returns the lease of a static role's password, which Vault rotates just after the TTL ends. Returns `None` for
    /// other secrets.
    fn for_rotating_password(data: &Json) -> Option<Lease> {
        let rotates = data.get("rotation_period").or(data.get("rotation_schedule")).is_some() && data["ttl"].is_i64();
        rotates.then(|| {
            positive_seconds(&data["ttl"]).map_or(Lease::Overdue, |ttl| Lease::Fixed(ttl + REQUEST_INTERVAL_MIN))
        })
    }
}

/// Returns the lifetime of a new AppRole secret ID or certificate. Both expire, but have no lease.
fn lifetime_from_secret_data(data: &Json, now_ms: UnixMs) -> Option<Duration> {
    if data["secret_id"].is_string() {
        return positive_seconds(&data["secret_id_ttl"]);
    }
    let certificate = data["certificate"].as_str()?;
    let until_ms = data["expiration"].as_u64()?.saturating_mul(1_000);
    // Prefer the validity period in the certificate. A request with `format=der` returns no PEM that `validity_of`
    // could parse, so fall back to the `expiration` field.
    issued_certificate_lifetime(validity_of(certificate).unwrap_or((now_ms, until_ms)), now_ms)
}

/// Returns the remaining lifetime of a newly issued certificate, or `None` if its validity period is empty.
pub fn issued_certificate_lifetime((from_ms, until_ms): (UnixMs, UnixMs), now_ms: UnixMs) -> Option<Duration> {
    // Vault backdates certificates, so measure from now. If `now_ms` is outside the validity period, assume that
    // `now_ms` is wrong and use the whole period as the best estimate.
    let start_ms = if (from_ms..until_ms).contains(&now_ms) { now_ms } else { from_ms };
    // Subtract a second, because Vault's time is rounded down to whole seconds.
    (start_ms < until_ms).then(|| Duration::from_millis((until_ms - start_ms).saturating_sub(1_000)))
}

/// Returns the delay after `failures` consecutive failures, or `None` if the retries are exhausted. The delay varies
/// randomly by up to a third, so that requests that hit a rate limit at the same time are retried at different times.
pub fn retry_delay(retry: &RetryPolicy, failures: u64) -> Option<Duration> {
    let delay = retry.delay_after_failures(failures)?.min(LIFETIME_MAX);
    let delay = Duration::from_millis(with_jitter(delay + delay / 3, rand::rng().random()).as_millis() as u64);
    Some(if retry.max_backoff.is_zero() { delay } else { delay.min(retry.max_backoff) })
}

/// Converts a JSON number of seconds to a duration. Returns `None` unless the number is a positive integer.
pub fn positive_seconds(json: &Json) -> Option<Duration> {
    json.as_u64().filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds).min(LIFETIME_MAX))
}

/// Returns the delay before a secret is refreshed. The delay is the secret's lifetime multiplied by
/// `lease_renewal_threshold`. It is then randomly shortened by up to 5%, so that hosts do not all refresh at once.
pub fn refresh_delay(lifetime: Duration, settings: &VaultSettings) -> Duration {
    lifetime.min(LIFETIME_MAX).mul_f64(settings.lease_renewal_threshold * rand::rng().random_range(0.95..=1.0))
}

impl Vault {
    /// Renews a lease each time half of its lifetime has passed. Returns when it is time to replace the leased secret.
    pub(super) async fn keep_renewing_lease(
        &self,
        renewal: &RenewableLease,
        dependency: &Arc<Dependency>,
        updates: &mpsc::Sender<DependencyUpdate>,
    ) {
        let mut lifetime = renewal.lifetime;
        loop {
            let replace_at = Instant::now() + lifetime.mul_f64(0.9).max(REQUEST_INTERVAL_MIN);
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

    /// Performs one renewal of a lease. Failed requests are retried unless Vault rejects them. Returns the new
    /// lifetime, if there is one.
    async fn renew_lease_once(
        &self,
        renewal: &RenewableLease,
        dependency: &Arc<Dependency>,
        updates: &mpsc::Sender<DependencyUpdate>,
    ) -> Option<Duration> {
        let mut failures = 0;
        loop {
            let error = match self.request_lease_renewal(renewal).await {
                Ok(granted) => {
                    if failures > 0 {
                        updates.send(DependencyUpdate::Recovered(Arc::clone(dependency))).await.ok()?;
                    }
                    return granted;
                }
                Err(error) => error,
            };
            failures += 1;
            let wait = if error.is_rejection() { Duration::ZERO } else { retry_delay(&RETRY_POLICY, failures)? };
            let reason = format!("could not renew the lease: {error}").into();
            updates.send(DependencyUpdate::Failed(Arc::clone(dependency), reason, wait)).await.ok()?;
            if error.is_rejection() {
                return None;
            }
            sleep(wait).await;
        }
    }

    async fn request_lease_renewal(&self, renewal: &RenewableLease) -> Result<Option<Duration>, VaultError> {
        match &renewal.subject {
            RenewalTarget::Token(token) => self.renew_token(token).await,
            RenewalTarget::LeaseId(id) => {
                let call = Call::new("PUT", "/v1/sys/leases/renew").json(&json!({"lease_id": id}));
                Ok(positive_seconds(&self.send(call, &self.token().await?).await?["lease_duration"]))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config_block::ConfigBlock;

    const NOW_MS: UnixMs = 1_000_000;

    fn lease_of(data: &Json, is_write: bool) -> Lease {
        let keys = json!({"address": "unused", "token": "unused"}).as_object().unwrap().clone();
        let settings = VaultSettings::decode(ConfigBlock::new(keys)).unwrap().unwrap();
        Lease::from_response(&json!({"data": data}), is_write, NOW_MS, &settings)
    }

    #[test]
    fn a_secret_without_a_lease_is_refreshed_based_on_its_expiry_fields() {
        for (data, is_write, seconds) in [
            (json!({"secret_id": "a", "secret_id_ttl": 100}), true, 85..=90),
            (json!({"secret_id": "a", "secret_id_ttl": 0}), true, 300..=300),
            (json!({"secret_id": "a", "secret_id_ttl": 100}), false, 300..=300),
            (json!({"certificate": "DER", "expiration": 1_101}), true, 85..=90),
            (json!({"certificate": "DER", "expiration": 999}), true, 300..=300),
            (json!({"rotation_period": 3_600, "ttl": 10}), false, 11..=11),
            (json!({"rotation_period": 3_600}), false, 300..=300),
            (json!({"rotation_period": "weekly", "ttl": "1h"}), false, 300..=300),
        ] {
            let Lease::Fixed(wait) = lease_of(&data, is_write) else { panic!("{data} has no fixed lease") };
            assert!(seconds.contains(&wait.as_secs()), "{data}: {wait:?}");
        }
    }

    #[test]
    fn a_rotating_password_with_a_ttl_of_zero_is_overdue() {
        assert!(matches!(lease_of(&json!({"rotation_schedule": "0 * * * *", "ttl": 0}), false), Lease::Overdue));
    }

    #[test]
    fn a_wrong_clock_does_not_shorten_the_lifetime_of_a_new_certificate() {
        let seconds = |now_ms| issued_certificate_lifetime((100_000, 200_000), now_ms).unwrap().as_secs();
        assert_eq!([0, 130_000, 900_000].map(seconds), [99, 69, 99]);
    }

    #[test]
    fn retry_delays_vary_but_stay_below_the_maximum() {
        for (failures, milliseconds) in [(1, 666..=1_334), (20, 40_000..=60_000)] {
            let delays: BTreeSet<_> =
                (0..100).map(|_| retry_delay(&RETRY_POLICY, failures).unwrap().as_millis()).collect();
            assert!(delays.len() > 1 && delays.iter().all(|delay| milliseconds.contains(delay)), "{delays:?}");
        }
    }
}
