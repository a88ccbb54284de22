//! Records the existing state of a template's output paths before the template writes to them. All functions block.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use agent_core::digest::Digest;
use agent_core::fleet::blob::BlobRef;
use agent_runtime::durable_file;
use agent_runtime::telemetry::Level;

use super::disk;
use super::record::{Attributes, Found, ManagedFile, NamedCommand, Record, UNFINISHED_STARTS_MAX};
use super::store::{COPY_BYTES_MAX, Store};
use crate::files::{backup_path, resolve_in_sandbox};
use crate::settings::TemplateSettings;
use crate::staging::{PlannedFile, RenderedOutput, check_confinement};

/// A write that the ledger has recorded.
#[derive(Default)]
pub(crate) struct Claim {
    /// Whether the template's check and command must run, even if no file changes.
    pub is_command_owed: bool,
    /// Whether the content of one of the files was changed by something other than the template.
    pub was_edited: bool,
    changes_files: bool,
    /// The resolved paths that this write covers.
    paths: BTreeSet<PathBuf>,
    /// Set if the destination file has been deleted. Holds the destination's path and the attributes of the original
    /// file. The original is the file that existed before the template's first write.
    deleted: Option<(PathBuf, Attributes)>,
}

impl Claim {
    /// The mode of the original file, if the destination has been deleted. The caller needs this mode so that a private
    /// file is not recreated with a public mode.
    pub fn mode_of_deleted_file(&self) -> Option<u32> {
        self.deleted.as_ref().map(|(_, attributes)| attributes.mode)
    }
}

/// Records that `product` is about to be written. `is_agent_steady` is true if the agent has run for a long time
/// without a restart.
pub(super) fn claim(
    store: &mut Store,
    template: &TemplateSettings,
    product: &RenderedOutput,
    is_agent_steady: bool,
) -> Result<Claim, String> {
    check_confinement(template, product)?;
    let (mut record, mut claim) = (store.get(&template.destination), Claim::default());
    for file in product.planned_files(template) {
        record_planned_file(store, &mut record, template, &file, &mut claim)?;
    }
    let named = |timeout| NamedCommand { name: template.command_name.clone(), timeout };
    (record.command, record.removal) = (template.exec.as_ref().map(|exec| named(exec.timeout)), None);
    if is_agent_steady && record.run.is_done {
        record.run.unfinished_starts = 0;
    }
    record.run.expect(definition_and_output_digest(template, product), claim.changes_files);
    if record.run.is_abandoned() {
        let cause = format!("the agent ended {UNFINISHED_STARTS_MAX} times while it ran");
        store.log(Level::Warn, &format!("not running the command for {} again: {cause}", template.destination));
        record.run.is_done = true;
    }
    claim.is_command_owed = record.run.is_owed();
    // If any file is about to be written for the first time, a failure to save the record is an error, because that
    // write could not be undone without the record. Otherwise the failure only causes a warning, because later writes
    // can be undone even if this save fails.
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
    record: &mut Record,
    template: &TemplateSettings,
    file: &PlannedFile<'_>,
    claim: &mut Claim,
) -> Result<(), String> {
    let (path, content) = (resolve_in_sandbox(file.path, &template.options.sandbox)?, BlobRef::of(file.text));
    let known = record.files.get(&path).filter(|known| known.is_written).cloned();
    let found = record_planned_content(store, record, &path, content)?;
    match (known, &found) {
        (Some(ManagedFile { original: Found::File(_, attributes), .. }), Found::Nothing) if file.is_destination => {
            claim.deleted = Some((path.clone(), attributes));
        }
        (Some(known), Found::File(..)) => {
            claim.was_edited |= !known.matches_rendered_content(&found) && !found.matches(content, None)
        }
        _ => {}
    }
    if found == Found::Nothing && (template.create_dest_dirs || !file.is_destination) {
        record_planned_directories(store, record, &path);
    }
    if !found.matches(content, file.mode) {
        claim.changes_files = true;
        if let Found::File(replaced, _) = found
            && template.backup
            && file.is_destination
        {
            record_planned_content(store, record, &backup_path(&path), replaced)?;
            claim.paths.insert(backup_path(&path));
        }
    }
    claim.paths.insert(path);
    Ok(())
}

/// Records the directories that are about to be created for a file. Also records the parent directories that were
/// created for other templates, so that a shared directory is removed by the last template that uses it.
fn record_planned_directories(store: &Store, record: &mut Record, path: &Path) {
    let is_created = |directory: &&Path| {
        fs::symlink_metadata(directory).is_err() || store.records().any(|any| any.directories.contains(*directory))
    };
    record.directories.extend(path.ancestors().skip(1).filter(is_created).map(Path::to_owned));
}

/// Records that `content` is about to be written to a resolved path. Returns the current state of the path.
fn record_planned_content(
    store: &mut Store,
    record: &mut Record,
    path: &Path,
    content: BlobRef,
) -> Result<Found, String> {
    let known = record.files.get(path).cloned();
    let expected: Vec<BlobRef> = known.iter().flat_map(|known| &known.contents).copied().chain([content]).collect();
    let found = disk::inspect(path, &expected)?;
    let mut file = match known.filter(|known| known.has_template_written(&found) || known.original == found) {
        Some(known) => known,
        None => save_original(store, record, path, &found)?,
    };
    file.record_planned_write(&found, content);
    record.files.insert(path.to_owned(), file);
    Ok(found)
}

fn save_original(store: &mut Store, record: &Record, path: &Path, found: &Found) -> Result<ManagedFile, String> {
    let file = ManagedFile::new(found.clone(), record.predates_ledger && *found != Found::Nothing);
    let refuse = |cause: &dyn std::fmt::Display| {
        format!("{}: cannot keep a copy of the existing file ({cause}): use another destination", path.display())
    };
    if file.original == Found::Other && !file.is_origin_unknown {
        return Err(refuse(&format!("it is a directory, or larger than {} MiB", COPY_BYTES_MAX >> 20)));
    }
    if let Some(content) = file.saved_copy() {
        let bytes = durable_file::read_bounded(path).map_err(|error| refuse(&error))?;
        if BlobRef::of(&bytes) != content {
            return Err(refuse(&"it keeps changing"));
        }
        store.save_copy(bytes, record).map_err(|error| refuse(&error))?;
    }
    Ok(file)
}

/// Records that a write has succeeded, and reverts the files that the template wrote earlier but no longer writes.
pub(super) fn complete(store: &mut Store, template: &TemplateSettings, claim: &Claim) -> Result<(), String> {
    claim.deleted.iter().for_each(|(path, attributes)| disk::restore_owner(path, *attributes));
    let (mut record, mut result) = (store.get(&template.destination), Ok(()));
    let backups: BTreeSet<PathBuf> = claim.paths.iter().map(|path| backup_path(path)).collect();
    let root = fs::canonicalize(&template.options.sandbox).ok();
    record.predates_ledger = false;
    record.files.retain(|path, file| {
        file.is_written |= claim.paths.contains(path);
        let is_permitted = root.as_ref().is_some_and(|root| path.starts_with(root));
        let is_kept = claim.paths.contains(path) || template.backup && backups.contains(path) || !is_permitted;
        is_kept || disk::take_back(store, path, file).map_err(|reason| result = Err(reason)).is_err()
    });
    let is_unused = |directory: &PathBuf| !record.files.keys().any(|path| path.starts_with(directory));
    let unused: Vec<PathBuf> = record.directories.extract_if(.., is_unused).collect();
    unused.iter().rev().for_each(|directory| disk::remove_empty_directory(directory));
    store.put_or_warn(record);
    result
}
