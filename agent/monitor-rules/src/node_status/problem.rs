//! What is failing at a node, as its status and a site's report list it.
//!
//! A notice is an informational entry. It tells about a past event, and a rollout never counts it as a failure. It is
//! recognized by the fixed text of its `detail`, because a new field would change the postcard encoding.

use agent_core::state::bundle::RevisionId;
use serde::{Deserialize, Serialize};

/// The maximum number of problems that a status or a report lists.
pub const PROBLEMS_MAX: usize = 32;

/// The size limit of each name in a problem.
pub const NAME_BYTES_MAX: usize = 128;

/// The size limit of a problem's detail.
pub const PROBLEM_DETAIL_BYTES_MAX: usize = 160;

/// The notice that a node has restored a rendered file.
pub const FILE_RESTORED_NOTICE: &str = "the file was changed or deleted on this node, and has been restored";

/// The notice that a node has left a rendered file in place, although the hub no longer assigns the file.
pub const FILE_LEFT_IN_PLACE_NOTICE: &str = "the hub no longer assigns the file, but it stays, because it was changed on this node or its \
    original is unknown";

/// The type of component that a `Problem` is about. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemKind {
    /// A node has failed.
    Node,
    /// A health check is critical.
    Check,
    /// A template cannot be rendered, or its command fails.
    Template,
    /// A plugin cannot be loaded, or a node rejected the plugin's selected version.
    Plugin,
    /// A node cannot use a definition from the hub.
    Definition,
}

impl ProblemKind {
    /// The name in JSON and in filters.
    pub fn name(self) -> &'static str {
        match self {
            ProblemKind::Node => "node",
            ProblemKind::Check => "check",
            ProblemKind::Template => "template",
            ProblemKind::Plugin => "plugin",
            ProblemKind::Definition => "definition",
        }
    }
}

/// Something that is failing at a site.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// The type of the failing component.
    pub kind: ProblemKind,
    /// The node.
    pub node: String,
    /// The name of the service, for a service check.
    pub service: String,
    /// The check ID, template destination, plugin name or definition name.
    pub name: String,
    /// The check output or error message, truncated.
    pub detail: String,
}

impl Problem {
    /// The fields that identify the problem. `detail` is excluded, because it may change while the problem stays the
    /// same.
    pub fn identity(&self) -> (ProblemKind, &str, &str, &str) {
        (self.kind, &self.node, &self.service, &self.name)
    }

    /// Whether this entry is only informational, and not a failure. There are two such notices: a node has restored a
    /// rendered file that was changed or deleted locally, or a node has not removed a file that the hub no longer
    /// assigns.
    pub fn is_notice(&self) -> bool {
        self.kind == ProblemKind::Template
            && [FILE_RESTORED_NOTICE, FILE_LEFT_IN_PLACE_NOTICE].contains(&self.detail.as_str())
    }

    /// Whether two entries describe the same problem. The `detail` text is normally ignored, because an error message
    /// can change while the problem stays the same.
    ///
    /// If either entry is only informational (`Problem::is_notice`), `detail` must match too. For example, "the file
    /// was restored" and a rendering error for the same file differ in nothing but `detail`.
    pub fn is_same_as(&self, other: &Problem) -> bool {
        let has_notice = self.is_notice() || other.is_notice();
        self.identity() == other.identity() && (!has_notice || self.detail == other.detail)
    }

    /// Shortens the texts, and makes them safe to print.
    pub fn sanitize_text(&mut self) {
        [&mut self.node, &mut self.service, &mut self.name]
            .into_iter()
            .for_each(|name| truncate_and_sanitize(name, NAME_BYTES_MAX));
        truncate_and_sanitize(&mut self.detail, PROBLEM_DETAIL_BYTES_MAX);
    }
}

/// A revision that a site did not apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RejectedRevision {
    /// The revision.
    pub revision: RevisionId,
    /// Why the site rejected the revision.
    pub error: String,
}

/// Whether a character can move the cursor, or reorder the text around it.
pub fn is_unsafe_to_print(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Shortens text, and makes it safe to print on one line. The result is never longer than the input.
pub fn truncate_and_sanitize(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        *text = format!("{}...", &text[..text.floor_char_boundary(bytes_max - 3)]);
    }
    if text.contains(is_unsafe_to_print) {
        *text = text.replace(is_unsafe_to_print, " ").trim_end().to_owned();
    }
}
