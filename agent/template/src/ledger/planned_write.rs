//! Records the existing state of a template's output paths before the template writes to them. All functions block.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_runtime::durable_file;
use agent_runtime::telemetry::Level;

use super::disk;
use super::record::{CommandRef, FileAttributes, ManagedFile, PathState, TemplateRecord, UNFINISHED_COMMAND_RUNS_MAX};
use super::store::{ORIGINAL_FILE_BYTES_MAX, Store};
use crate::files::{backup_path, resolve_in_sandbox};
use crate::settings::TemplateSettings;
use crate::staging::{PlannedFile, RenderedOutput, check_output_paths};

/// The ledger's findings about a write that a template is about to perform. This module also calls it a claim.
#[derive(Default)]
pub(crate) struct PlannedWrite {
    /// Whether the template's command still has to run, for example because its last run failed. If so, the `check`
    /// command and the main command run even if this write changes no file.
    pub is_command_owed: bool,
    /// Whether something other than the template has changed the content of any of the template's output files.
    pub was_edited: bool,
    changes_files: bool,
    /// The paths that the template is about to write, with symlinks resolved.
    paths: BTreeSet<PathBuf>,
    /// Set if the template has written its destination file before, but the file is now missing. Holds the path, and
    /// the mode and owner of the file that was there before the template's first write.
    deleted: Option<(PathBuf, FileAttributes)>,
}

impl PlannedWrite {
    /// Returns the original mode of the destination file, if the file has been deleted. The caller recreates the file
    /// with this mode, so that a private file does not become public.
    pub fn deleted_destination_mode(&self) -> Option<u32> {
        self.deleted.as_ref().map(|(_, attributes)| attributes.mode)
    }
}

/// Records in the ledger that `template` is about to write its rendered output, `product`.
///
/// This function also updates the protection against restart loops. A template's command might restart the agent every
/// time it runs, so the ledger counts the command's unfinished runs. That count is reset if the command is marked as
/// done and `is_agent_steady` is set, which means that the agent has been running for a long time.
pub(super) fn record_planned_write(
    store: &mut Store,
    template: &TemplateSettings,
    product: &RenderedOutput,
    is_agent_steady: bool,
) -> Result<PlannedWrite, String> {
    check_output_paths(template, product)?;
    let mut record = store.get(&template.destination);
    let mut claim = PlannedWrite::default();
    for file in product.planned_files(template) {
        record_planned_file(store, &mut record, template, &file, &mut claim)?;
    }
    let named = |timeout| CommandRef { name: template.command_name.clone(), timeout };
    (record.command, record.removal) = (template.exec.as_ref().map(|exec| named(exec.timeout)), None);
    if is_agent_steady && record.run.is_done {
        record.run.unfinished_starts = 0;
    }
    record.run.prepare_for_write(definition_and_output_digest(template, product), claim.changes_files);
    if record.run.is_abandoned() {
        let cause = format!("the agent ended {UNFINISHED_COMMAND_RUNS_MAX} times while it ran");
        store.log(Level::Warn, &format!("not running the command for {} again: {cause}", template.destination));
        record.run.is_done = true;
    }
    claim.is_command_owed = record.run.is_pending();
    // A file's first write can be undone only if its previous state is on disk. So if any file is about to be written
    // for the first time, a failure to save the record is an error. For later writes that state has already been saved,
    // so a warning is enough.
    match record.files.values().all(|file| file.is_written) {
        true => store.put_or_warn(record),
        false => store.put(record).map_err(|error| format!("could not record the file before writing it: {error}"))?,
    }
    Ok(claim)
}

/// Returns a digest that identifies a template's definition and output. The way it is computed must not change, or all
/// commands would run again after an upgrade.
fn definition_and_output_digest(template: &TemplateSettings, product: &RenderedOutput) -> Digest {
    let TemplateSettings { renderer, config, contents, perms, check, exec, .. } = template;
    let command = exec.as_ref().map(|exec| (&exec.command, exec.timeout));
    let run = serde_json::json!([renderer, config, contents, perms, check, command, product.digest().hex()]);
    Digest::of(run.to_string().as_bytes())
}

fn record_planned_file(
    store: &mut Store,
    record: &mut TemplateRecord,
    template: &TemplateSettings,
    file: &PlannedFile<'_>,
    claim: &mut PlannedWrite,
) -> Result<(), String> {
    let path = resolve_in_sandbox(file.path, &template.options.sandbox)?;
    let content = BlobRef::of(file.text);
    let known = record.files.get(&path).filter(|known| known.is_written).cloned();
    let found = record_planned_write_to_path(store, record, &path, content)?;
    match (known, &found) {
        (Some(ManagedFile { original: PathState::File(_, attributes), .. }), PathState::Nothing)
            if file.is_destination =>
        {
            claim.deleted = Some((path.clone(), attributes));
        }
        (Some(known), PathState::File(..)) => {
            claim.was_edited |= !known.matches_rendered_content(&found) && !found.is_file_with(content, None)
        }
        _ => {}
    }
    if found == PathState::Nothing && (template.create_dest_dirs || !file.is_destination) {
        record_planned_directories(store, record, &path);
    }
    if !found.is_file_with(content, file.mode) {
        claim.changes_files = true;
        if let PathState::File(replaced, _) = found
            && template.backup
            && file.is_destination
        {
            record_planned_write_to_path(store, record, &backup_path(&path), replaced)?;
            claim.paths.insert(backup_path(&path));
        }
    }
    claim.paths.insert(path);
    Ok(())
}

/// Adds the missing parent directories of `path` to `record`, before they are created.
///
/// Parent directories that were created for other templates are added too. The last template that uses a shared
/// directory can then remove it.
fn record_planned_directories(store: &Store, record: &mut TemplateRecord, path: &Path) {
    let is_created = |directory: &&Path| {
        fs::symlink_metadata(directory).is_err() || store.records().any(|any| any.directories.contains(*directory))
    };
    record.directories.extend(path.ancestors().skip(1).filter(is_created).map(Path::to_owned));
}

/// Records that `content` is about to be written to a resolved path. Returns the current state of the path.
fn record_planned_write_to_path(
    store: &mut Store,
    record: &mut TemplateRecord,
    path: &Path,
    content: BlobRef,
) -> Result<PathState, String> {
    let known = record.files.get(path).cloned();
    let expected: Vec<BlobRef> = known.iter().flat_map(|known| &known.contents).copied().chain([content]).collect();
    let found = disk::inspect_path(path, &expected)?;
    let mut file = match known.filter(|known| known.was_written_by_template(&found) || known.original == found) {
        Some(known) => known,
        None => save_original_file(store, record, path, &found)?,
    };
    file.record_planned_write(&found, content);
    record.files.insert(path.to_owned(), file);
    Ok(found)
}

fn save_original_file(
    store: &mut Store,
    record: &TemplateRecord,
    path: &Path,
    found: &PathState,
) -> Result<ManagedFile, String> {
    let file = ManagedFile::new(found.clone(), record.predates_ledger && *found != PathState::Nothing);
    let refuse = |cause: &dyn std::fmt::Display| {
        format!("{}: cannot keep a copy of the existing file ({cause}): use another destination", path.display())
    };
    if file.original == PathState::Other && !file.is_origin_unknown {
        return Err(refuse(&format!("it is a directory, or larger than {} MiB", ORIGINAL_FILE_BYTES_MAX >> 20)));
    }
    if let Some(content) = file.saved_copy() {
        let bytes = durable_file::read_bounded(path).map_err(|error| refuse(&error))?;
        if BlobRef::of(&bytes) != content {
            return Err(refuse(&"it keeps changing"));
        }
        store.save_original_content(bytes, record).map_err(|error| refuse(&error))?;
    }
    Ok(file)
}

/// Records that the write described by `claim` has succeeded.
///
/// The template may now write fewer files than before. The files that it no longer writes are reverted.
pub(super) fn record_completed_write(
    store: &mut Store,
    template: &TemplateSettings,
    claim: &PlannedWrite,
) -> Result<(), String> {
    claim.deleted.iter().for_each(|(path, attributes)| disk::restore_owner(path, *attributes));
    let mut record = store.get(&template.destination);
    let mut result = Ok(());
    let backups: BTreeSet<PathBuf> = claim.paths.iter().map(|path| backup_path(path)).collect();
    let root = fs::canonicalize(&template.options.sandbox).ok();
    record.predates_ledger = false;
    record.files.retain(|path, file| {
        file.is_written |= claim.paths.contains(path);
        let is_permitted = root.as_ref().is_some_and(|root| path.starts_with(root));
        let is_kept = claim.paths.contains(path) || template.backup && backups.contains(path) || !is_permitted;
        is_kept || disk::revert_file(store, path, file).map_err(|reason| result = Err(reason)).is_err()
    });
    let is_unused = |directory: &PathBuf| !record.files.keys().any(|path| path.starts_with(directory));
    let unused: Vec<PathBuf> = record.directories.extract_if(.., is_unused).collect();
    unused.iter().rev().for_each(|directory| disk::remove_empty_directory(directory));
    store.put_or_warn(record);
    result
}
