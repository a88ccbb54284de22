//! Reads `limits.request_limits`, `limits.rpc_rate` and `limits.rpc_max_burst`.

use agent_cluster::load_shedding::rate::{RateLimitMode, RateLimits};

use super::build::SettingsReader;

/// Reads the rate limits. A negative rate means no limit. Errors are collected in `reader`.
pub(super) fn read_rate_limits(reader: &mut SettingsReader<'_>) -> RateLimits {
    let document = reader.document;
    let rate = |key: &str| document.float(key).filter(|rate| *rate >= 0.0);
    let mode = match document.text("limits.request_limits.mode").unwrap_or_default() {
        "" | "disabled" => RateLimitMode::Disabled,
        "permissive" => RateLimitMode::Permissive,
        "enforcing" => RateLimitMode::Enforcing,
        other => {
            reader.mistakes.push(format!(
                "limits.request_limits.mode: {other:?} should be one of: disabled, permissive, enforcing"
            ));
            RateLimitMode::Enforcing
        }
    };
    RateLimits {
        mode,
        read_rate: rate("limits.request_limits.read_rate"),
        write_rate: rate("limits.request_limits.write_rate"),
        // Consul treats zero as unset for `rpc_rate` and `rpc_max_burst`.
        rpc_rate: rate("limits.rpc_rate").filter(|rate| *rate > 0.0),
        rpc_burst: document.int("limits.rpc_max_burst").filter(|burst| *burst > 0).unwrap_or(1000) as f64,
    }
}
