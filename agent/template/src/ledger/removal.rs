//! Reverts the files of templates that the hub no longer assigns. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use agent_runtime::telemetry::Level;

use super::disk;
use super::record::{ManagedFile, Record, Undo};
use super::store::Store;

/// The templates that the hub assigns to this node, and the directories and commands that the node's own configuration
/// permits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The destinations of the assigned templates, including templates that the node cannot use.
    pub destinations: BTreeSet<String>,
    /// The destinations of the node's own templates.
    pub own_destinations: Vec<PathBuf>,
    /// `fleet.template_directories`.
    pub directories: Vec<PathBuf>,
    /// `fleet.commands`.
    pub commands: BTreeMap<String, Vec<String>>,
}

/// Reverts the files of every template that is not assigned. Returns the errors by destination.
pub(super) fn revert_unassigned_templates(store: &mut Store, assignment: &Assignment) -> BTreeMap<String, String> {
    let resolve = |paths: &[PathBuf]| -> Vec<PathBuf> { paths.iter().flat_map(fs::canonicalize).collect() };
    let (roots, own) = (resolve(&assignment.directories), resolve(&assignment.own_destinations));
    let is_unassigned = |record: &&Record| !assignment.destinations.contains(&record.destination);
    let unassigned: Vec<Record> = store.records().filter(is_unassigned).cloned().collect();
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

fn revert_template_files(store: &mut Store, mut record: Record, roots: &[PathBuf]) -> Result<(), String> {
    for (path, file) in record.files.clone() {
        if needs_command(&file, file.undo(&disk::inspect(&path, &file.contents)?)) {
            record.begin_removal();
        }
    }
    // Save the record before reverting any file, so that the command still runs if the power fails right after a file
    // has changed.
    store.put_or_warn(record.clone());
    let mut result = Ok(());
    record
        .files
        .retain(|path, file| disk::take_back(store, path, file).map_err(|reason| result = Err(reason)).is_err());
    let is_permitted =
        |directory: &&PathBuf| roots.iter().any(|root| directory.starts_with(root) && *directory != root);
    record.directories.iter().rev().filter(is_permitted).for_each(|directory| disk::remove_empty_directory(directory));
    match record.files.is_empty() && record.pending_removal_command().is_none() {
        true => store.forget(&record.destination),
        false => store.put_or_warn(record),
    }
    result
}

/// Whether the template's command must run after `undo`. The command is needed if a program may have loaded content
/// that is no longer in the file.
fn needs_command(file: &ManagedFile, undo: Undo) -> bool {
    undo == Undo::PutBack || undo == Undo::Nothing && file.is_written
}
