//! The ledger's record of one template, and the rules that operate on that record. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::fleet::blob::BlobRef;
use serde::{Deserialize, Serialize};

/// The maximum number of times that a command is started for the same content if the agent never sees the command
/// finish.
pub(super) const UNFINISHED_STARTS_MAX: u32 = 3;

/// The maximum number of times that a command is started for the same content if the agent is asked to stop during each
/// run.
const INTERRUPTED_STARTS_MAX: u32 = 2;

/// The maximum number of times that the command of a removed template may fail. These attempts take about 4 minutes in
/// total. The limit exists because a command that needs the removed file can never succeed.
pub(super) const REMOVAL_FAILURES_MAX: u32 = 8;

/// The permissions and the owner of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Attributes {
    pub mode: u32,
    pub user: u32,
    pub group: u32,
}

/// The state of a path on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Found {
    Nothing,
    File(BlobRef, Attributes),
    /// A symbolic link with this target.
    Link(PathBuf),
    /// A directory, a special file, or a file that is too large to read.
    Other,
}

impl Found {
    /// Whether this is a file with this content, and with this mode if one is required.
    pub fn matches(&self, content: BlobRef, mode: Option<u32>) -> bool {
        matches!(self, Found::File(has, attributes) if *has == content && mode.is_none_or(|mode| mode == attributes.mode))
    }
}

/// A file that a template writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ManagedFile {
    /// What was at the path before the template's first write.
    pub original: Found,
    /// Whether `original` may have been written by an agent that kept no ledger.
    pub is_origin_unknown: bool,
    /// The rendered contents that the file may currently have. There can be more than one, because a power cut during a
    /// write can leave either the old or the new content.
    pub contents: Vec<BlobRef>,
    /// Whether a write is known to have succeeded.
    pub is_written: bool,
}

/// What happens to a file that its template no longer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Undo {
    /// The template has left nothing at the path.
    Nothing,
    /// The state from before the template's first write is restored. If the path did not exist then, the file is
    /// deleted.
    PutBack,
    /// The file stays, for this reason.
    Keep(&'static str),
}

impl ManagedFile {
    pub fn new(original: Found, is_origin_unknown: bool) -> ManagedFile {
        ManagedFile { original, is_origin_unknown, contents: Vec::new(), is_written: false }
    }

    /// Whether `found` has content from the template.
    pub fn matches_rendered_content(&self, found: &Found) -> bool {
        self.contents.iter().any(|content| found.matches(*content, None))
    }

    /// Whether the template has written to the path. Until that first write, anything found at the path counts as the
    /// original.
    pub fn has_template_written(&self, found: &Found) -> bool {
        self.is_written || self.matches_rendered_content(found)
    }

    /// Records that `content` is about to replace `found`.
    pub fn record_planned_write(&mut self, found: &Found, content: BlobRef) {
        if !(found.matches(content, None) && self.contents.contains(&content)) {
            self.contents.retain(|known| *known != content && found.matches(*known, None));
            self.contents.push(content);
        }
    }

    pub fn undo(&self, found: &Found) -> Undo {
        if self.is_origin_unknown {
            Undo::Keep("an older agent rendered it, and did not record what was there before")
        } else if *found == self.original || !self.has_template_written(found) {
            Undo::Nothing
        } else if *found == Found::Nothing || self.matches_rendered_content(found) {
            Undo::PutBack
        } else {
            Undo::Keep("it was changed on this node")
        }
    }

    /// The content of the original file, if the ledger has a copy of it.
    pub fn saved_copy(&self) -> Option<BlobRef> {
        match self.original {
            Found::File(content, _) if !self.is_origin_unknown => Some(content),
            _ => None,
        }
    }
}

/// Whether a template's command has run for the template's current definition and output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct CommandRun {
    /// The digest of the definition and the output.
    pub receipt: Option<Digest>,
    pub is_done: bool,
    /// The number of consecutive times that the command was started and the agent did not see it finish.
    pub unfinished_starts: u32,
}

impl CommandRun {
    /// Records that the template's files are about to be written. `receipt` identifies the template's definition and
    /// output.
    pub fn expect(&mut self, receipt: Digest, files_change: bool) {
        if self.receipt != Some(receipt) {
            *self = CommandRun { receipt: Some(receipt), ..CommandRun::default() };
        }
        self.is_done &= !files_change;
    }

    pub fn is_owed(&self) -> bool {
        !self.is_done && !self.is_abandoned()
    }

    /// Whether the agent has exited during the command so many times that the command presumably causes the exits.
    pub fn is_abandoned(&self) -> bool {
        !self.is_done && self.unfinished_starts >= UNFINISHED_STARTS_MAX
    }

    pub fn start(&mut self) {
        self.unfinished_starts = self.unfinished_starts.saturating_add(1);
    }

    pub fn finish(&mut self, succeeded: bool) {
        (self.is_done, self.unfinished_starts) = (succeeded, 0);
    }

    /// Records that the agent was asked to stop while the command was running. Unless the command succeeded, it runs
    /// once more. After a second interruption the command counts as done, because the command itself presumably
    /// restarts the agent. `unfinished_starts` is not reset, even on success, because a reset could cause endless
    /// restarts if a file changes at each restart.
    pub fn finish_during_stop(&mut self, succeeded: bool) {
        self.is_done = succeeded || self.unfinished_starts >= INTERRUPTED_STARTS_MAX;
    }
}

/// A command of the site's `fleet` block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NamedCommand {
    pub name: String,
    pub timeout: Duration,
}

/// The progress of a template's removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Removal {
    /// Whether the command had succeeded before the removal. If it had not, a failure during the removal is not
    /// reported as a problem.
    pub command_worked: bool,
    pub failures: u32,
}

/// The ledger's record of one template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Record {
    pub destination: String,
    /// The files, by their paths with symbolic links resolved.
    pub files: BTreeMap<PathBuf, ManagedFile>,
    /// The directories that were created for the files.
    pub directories: BTreeSet<PathBuf>,
    pub command: Option<NamedCommand>,
    pub run: CommandRun,
    /// Whether the template was last rendered by an agent version that kept no ledger.
    pub predates_ledger: bool,
    pub removal: Option<Removal>,
}

impl Record {
    /// Records that the files are about to be reverted, and that the command must run afterward.
    pub fn begin_removal(&mut self) {
        if self.removal.is_none() {
            self.removal = Some(Removal { command_worked: self.run.is_done, failures: 0 });
            self.run = CommandRun::default();
        }
    }

    /// The command that must still run for a removed template. Returns `None` until all files have been reverted.
    pub fn pending_removal_command(&self) -> Option<&NamedCommand> {
        let may_retry = self.removal.is_some_and(|removal| removal.failures < REMOVAL_FAILURES_MAX);
        self.command.as_ref().filter(|_| may_retry && self.files.is_empty() && self.run.is_owed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> Found {
        Found::File(BlobRef::of(text.as_bytes()), Attributes { mode: 0o644, user: 0, group: 0 })
    }

    fn managed_file_replacing(original: Found, text: &str) -> ManagedFile {
        let mut managed = ManagedFile::new(original.clone(), false);
        managed.record_planned_write(&original, BlobRef::of(text.as_bytes()));
        ManagedFile { is_written: true, ..managed }
    }

    #[test]
    fn undo_restores_the_original_unless_someone_else_changed_the_rendered_file() {
        for original in [Found::Nothing, file("local"), Found::Link("missing".into())] {
            let managed = managed_file_replacing(original.clone(), "hub");
            assert_eq!((managed.undo(&file("hub")), managed.undo(&original)), (Undo::PutBack, Undo::Nothing));
            for replacement in [file("edited"), Found::Link("elsewhere".into()), Found::Other] {
                assert!(matches!(managed.undo(&replacement), Undo::Keep(_)), "{replacement:?}");
            }
        }
    }

    #[test]
    fn undo_recreates_a_deleted_file_only_if_the_template_had_overwritten_it() {
        assert_eq!(managed_file_replacing(file("local"), "hub").undo(&Found::Nothing), Undo::PutBack);
        assert_eq!(ManagedFile::new(file("local"), false).undo(&Found::Nothing), Undo::Nothing);
    }

    #[test]
    fn undo_keeps_a_file_whose_origin_is_unknown() {
        let managed = ManagedFile { is_origin_unknown: true, ..managed_file_replacing(file("old"), "hub") };
        assert!(matches!(managed.undo(&file("hub")), Undo::Keep(_)));
        assert_eq!(managed.saved_copy(), None);
    }

    #[test]
    fn both_the_old_and_new_contents_are_recognized_as_rendered_after_an_interrupted_write() {
        let mut managed = managed_file_replacing(Found::Nothing, "1");
        managed.record_planned_write(&file("1"), BlobRef::of(b"2"));
        managed.record_planned_write(&file("2"), BlobRef::of(b"3"));
        assert_eq!(["1", "2", "3"].map(|text| managed.matches_rendered_content(&file(text))), [false, true, true]);
    }

    #[test]
    fn a_successful_command_runs_again_only_after_its_inputs_change() {
        let (mut run, first) = (CommandRun::default(), Digest::of(b"1"));
        for (receipt, files_change, is_owed) in
            [(first, false, true), (first, false, false), (first, true, true), (Digest::of(b"2"), false, true)]
        {
            run.expect(receipt, files_change);
            assert_eq!(run.is_owed(), is_owed);
            run.finish(true);
        }
    }

    #[test]
    fn a_command_remains_pending_after_repeated_failures() {
        let mut run = CommandRun::default();
        for _ in 0..10 {
            run.start();
            run.finish(false);
        }
        assert!(run.is_owed());
    }

    /// Simulates 10 runs of the agent and returns how many times the command is started. Whenever the command starts,
    /// the agent exits while the command is still running.
    fn count_starts_in_ten_runs(files_change: bool, end: fn(&mut CommandRun)) -> u32 {
        let (mut run, mut starts) = (CommandRun::default(), 0);
        for _ in 0..10 {
            run.expect(Digest::of(b"1"), files_change);
            if run.is_owed() {
                starts += 1;
                run.start();
                end(&mut run);
            }
        }
        starts
    }

    #[test]
    fn a_command_is_not_repeated_if_it_succeeds_during_agent_shutdown() {
        assert_eq!(count_starts_in_ten_runs(false, |run| run.finish_during_stop(true)), 1);
    }

    #[test]
    fn a_command_is_retried_once_if_agent_shutdown_interrupts_it() {
        assert_eq!(count_starts_in_ten_runs(false, |run| run.finish_during_stop(false)), 2);
    }

    #[test]
    fn retries_are_limited_if_the_outcome_of_a_command_is_never_recorded() {
        assert_eq!(count_starts_in_ten_runs(false, |_| {}), UNFINISHED_STARTS_MAX);
    }

    #[test]
    fn a_command_cannot_restart_the_agent_forever_even_if_the_rendered_file_keeps_changing() {
        assert_eq!(count_starts_in_ten_runs(true, |run| run.finish_during_stop(true)), UNFINISHED_STARTS_MAX);
    }
}
