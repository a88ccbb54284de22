//! The data that the ledger stores for one template, and the rules for reverting its files and rerunning its command.
//! No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use serde::{Deserialize, Serialize};

/// The agent stops retrying a template's command after this many unfinished runs in a row. A run is unfinished if the
/// agent stops or crashes during it.
///
/// The count is reset when the template's definition or output changes.
pub(super) const UNFINISHED_COMMAND_RUNS_MAX: u32 = 3;

/// A template's command may itself restart the agent, and so be interrupted by the shutdown every time. After this many
/// interrupted runs in a row, the command is marked as done, so that it is not retried after each restart.
///
/// The count is reset when the template's definition or output changes.
const INTERRUPTED_COMMAND_RUNS_MAX: u32 = 2;

/// The maximum number of times that a template's command may fail after the template was removed. All attempts together
/// take about 4 minutes. The limit exists because a command that needs the removed file can never succeed.
pub(super) const CLEANUP_COMMAND_FAILURES_MAX: u32 = 8;

/// The permissions and the owner of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FileAttributes {
    pub mode: u32,
    pub user: u32,
    pub group: u32,
}

/// The state of a path on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PathState {
    Nothing,
    File(BlobRef, FileAttributes),
    /// A symbolic link with this target.
    Link(PathBuf),
    /// A directory, a special file, or a file that is too large to read.
    Other,
}

impl PathState {
    /// Whether the path holds a file with `content`. If `mode` is set, the file must also have that mode.
    pub fn is_file_with(&self, content: BlobRef, mode: Option<u32>) -> bool {
        matches!(self, PathState::File(has, attributes) if *has == content && mode.is_none_or(|mode| mode == attributes.mode))
    }
}

/// A file that a template writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ManagedFile {
    /// What was at the path before the template's first write.
    pub original: PathState,
    /// Whether `original` may be the template's own output instead of a local file. An older agent version, which kept
    /// no ledger, may have rendered it.
    pub is_origin_unknown: bool,
    /// The rendered contents that the file may currently have. There can be more than one, because a power cut during a
    /// write can leave either the old or the new content.
    pub contents: Vec<BlobRef>,
    /// Whether a write is known to have succeeded.
    pub is_written: bool,
}

/// What happens to a file that its template no longer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevertAction {
    /// No action is needed, because none of the template's output is at the path.
    Nothing,
    /// Restore the state that the path had before the template first wrote to it. If the path did not exist then,
    /// delete the file.
    PutBack,
    /// The file stays, for this reason.
    Keep(&'static str),
}

impl ManagedFile {
    pub fn new(original: PathState, is_origin_unknown: bool) -> ManagedFile {
        ManagedFile { original, is_origin_unknown, contents: Vec::new(), is_written: false }
    }

    /// Whether `found` has content from the template.
    pub fn matches_rendered_content(&self, found: &PathState) -> bool {
        self.contents.iter().any(|content| found.is_file_with(*content, None))
    }

    /// Whether the template has ever written this file. Until it has, whatever is at the path counts as the original
    /// file.
    ///
    /// The agent may have stopped after a write but before recording its success. The write is then recognized by the
    /// content in `found`, the path's current state.
    pub fn was_written_by_template(&self, found: &PathState) -> bool {
        self.is_written || self.matches_rendered_content(found)
    }

    /// Records that `content` is about to be written to the path. `found` is the path's current state.
    pub fn record_planned_write(&mut self, found: &PathState, content: BlobRef) {
        if !(found.is_file_with(content, None) && self.contents.contains(&content)) {
            self.contents.retain(|known| *known != content && found.is_file_with(*known, None));
            self.contents.push(content);
        }
    }

    pub fn revert_action(&self, found: &PathState) -> RevertAction {
        if self.is_origin_unknown {
            RevertAction::Keep("an older agent rendered it, and did not record what was there before")
        } else if *found == self.original || !self.was_written_by_template(found) {
            RevertAction::Nothing
        } else if *found == PathState::Nothing || self.matches_rendered_content(found) {
            RevertAction::PutBack
        } else {
            RevertAction::Keep("it was changed on this node")
        }
    }

    /// The content of the original file, if the ledger has a copy of it.
    pub fn saved_copy(&self) -> Option<BlobRef> {
        match self.original {
            PathState::File(content, _) if !self.is_origin_unknown => Some(content),
            _ => None,
        }
    }
}

/// Tracks whether a template's command still has to run. The command must run again whenever the template's definition
/// or rendered output changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct CommandRun {
    /// A digest that identifies the template's definition and rendered output. When the digest changes, the other
    /// fields are reset.
    pub receipt: Option<Digest>,
    pub is_done: bool,
    /// The number of consecutive times that the command was started and the agent did not see it finish.
    pub unfinished_starts: u32,
}

impl CommandRun {
    /// Records that the template's files are about to be written, and decides whether the command must run again.
    ///
    /// The command must run again if the write changes a file (`files_change`), or if the template's definition or
    /// output has changed. `receipt` is the digest of the current definition and output.
    pub fn prepare_for_write(&mut self, receipt: Digest, files_change: bool) {
        if self.receipt != Some(receipt) {
            *self = CommandRun { receipt: Some(receipt), ..CommandRun::default() };
        }
        self.is_done &= !files_change;
    }

    pub fn is_pending(&self) -> bool {
        !self.is_done && !self.is_abandoned()
    }

    /// Whether the command is no longer retried, because the agent has exited too often while it ran. The command
    /// presumably causes those exits.
    pub fn is_abandoned(&self) -> bool {
        !self.is_done && self.unfinished_starts >= UNFINISHED_COMMAND_RUNS_MAX
    }

    pub fn start(&mut self) {
        self.unfinished_starts = self.unfinished_starts.saturating_add(1);
    }

    pub fn finish(&mut self, succeeded: bool) {
        (self.is_done, self.unfinished_starts) = (succeeded, 0);
    }

    /// Records that the agent was asked to stop while the command was running.
    ///
    /// A command that did not succeed runs once more after the restart. If that run is interrupted too, the command
    /// itself is presumably restarting the agent, so it is marked as done.
    ///
    /// Unlike `finish`, this method does not reset `unfinished_starts`. If a template's file changes at every startup,
    /// even a command that is marked as done runs again, and restarts the agent again. This loop ends when
    /// `unfinished_starts` reaches `UNFINISHED_COMMAND_RUNS_MAX`.
    pub fn finish_during_shutdown(&mut self, succeeded: bool) {
        self.is_done = succeeded || self.unfinished_starts >= INTERRUPTED_COMMAND_RUNS_MAX;
    }
}

/// A reference, by name, to a command in the site's `fleet.commands` setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CommandRef {
    pub name: String,
    pub timeout: Duration,
}

/// The progress of a template's removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TemplateRemoval {
    /// Whether the template's command had succeeded before the template was removed.
    ///
    /// The command runs one last time after the removal. If that run fails, a problem is reported only if this flag is
    /// set.
    pub command_worked: bool,
    pub failures: u32,
}

/// The ledger's record of one template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TemplateRecord {
    pub destination: String,
    /// The files, by their paths with symbolic links resolved.
    pub files: BTreeMap<PathBuf, ManagedFile>,
    /// The directories that were created for the files.
    pub directories: BTreeSet<PathBuf>,
    pub command: Option<CommandRef>,
    pub run: CommandRun,
    /// Whether the template was last rendered by an agent version that kept no ledger.
    pub predates_ledger: bool,
    pub removal: Option<TemplateRemoval>,
}

impl TemplateRecord {
    /// Records that the template's removal has begun. Next, its files are returned to their original state. After that,
    /// its command must run one last time.
    pub fn begin_removal(&mut self) {
        if self.removal.is_none() {
            self.removal = Some(TemplateRemoval { command_worked: self.run.is_done, failures: 0 });
            self.run = CommandRun::default();
        }
    }

    /// Returns the template's command if it is due to run as cleanup.
    ///
    /// When a template is removed, its files are reverted first. Its usual command then runs one last time, so that
    /// programs notice the reverted files. This method returns `None` until all files have been reverted.
    pub fn pending_cleanup_command(&self) -> Option<&CommandRef> {
        let may_retry = self.removal.is_some_and(|removal| removal.failures < CLEANUP_COMMAND_FAILURES_MAX);
        self.command.as_ref().filter(|_| may_retry && self.files.is_empty() && self.run.is_pending())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_state(text: &str) -> PathState {
        PathState::File(BlobRef::of(text.as_bytes()), FileAttributes { mode: 0o644, user: 0, group: 0 })
    }

    fn overwritten_file(original: PathState, text: &str) -> ManagedFile {
        let mut managed = ManagedFile::new(original.clone(), false);
        managed.record_planned_write(&original, BlobRef::of(text.as_bytes()));
        ManagedFile { is_written: true, ..managed }
    }

    #[test]
    fn reverting_restores_the_original_file_unless_the_rendered_file_was_changed() {
        for original in [PathState::Nothing, file_state("local"), PathState::Link("missing".into())] {
            let managed = overwritten_file(original.clone(), "hub");
            assert_eq!(
                (managed.revert_action(&file_state("hub")), managed.revert_action(&original)),
                (RevertAction::PutBack, RevertAction::Nothing)
            );
            for replacement in [file_state("edited"), PathState::Link("elsewhere".into()), PathState::Other] {
                assert!(matches!(managed.revert_action(&replacement), RevertAction::Keep(_)), "{replacement:?}");
            }
        }
    }

    #[test]
    fn reverting_a_locally_deleted_file_restores_the_overwritten_original() {
        assert_eq!(
            overwritten_file(file_state("local"), "hub").revert_action(&PathState::Nothing),
            RevertAction::PutBack
        );
        assert_eq!(
            ManagedFile::new(file_state("local"), false).revert_action(&PathState::Nothing),
            RevertAction::Nothing
        );
    }

    #[test]
    fn removing_a_template_keeps_a_file_rendered_by_an_older_agent() {
        let managed = ManagedFile { is_origin_unknown: true, ..overwritten_file(file_state("old"), "hub") };
        assert!(matches!(managed.revert_action(&file_state("hub")), RevertAction::Keep(_)));
        assert_eq!(managed.saved_copy(), None);
    }

    #[test]
    fn both_old_and_new_content_are_recognized_after_an_interrupted_write() {
        let mut managed = overwritten_file(PathState::Nothing, "1");
        managed.record_planned_write(&file_state("1"), BlobRef::of(b"2"));
        managed.record_planned_write(&file_state("2"), BlobRef::of(b"3"));
        assert_eq!(
            ["1", "2", "3"].map(|text| managed.matches_rendered_content(&file_state(text))),
            [false, true, true]
        );
    }

    #[test]
    fn a_successful_command_runs_again_only_if_the_template_or_its_files_change() {
        let mut run = CommandRun::default();
        let first = Digest::of(b"1");
        for (receipt, files_change, is_owed) in
            [(first, false, true), (first, false, false), (first, true, true), (Digest::of(b"2"), false, true)]
        {
            run.prepare_for_write(receipt, files_change);
            assert_eq!(run.is_pending(), is_owed);
            run.finish(true);
        }
    }

    #[test]
    fn a_template_command_is_still_retried_after_repeated_failures() {
        let mut run = CommandRun::default();
        for _ in 0..10 {
            run.start();
            run.finish(false);
        }
        assert!(run.is_pending());
    }

    /// Simulates a template command that always makes the agent exit. Starts the agent 10 times, and returns how many
    /// times the command was started.
    ///
    /// The callback `end` simulates what the agent records as it exits.
    fn count_command_starts(files_change: bool, end: fn(&mut CommandRun)) -> u32 {
        let mut run = CommandRun::default();
        let mut starts = 0;
        for _ in 0..10 {
            run.prepare_for_write(Digest::of(b"1"), files_change);
            if run.is_pending() {
                starts += 1;
                run.start();
                end(&mut run);
            }
        }
        starts
    }

    #[test]
    fn a_command_is_not_repeated_if_it_succeeds_during_agent_shutdown() {
        assert_eq!(count_command_starts(false, |run| run.finish_during_shutdown(true)), 1);
    }

    #[test]
    fn a_command_is_retried_once_if_agent_shutdown_interrupts_it() {
        assert_eq!(count_command_starts(false, |run| run.finish_during_shutdown(false)), 2);
    }

    #[test]
    fn retries_are_limited_if_the_agent_crashes_during_each_run_of_a_command() {
        assert_eq!(count_command_starts(false, |_| {}), UNFINISHED_COMMAND_RUNS_MAX);
    }

    #[test]
    fn a_command_that_restarts_the_agent_runs_a_limited_number_of_times() {
        assert_eq!(count_command_starts(true, |run| run.finish_during_shutdown(true)), UNFINISHED_COMMAND_RUNS_MAX);
    }
}
