//! Checks a server's notifiers for stuck queues, and for `notify` blocks that are configured on other servers but not
//! on this server.

use super::Severity::{Critical, Warning};
use super::kind::FindingKind;
use super::{Facts, Findings, format_rounded_duration, format_truncated_list};
use crate::alert::status::NotifierStatus;

/// A queue counts as stuck if its oldest message is older than this.
const STUCK_QUEUE_AGE_MS: u64 = 10 * 60_000;

pub(super) fn check_notifiers(facts: &Facts, findings: &mut Findings<'_>) {
    for status in &facts.notifiers {
        let NotifierStatus { name, queued, last_error, servers, .. } = status;
        // With several servers, `server-loss` reports this.
        if facts.server_names.len() < 2
            && (status.plugin.is_none() || !servers.contains(&facts.node))
            && !servers.is_empty()
        {
            findings.of(FindingKind::MissingNotifier).about(name).add(
                Warning,
                format!("Notifier {name} is configured on {}, but not on this server.", format_truncated_list(servers)),
                "Give all servers the same notify blocks, and run `lictor reload`. Only a server with the block can \
                 deliver its messages.",
            );
        }
        let age_ms = status.oldest_queued_at_ms.map_or(0, |at_ms| facts.now_ms.saturating_sub(at_ms));
        let (severity, problem) = if status.is_full {
            (Critical, format!("The queue of notifier {name} is full ({queued} messages)"))
        } else if age_ms > STUCK_QUEUE_AGE_MS {
            let age = format_rounded_duration(age_ms);
            (Critical, format!("The queue of notifier {name} is stuck: its oldest message has waited for {age}"))
        } else if !last_error.is_empty() {
            (Warning, format!("Notifier {name} cannot deliver messages ({queued} queued)"))
        } else {
            continue;
        };
        let cause = if last_error.is_empty() { String::new() } else { format!(" Last error: {last_error}") };
        findings.of(FindingKind::FailingNotifier).add(
            severity,
            format!("{problem}.{cause}"),
            format!(
                "Run `lictor notify status`. Check the leader's connection to the receiver, the plugin's allow block \
                 and its config. Then run `lictor notify test {name}`."
            ),
        );
    }
}
