//! Decides when an issuer's key set is fetched again, and how long cached keys stay valid.
//!
//! Keys are fetched only when a login presents a token, so an unused issuer causes no traffic. Any client can send a
//! token that is signed with an unknown key. To limit the traffic from such tokens, the interval between fetches
//! doubles as long as the fetches return no new keys.

use std::sync::Arc;
use std::time::Duration;

use super::key_set::KeySet;
use crate::Instant;
use crate::backoff::Backoff;

/// How long cached keys are used without a fetch, by default.
pub const KEY_CACHE_TTL_DEFAULT: Duration = Duration::from_secs(5 * 60);

/// The maximum age of cached keys while the issuer is unreachable. The age is measured from the last successful fetch.
pub(crate) const STALE_KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The growing delay between fetches that fail or return the same keys.
const FETCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The longest time that a login waits for the next key fetch to start. If the backoff lasts longer, the token is
/// verified without a fetch.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct FetchAttempt {
    started: Instant,
    ended: Instant,
    has_failed: bool,
    backoff: Backoff,
}

/// The cached keys of one issuer. The driver runs one fetch at a time.
#[derive(Debug)]
pub struct KeyCache {
    max_age: Duration,
    keys: Option<(Arc<KeySet>, Instant)>,
    last: Option<FetchAttempt>,
}

impl KeyCache {
    /// An empty cache whose keys are fresh for `max_age`.
    #[must_use]
    pub fn new(max_age: Duration) -> KeyCache {
        KeyCache { max_age, keys: None, last: None }
    }

    /// The keys, if they are recent enough to accept a token without a fetch.
    #[must_use]
    pub fn fresh_keys(&self, now: Instant) -> Option<Arc<KeySet>> {
        self.keys_younger_than(self.max_age, now)
    }

    /// Returns the cached keys, even if they are stale. This is the fallback when `fresh_keys` cannot verify a token,
    /// so first fetch new keys if `next_fetch_time` allows it.
    ///
    /// Returns `None` if the keys are missing or too old to use. Tokens are then rejected.
    #[must_use]
    pub fn usable_keys(&self, now: Instant) -> Option<Arc<KeySet>> {
        self.keys_younger_than(STALE_KEYS_AGE_MAX.max(self.max_age), now)
    }

    fn keys_younger_than(&self, age: Duration, now: Instant) -> Option<Arc<KeySet>> {
        self.keys.as_ref().filter(|(_, fetched)| now < *fetched + age).map(|(keys, _)| Arc::clone(keys))
    }

    /// Whether the most recent fetch failed.
    #[must_use]
    pub fn has_last_fetch_failed(&self) -> bool {
        self.last.is_some_and(|last| last.has_failed)
    }

    /// Returns when to fetch the keys again. Call this when a login's token cannot be verified with `fresh_keys`.
    /// `arrived` is when that login request arrived.
    ///
    /// Returns `None` if a new fetch would be pointless, or if the backoff would delay the login for too long. The
    /// caller must then make do with `usable_keys`.
    #[must_use]
    pub fn next_fetch_time(&self, arrived: Instant, now: Instant) -> Option<Instant> {
        let Some(last) = self.last else { return Some(now) };
        // Logins take turns, so another login may have fetched the keys while this one was waiting. Do not fetch again
        // if that fetch:
        //
        // - failed after this login arrived, or
        // - started after this login arrived, and succeeded. A fetch that started earlier is not enough, because the
        //   issuer may have added the token's key since.
        let is_answered = arrived < if last.has_failed { last.ended } else { last.started };
        let allowed = now.max(last.ended + last.backoff.delay());
        (!is_answered && allowed <= now + LOGIN_WAIT_MAX).then_some(allowed)
    }

    /// Records the result of a fetch: the new keys, which replace all cached keys, or `None` for a failure.
    pub fn record_fetch(&mut self, started: Instant, ended: Instant, fetched: Option<KeySet>) {
        let is_new = fetched.as_ref().is_some_and(|new| self.keys.as_ref().is_none_or(|(old, _)| **old != *new));
        let backoff = match self.last {
            Some(FetchAttempt { ended, mut backoff, .. })
                if !is_new && started < ended + FETCH_BACKOFF.maximum() * 2 =>
            {
                backoff.next_delay();
                backoff
            }
            _ => FETCH_BACKOFF,
        };
        self.last = Some(FetchAttempt { started, ended, has_failed: fetched.is_none(), backoff });
        if let Some(keys) = fetched {
            self.keys = Some((Arc::new(keys), started));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant_at_seconds(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn key_set_of_issuer(issuer: &str) -> Option<KeySet> {
        Some(KeySet::default().with_required_issuer(issuer.to_owned()))
    }

    #[test]
    fn cached_keys_stay_usable_for_a_day_during_an_issuer_outage() {
        let mut cache = KeyCache::new(KEY_CACHE_TTL_DEFAULT);
        assert_eq!(
            (
                cache.usable_keys(instant_at_seconds(0)),
                cache.next_fetch_time(instant_at_seconds(0), instant_at_seconds(0))
            ),
            (None, Some(instant_at_seconds(0)))
        );
        cache.record_fetch(instant_at_seconds(0), instant_at_seconds(1), key_set_of_issuer("a"));
        assert!(
            cache.fresh_keys(instant_at_seconds(299)).is_some() && cache.fresh_keys(instant_at_seconds(300)).is_none()
        );
        cache.record_fetch(instant_at_seconds(300), instant_at_seconds(305), None);
        assert!(
            cache.has_last_fetch_failed()
                && cache.usable_keys(instant_at_seconds(86_399)).is_some()
                && cache.usable_keys(instant_at_seconds(86_400)).is_none()
        );
        cache.record_fetch(instant_at_seconds(90_000), instant_at_seconds(90_000), key_set_of_issuer("b"));
        assert_eq!(cache.fresh_keys(instant_at_seconds(90_001)).unwrap().issuer(), Some("b"));
    }

    #[test]
    fn logins_with_unknown_signing_keys_cause_about_two_fetches_per_minute() {
        for result in [key_set_of_issuer("a"), None] {
            let mut cache = KeyCache::new(KEY_CACHE_TTL_DEFAULT);
            let mut fetches = 0;
            for second in 0..3600 {
                if cache.next_fetch_time(instant_at_seconds(second), instant_at_seconds(second))
                    == Some(instant_at_seconds(second))
                {
                    cache.record_fetch(instant_at_seconds(second), instant_at_seconds(second), result.clone());
                    fetches += 1;
                }
            }
            assert_eq!(fetches, 124);
            cache.record_fetch(instant_at_seconds(4000), instant_at_seconds(4000), result);
            assert_eq!(
                cache.next_fetch_time(instant_at_seconds(4000), instant_at_seconds(4000)),
                Some(instant_at_seconds(4001)),
                "a quiet minute resets the backoff"
            );
        }
    }

    #[test]
    fn concurrent_logins_share_one_key_fetch() {
        let mut cache = KeyCache::new(KEY_CACHE_TTL_DEFAULT);
        cache.record_fetch(instant_at_seconds(10), instant_at_seconds(12), key_set_of_issuer("a"));
        assert_eq!(cache.next_fetch_time(instant_at_seconds(9), instant_at_seconds(12)), None);
        assert_eq!(cache.next_fetch_time(instant_at_seconds(11), instant_at_seconds(12)), Some(instant_at_seconds(13)));
        cache.record_fetch(instant_at_seconds(13), instant_at_seconds(18), None);
        assert_eq!(cache.next_fetch_time(instant_at_seconds(17), instant_at_seconds(18)), None);
    }
}
