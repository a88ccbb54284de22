//! Reads `limits.request_limits`, `limits.rpc_rate` and `limits.rpc_max_burst`.

use agent_cluster::load_shedding::rate::{Mode, RateLimits};

use super::build::Reader;

/// Reads the rate limits. A negative rate means no limit. Errors are collected in `reader`.
pub(super) fn read_rate_limits(reader: &mut Reader<'_>) -> RateLimits {
    let document = reader.document;
    let rate = |key: &str| document.float(key).filter(|rate| *rate >= 0.0);
    let mode = match document.text("limits.request_limits.mode").unwrap_or_default() {
        "" | "disabled" => Mode::Disabled,
        "permissive" => Mode::Permissive,
        "enforcing" => Mode::Enforcing,
        other => {
            reader.mistakes.push(format!(
                "limits.request_limits.mode: {other:?} should be one of: disabled, permissive, enforcing"
            ));
            Mode::Enforcing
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
