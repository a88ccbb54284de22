//! The `Cache-Control` header of a `?cached` request, with the meaning that Consul documents.

use std::time::Duration;

/// How long a response is cached if the request sets no limit.
pub const CACHE_TTL: Duration = Duration::from_secs(3 * 24 * 60 * 60);

/// The directives of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheControl {
    /// The `max-age` directive. `must-revalidate` is treated as `max-age=0`.
    max_age: Option<Duration>,
    stale_if_error: Option<Duration>,
}

impl CacheControl {
    /// Parses directives that are separated by commas or spaces, and ignores unknown directives. Returns `None` if the
    /// value of `max-age` or `stale-if-error` is not a valid number of seconds.
    pub fn parse(header: &str) -> Option<CacheControl> {
        let mut control = CacheControl::default();
        for directive in header.to_ascii_lowercase().split([',', ' ', '\t']) {
            let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
            let seconds = || Duration::try_from_secs_f64(value.parse().ok()?).ok();
            match name {
                "max-age" => control.max_age = Some(seconds()?.min(control.max_age.unwrap_or(Duration::MAX))),
                "must-revalidate" => control.max_age = Some(Duration::ZERO),
                "stale-if-error" => control.stale_if_error = Some(seconds()?),
                _ => {}
            }
        }
        Some(control)
    }

    /// Whether a cached response of this age is returned without a request to the servers.
    pub fn is_fresh(&self, age: Duration) -> bool {
        age < self.max_age.unwrap_or(CACHE_TTL).min(CACHE_TTL)
    }

    /// Whether a cached response of this age may serve as a fallback when the request to the servers fails.
    pub fn allows_stale_on_error(&self, age: Duration) -> bool {
        self.stale_if_error.is_some_and(|limit| age <= limit.min(CACHE_TTL))
    }
}
