//! Enforces `CSRMaxPerSecond` and `CSRMaxConcurrent` of the mesh CA on one server.

use std::sync::Arc;

use agent_core::Instant;
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_mesh_rules::ca_config::numeric_setting;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::CaError;

/// Limits the rate and concurrency of leaf certificate signing, by tracking the recent and running operations.
#[derive(Default)]
pub struct SigningLimits {
    bucket: Mutex<TokenBucket>,
    /// Counts the signing operations in flight. Each operation holds a clone of this `Arc`, so the reference count
    /// tracks their number.
    in_flight: Arc<()>,
}

impl SigningLimits {
    /// Checks the limits for one signing operation. The operation counts as in flight until the returned permit is
    /// dropped.
    ///
    /// # Errors
    /// A limit is reached.
    pub(super) fn try_acquire_permit(&self, config: &Map<String, Value>, now: Instant) -> Result<Arc<()>, CaError> {
        let limit = |name| numeric_setting(config, name).ok().flatten();
        let mut bucket = self.bucket.lock();
        if limit("CSRMaxConcurrent").is_some_and(|max| Arc::strong_count(&self.in_flight) as f64 > max) {
            return Err(CaError::RateLimited("CSRMaxConcurrent"));
        }
        let rate = limit("CSRMaxPerSecond").map(|per_second| Rate { per_second, burst: per_second.max(1.0) });
        if rate.is_some_and(|rate| !bucket.try_take(rate, now)) {
            return Err(CaError::RateLimited("CSRMaxPerSecond"));
        }
        Ok(Arc::clone(&self.in_flight))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn signing_is_limited_by_both_concurrency_and_rate() {
        let limits = SigningLimits::default();
        let config = json!({"CSRMaxConcurrent": 1, "CSRMaxPerSecond": 2});
        let admit = || {
            limits.try_acquire_permit(config.as_object().unwrap(), Instant::START).map_err(|error| error.to_string())
        };
        let permit = admit().unwrap();
        assert!(admit().unwrap_err().contains("CSRMaxConcurrent"));
        drop(permit);
        assert!(admit().is_ok());
        assert!(admit().unwrap_err().contains("CSRMaxPerSecond"));
    }
}
