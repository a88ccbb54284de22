//! Replaces several files as one transaction, even if the process is killed midway.
//!
//! A journal next to the first file records the replacement in progress. If the next run finds a journal, it restores
//! the previous files.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;
use serde::{Deserialize, Serialize};

/// A file to replace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedFile {
    /// The destination path.
    pub path: PathBuf,
    /// The path of the staged file, or `None` if the file is to be removed.
    pub new: Option<PathBuf>,
    /// The path of the backup, or `None` if there was no previous file.
    pub old: Option<PathBuf>,
}

impl ReplacedFile {
    /// Describes a file to remove.
    pub fn for_removal(path: PathBuf) -> ReplacedFile {
        let mut old = path.file_name().unwrap_or_default().to_owned();
        old.push(".gone");
        let mut name = std::ffi::OsString::from(".");
        name.push(old);
        ReplacedFile { old: Some(path.with_file_name(name)), path, new: None }
    }
}

/// An idempotent step of a `FileTransaction`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum TransactionStep {
    /// Writes the journal, which lists the files that are being replaced.
    WriteJournal,
    /// Keeps a backup of the file that is about to be replaced or removed.
    BackUp(ReplacedFile),
    /// Moves the new file into place. If there is no new file, the change is a removal, and the previous file is
    /// deleted.
    Install(ReplacedFile),
    /// Restores the previous file.
    Restore(ReplacedFile),
    /// Removes the journal, so that the next run does not roll the transaction back.
    RemoveJournal,
    /// Removes this file's leftovers: the backup of its previous version, and the staged new version.
    Clean(ReplacedFile),
}

/// A transaction that replaces several files.
pub struct FileTransaction {
    journal: PathBuf,
    files: Vec<ReplacedFile>,
}

impl FileTransaction {
    /// Creates a transaction without touching the disk.
    pub fn new(journal: PathBuf, files: Vec<ReplacedFile>) -> FileTransaction {
        FileTransaction { journal, files }
    }

    /// Moves all new files into place.
    ///
    /// # Errors
    /// A file operation failed. The transaction is then rolled back.
    pub fn execute(&self) -> Result<(), String> {
        self.run(self.steps_for_install()).map_err(|reason| match self.roll_back() {
            Ok(()) => reason,
            Err(also) => format!("{reason}; the rollback also failed: {also}"),
        })
    }

    /// Restores all previous files.
    ///
    /// # Errors
    /// A file operation failed. The journal remains, so the rollback is retried at the next start.
    pub fn roll_back(&self) -> Result<(), String> {
        self.run(self.steps_for_rollback())
    }

    /// Commits the transaction by removing the journal and the backups.
    ///
    /// # Errors
    /// The journal can't be removed.
    pub fn finish(&self) -> Result<(), String> {
        self.run(self.steps_for_commit())
    }

    fn steps_for_install(&self) -> Vec<TransactionStep> {
        let keep = self.files.iter().cloned().map(TransactionStep::BackUp);
        let place = self.files.iter().cloned().map(TransactionStep::Install);
        [TransactionStep::WriteJournal].into_iter().chain(keep).chain(place).collect()
    }

    fn steps_for_rollback(&self) -> Vec<TransactionStep> {
        let restore = self.files.iter().cloned().map(TransactionStep::Restore);
        restore
            .chain([TransactionStep::RemoveJournal])
            .chain(self.files.iter().cloned().map(TransactionStep::Clean))
            .collect()
    }

    fn steps_for_commit(&self) -> Vec<TransactionStep> {
        [TransactionStep::RemoveJournal]
            .into_iter()
            .chain(self.files.iter().cloned().map(TransactionStep::Clean))
            .collect()
    }

    fn run(&self, steps: Vec<TransactionStep>) -> Result<(), String> {
        steps
            .iter()
            .try_for_each(|step| self.perform_step(step).map_err(|error| self.describe_step_error(step, &error)))
    }

    fn describe_step_error(&self, step: &TransactionStep, error: &io::Error) -> String {
        let path = match step {
            TransactionStep::WriteJournal | TransactionStep::RemoveJournal => &self.journal,
            TransactionStep::BackUp(file)
            | TransactionStep::Install(file)
            | TransactionStep::Restore(file)
            | TransactionStep::Clean(file) => &file.path,
        };
        format!("{}: {}", path.display(), format_io_error(error))
    }

    fn perform_step(&self, step: &TransactionStep) -> io::Result<()> {
        match step {
            TransactionStep::WriteJournal => {
                let text = serde_json::to_vec(&self.files).map_err(io::Error::other)?;
                let beside = self.journal.with_extension("new");
                fs::write(&beside, text)?;
                fs::File::open(&beside)?.sync_all()?;
                fs::rename(&beside, &self.journal)?;
                sync_parent_directory(&self.journal)
            }
            TransactionStep::BackUp(file) => {
                let Some(old) = &file.old else { return Ok(()) };
                ignore_not_found(fs::remove_file(old))?;
                // Some file systems do not support hard links.
                if fs::hard_link(&file.path, old).is_err() {
                    fs::copy(&file.path, old)?;
                    fs::File::open(old)?.sync_all()?;
                }
                sync_parent_directory(old)
            }
            TransactionStep::Install(file) => {
                match &file.new {
                    Some(new) => fs::rename(new, &file.path)?,
                    None => ignore_not_found(fs::remove_file(&file.path))?,
                }
                sync_parent_directory(&file.path)
            }
            TransactionStep::Restore(file) => {
                match &file.old {
                    // A missing backup means that the previous file is still at its original path.
                    Some(old) => ignore_not_found(fs::rename(old, &file.path))?,
                    // The file did not exist before the transaction, so undoing its installation means deleting it. It
                    // has been installed if its staged copy is gone.
                    None if !file.new.as_ref().is_some_and(|new| new.exists()) => {
                        ignore_not_found(fs::remove_file(&file.path))?
                    }
                    None => {}
                }
                sync_parent_directory(&file.path)
            }
            TransactionStep::RemoveJournal => {
                ignore_not_found(fs::remove_file(&self.journal))?;
                sync_parent_directory(&self.journal)
            }
            TransactionStep::Clean(file) => {
                file.new.iter().chain(&file.old).try_for_each(|path| ignore_not_found(fs::remove_file(path)))
            }
        }
    }
}

/// Rolls back an interrupted transaction. Returns whether such a transaction was found.
///
/// # Errors
/// The journal can't be read, or a file can't be restored.
pub fn roll_back_if_interrupted(journal: &Path) -> Result<bool, String> {
    let said = |reason: String| format!("{}: {reason}", journal.display());
    let text = match fs::read(journal) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(said(format_io_error(&error))),
    };
    let files = serde_json::from_slice(&text).map_err(|error| said(error.to_string()))?;
    FileTransaction::new(journal.to_owned(), files).roll_back()?;
    Ok(true)
}

fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn sync_parent_directory(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Ignore errors, because some file systems can't sync a directory but still persist renames.
    let _ = fs::File::open(folder)?.sync_all();
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Creates a transaction that replaces two files, creates one and removes one.
    fn staged_transaction() -> (TempDir, FileTransaction) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = |name: &str, is_there: bool| {
            let place = |ending: &str| folder.path().join(format!("{name}{ending}"));
            if is_there {
                fs::write(place(""), "before").expect("a new file");
            }
            fs::write(place(".new"), "after").expect("a new file");
            ReplacedFile { path: place(""), new: Some(place(".new")), old: is_there.then(|| place(".old")) }
        };
        fs::write(folder.path().join("d"), "before").expect("a new file");
        let gone = ReplacedFile::for_removal(folder.path().join("d"));
        let files = vec![file("a", true), file("b", false), file("c", true), gone];
        let switch = FileTransaction::new(folder.path().join("journal"), files);
        (folder, switch)
    }

    /// Returns the contents of the four test files in `folder`, and the number of entries in that directory.
    fn directory_state(folder: &TempDir) -> (Vec<Option<String>>, usize) {
        let text = |name: &&str| fs::read_to_string(folder.path().join(name)).ok();
        let count = fs::read_dir(folder.path()).expect("it is there").count();
        (["a", "b", "c", "d"].iter().map(text).collect(), count)
    }

    fn state_before_transaction() -> (Vec<Option<String>>, usize) {
        let before = Some("before".to_owned());
        (vec![before.clone(), None, before.clone(), before], 3)
    }

    fn state_after_transaction() -> (Vec<Option<String>>, usize) {
        let after = Some("after".to_owned());
        (vec![after.clone(), after.clone(), after, None], 3)
    }

    #[test]
    fn an_interrupted_file_transaction_is_rolled_back() {
        let steps = staged_transaction().1.steps_for_install().len();
        for killed in 1..=steps {
            let (folder, switch) = staged_transaction();
            switch.run(switch.steps_for_install()[..killed].to_vec()).expect("nothing is in the way");
            assert_eq!(roll_back_if_interrupted(&folder.path().join("journal")), Ok(true), "after {killed} steps");
            assert_eq!(directory_state(&folder), state_before_transaction(), "after {killed} steps");
            assert_eq!(roll_back_if_interrupted(&folder.path().join("journal")), Ok(false));
        }
    }

    #[test]
    fn recovery_completes_a_rollback_that_was_interrupted_at_any_step() {
        let steps = staged_transaction().1.steps_for_rollback().len();
        for killed in 0..=steps {
            let (folder, switch) = staged_transaction();
            switch.execute().expect("nothing is in the way");
            switch.run(switch.steps_for_rollback()[..killed].to_vec()).expect("nothing is in the way");
            roll_back_if_interrupted(&folder.path().join("journal")).expect("nothing is in the way");
            assert_eq!(directory_state(&folder).0, state_before_transaction().0, "after {killed} steps");
        }
    }

    #[test]
    fn a_committed_transaction_keeps_the_new_files() {
        let steps = staged_transaction().1.steps_for_commit().len();
        for killed in 1..=steps {
            let (folder, switch) = staged_transaction();
            switch.execute().expect("nothing is in the way");
            switch.run(switch.steps_for_commit()[..killed].to_vec()).expect("nothing is in the way");
            assert_eq!(roll_back_if_interrupted(&folder.path().join("journal")), Ok(false));
            assert_eq!(directory_state(&folder).0, state_after_transaction().0, "after {killed} steps");
        }
        let (folder, switch) = staged_transaction();
        switch.execute().expect("nothing is in the way");
        switch.finish().expect("nothing is in the way");
        assert_eq!(directory_state(&folder), state_after_transaction(), "nothing is left beside them");
    }

    #[test]
    fn a_failed_transaction_restores_the_previous_files() {
        let (folder, switch) = staged_transaction();
        fs::remove_file(folder.path().join("c.new")).expect("it is there");
        let reason = switch.execute().expect_err("a file is missing");
        assert!(reason.ends_with("/c: no such file or directory"), "{reason}");
        assert_eq!(directory_state(&folder), state_before_transaction());
    }
}
