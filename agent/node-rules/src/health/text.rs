//! Formats and truncates check output like Consul.

use std::time::Duration;

use agent_compat::duration;

/// The default limit on stored output, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 4096;

/// The limit on the cause of a failure in a log line, in bytes.
pub(crate) const LOGGED_CAUSE_BYTES_MAX: usize = 256;

/// The output of a critical check that has no result yet, because its plugin is being fetched or compiled. Servers
/// recognize such a check by this text, and raise no alert for it, so the text must not change.
pub const PLUGIN_LOADING_OUTPUT: &str = "the check has not run yet, because its plugin is still loading";

/// Returns the output of an expired TTL check. `last_output` is the text that was sent with the check's latest update.
pub(crate) fn ttl_expired_output(last_output: &str) -> String {
    if last_output.is_empty() {
        "TTL expired".to_owned()
    } else {
        format!("TTL expired (last output before timeout follows): {last_output}")
    }
}

/// Truncates check output that exceeds `bytes_max` at a character boundary, and appends a truncation notice.
pub(crate) fn truncate_output(mut note: String, bytes_max: usize) -> String {
    let total = note.len();
    if total > bytes_max {
        note.truncate(note.floor_char_boundary(bytes_max));
        note.push_str(&format!(" ... (captured {bytes_max} of {total} bytes)"));
    }
    note
}

/// Formats a script's output, with a notice if the output was truncated. The script printed `total` bytes, and `tail`
/// holds the last `kept` bytes.
pub fn format_captured_output(tail: &str, kept: usize, total: u64) -> String {
    if total > kept as u64 { format!("Captured {kept} of {total} bytes\n...\n{tail}") } else { tail.to_owned() }
}

/// Returns the output of a script check that timed out. `limit` is formatted as in Go.
pub fn script_timeout_output(limit: Duration, printed: &str) -> String {
    let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    format!("Timed out ({}) running check\n\n{printed}", duration::format_ms(limit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_note_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate_output("ab".into(), 2), "ab");
        assert_eq!(truncate_output("abé".into(), 3), "ab ... (captured 3 of 4 bytes)");
    }
}
