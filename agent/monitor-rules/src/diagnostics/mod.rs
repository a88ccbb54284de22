//! The diagnostics that a hub requests from the nodes of a site: their recent log, their crashes and `doctor`'s report.
//!
//! A site's leader sends each node a [`DiagnosticsQuery`], and returns one [`NodeDiagnostics`] for each node. Both
//! types are encoded as JSON. The modules [`recent_log`] and [`crashes`] decide which data a node keeps for such a
//! query.

pub mod crashes;
pub mod recent_log;
#[cfg(test)]
mod tests;

use agent_core::sites::caller::AclRuleSet;
use agent_core::trailer::{encode, is_default};
use serde::{Deserialize, Serialize};

use crate::doctor::{Problem, SkippedCheck};

/// The maximum number of nodes that one request queries.
pub const QUERIED_NODES_MAX: usize = 64;

/// The size limit for the diagnostics of all nodes together, as JSON, in bytes. The size is limited because uplinks are
/// metered.
pub const RESPONSE_BYTES_MAX: usize = 512 << 10;

/// The size limit in bytes for each log line, crash reason and error message.
const LINE_BYTES_MAX: usize = 1024;

/// The diagnostics that a caller requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosticsKind {
    /// The log lines and crashes of the recent past.
    Logs {
        /// The maximum age of the log lines and crashes to return. This is an age instead of a point in time, because
        /// the node's clock may differ from the caller's.
        age_ms_max: u64,
    },
    /// The report of `doctor`.
    Doctor,
}

/// A leader's request to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DiagnosticsQuery {
    /// A random number that the node repeats in its reply.
    pub id: u64,
    /// The requested diagnostics.
    pub subject: DiagnosticsKind,
    /// The ACL rules that limit what the caller may see. An access is allowed only if every rule set allows it.
    pub limits: Vec<AclRuleSet>,
    /// The size limit for this node's reply. [`RESPONSE_BYTES_MAX`] is divided among the queried nodes.
    pub bytes_max: usize,
}

/// The diagnostics of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDiagnostics {
    /// The node name.
    pub node: String,
    /// The node's version of lictor; empty if it is unknown.
    pub version: String,
    /// The release that the node runs; empty if it runs the installed binary.
    pub release: String,
    /// Why the node's diagnostics are missing; empty if they are present.
    pub error: String,
    /// Whether a size limit has removed a part of the requested data.
    pub truncated: bool,
    /// The log lines, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub lines: Vec<String>,
    /// The crashes, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub crashes: Vec<Crash>,
    /// The problems that `doctor` has found. Critical problems come first.
    #[serde(skip_serializing_if = "is_default")]
    pub problems: Vec<Problem>,
    /// The checks of `doctor` that did not run.
    #[serde(skip_serializing_if = "is_default")]
    pub skipped: Vec<SkippedCheck>,
    /// Whether the hub may repair this server; `None` for a client agent.
    #[serde(skip_serializing_if = "is_default")]
    pub allows_repair: Option<bool>,
}

/// An agent process that did not stop in an orderly way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Crash {
    /// The time since the agent restarted after the crash. The age is measured from the restart because a killed
    /// process cannot record when it ended.
    pub age_ms: u64,
    /// The version of lictor that crashed; empty if it is unknown.
    pub version: String,
    /// How the process ended.
    pub reason: String,
    /// The number of unlisted crashes between the previous listed crash and this one.
    pub omitted: u32,
    /// The last log lines of the process, oldest first.
    pub lines: Vec<String>,
}

impl NodeDiagnostics {
    /// The entry of a node whose diagnostics are missing.
    pub fn from_error(error: impl ToString) -> NodeDiagnostics {
        NodeDiagnostics { error: error.to_string(), ..NodeDiagnostics::default() }
    }

    /// Removes data until the JSON has at most `bytes_max` bytes: first the oldest log lines, then crashes, and then
    /// the least urgent findings of `doctor`.
    pub fn shrink_to(&mut self, bytes_max: usize) {
        self.error = printable_line(&self.error);
        let mut excess = encode(&*self).len().saturating_sub(bytes_max);
        self.truncated |= excess > 0;
        remove_excess_from_front(&mut self.lines, &mut excess);
        for crash in &mut self.crashes {
            remove_excess_from_front(&mut crash.lines, &mut excess);
        }
        remove_excess_from_front(&mut self.crashes, &mut excess);
        remove_excess_from_front(&mut self.skipped, &mut excess);
        self.problems.reverse();
        remove_excess_from_front(&mut self.problems, &mut excess);
        self.problems.reverse();
    }
}

/// Removes items from the front until the removed items total at least `excess_bytes` of JSON. Subtracts their size
/// from `excess_bytes`.
fn remove_excess_from_front<T: Serialize>(items: &mut Vec<T>, excess_bytes: &mut usize) {
    items.retain(|item| {
        if *excess_bytes == 0 {
            return true;
        }
        *excess_bytes = excess_bytes.saturating_sub(encode(item).len());
        false
    });
}

/// Turns any text into one bounded line without control characters.
fn printable_line(text: &str) -> String {
    text[..text.floor_char_boundary(LINE_BYTES_MAX)].trim_end().replace(char::is_control, " ")
}
