//! Reverts the files of templates that the hub no longer assigns. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use agent_runtime::telemetry::Level;

use super::disk;
use super::record::{ManagedFile, RevertAction, TemplateRecord};
use super::store::Store;

/// The inputs for cleaning up after removed templates: the templates that the hub still assigns to this node, and the
/// directories and commands that the node's own configuration permits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CleanupContext {
    /// The destinations of the assigned templates, including templates that the node cannot use.
    pub destinations: BTreeSet<String>,
    /// The destinations of the templates in the node's local configuration, which do not come from the hub.
    pub own_destinations: Vec<PathBuf>,
    /// `fleet.template_directories`.
    pub directories: Vec<PathBuf>,
    /// The commands that the hub's templates may run, by name (`fleet.commands`).
    pub commands: BTreeMap<String, Vec<String>>,
}

/// Restores or deletes the files of every template that the hub no longer assigns to this node. Returns the errors by
/// destination.
pub(super) fn revert_removed_templates(store: &mut Store, assignment: &CleanupContext) -> BTreeMap<String, String> {
    let resolve = |paths: &[PathBuf]| -> Vec<PathBuf> { paths.iter().flat_map(fs::canonicalize).collect() };
    let roots = resolve(&assignment.directories);
    let own = resolve(&assignment.own_destinations);
    let is_unassigned = |record: &&TemplateRecord| !assignment.destinations.contains(&record.destination);
    let unassigned: Vec<TemplateRecord> = store.records().filter(is_unassigned).cloned().collect();
    let mut errors = BTreeMap::new();
    for mut record in unassigned {
        let destination = record.destination.clone();
        record.files.retain(|path, _| !own.contains(path));
        if !record.files.keys().all(|path| roots.iter().any(|root| path.starts_with(root))) {
            let reason = "it is not in fleet.template_directories";
            store.log(Level::Warn, &format!("keeping {destination}, which the hub no longer assigns: {reason}"));
        } else if let Err(reason) = revert_template_files(store, record, &roots) {
            let reason = format!("could not take back the file of a removed template: {reason}");
            store.log(Level::Error, &reason);
            errors.insert(destination, reason);
        }
    }
    errors
}

fn revert_template_files(store: &mut Store, mut record: TemplateRecord, roots: &[PathBuf]) -> Result<(), String> {
    for (path, file) in record.files.clone() {
        if needs_command_after_revert(&file, file.revert_action(&disk::inspect_path(&path, &file.contents)?)) {
            record.begin_removal();
        }
    }
    // The template's command must run after the files are reverted. Save that fact before touching any file, so that a
    // power cut in between cannot make the agent skip the command.
    store.put_or_warn(record.clone());
    let mut result = Ok(());
    record
        .files
        .retain(|path, file| disk::revert_file(store, path, file).map_err(|reason| result = Err(reason)).is_err());
    let is_permitted =
        |directory: &&PathBuf| roots.iter().any(|root| directory.starts_with(root) && *directory != root);
    record.directories.iter().rev().filter(is_permitted).for_each(|directory| disk::remove_empty_directory(directory));
    match record.files.is_empty() && record.pending_cleanup_command().is_none() {
        true => store.delete_record(&record.destination),
        false => store.put_or_warn(record),
    }
    result
}

/// Whether the template's command must run after `file` is reverted with the action `undo`.
///
/// A program may have loaded the template's output, so the command must notify it when that output is gone. There are
/// two such cases: the revert restores the original state, or the template wrote the file and its output is already
/// gone.
fn needs_command_after_revert(file: &ManagedFile, undo: RevertAction) -> bool {
    undo == RevertAction::PutBack || undo == RevertAction::Nothing && file.is_written
}
