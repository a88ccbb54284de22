//! Puts a plan in place: the permissions of directories, the unit files, and the record of both.
//!
//! The record names a directory before its permissions change, and forgets it only afterward. So after a power cut, the
//! next run can still take the permissions back.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_daemon::INIT_RECORD_FILE;
use agent_runtime::durable_file::{read_bounded, remove_durably, replace_secret};
use serde::{Deserialize, Serialize};

use super::access_list::AccessList;
use super::paths::{Account, SEARCH, WRITE, open_directory};
use super::plan::{Grant, Plan};
use super::units::{self, COMMAND_DIRECTORY, DROP_IN_DIRECTORY, SOCKET_UNIT, UNIT_DIRECTORY};
use super::{GrantError, systemctl};
use crate::cli::init::service::is_systemd_running;

const RECORD_FILE: &str = "/etc/systemd/system/lictor.service.d/grants.json";

/// What earlier runs have granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Record {
    /// The description of each grant.
    grants: BTreeSet<String>,
    /// The directories whose access control lists got an entry for the service. An operator's own entry is not listed.
    access_lists: BTreeSet<PathBuf>,
}

impl Record {
    pub fn read() -> Record {
        read_bounded(Path::new(RECORD_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    /// Whether the service's entry in the access control list of `directory` comes from an earlier run.
    pub fn has_changed_access_list(&self, directory: &Path) -> bool {
        self.access_lists.contains(directory)
    }

    /// Describes the grants of `plan` that are not in place, each with the settings that need it.
    pub fn missing_from(&self, plan: &Plan) -> Vec<String> {
        let missing = plan.grants.iter().filter(|(grant, _)| !self.grants.contains(&grant.to_string()));
        missing
            .map(|(grant, settings)| format!("{grant}, for {}", Vec::from_iter(settings.iter().cloned()).join(" and ")))
            .collect()
    }

    /// Describes what `plan` adds and takes back.
    pub fn changes_to(&self, plan: &Plan) -> Vec<String> {
        let wanted = BTreeSet::from_iter(plan.grants.keys().map(Grant::to_string));
        let added = self.missing_from(plan).into_iter().map(|grant| format!("+ {grant}"));
        added.chain(self.grants.difference(&wanted).map(|grant| format!("- {grant}"))).collect()
    }

    fn store(&self) -> Result<(), GrantError> {
        let text = (*self != Record::default()).then(|| serde_json::to_string_pretty(self).unwrap_or_default() + "\n");
        set_file(Path::new(RECORD_FILE), text.as_deref()).map(drop)
    }
}

/// Waits until no other run is in progress. The lock lasts as long as the returned file.
pub(super) fn lock() -> Result<File, GrantError> {
    let locked = File::open(UNIT_DIRECTORY).and_then(|directory| directory.lock().map(|()| directory));
    locked.map_err(|error| GrantError::Change(UNIT_DIRECTORY.into(), error))
}

/// Makes the host match `plan`. A directory that cannot be made writable becomes one of the plan's refusals.
pub(super) fn apply(plan: &mut Plan, account: Account) -> Result<(), GrantError> {
    let mut record = Record::read();
    let mut directories = BTreeSet::new();
    for grant in plan.grants.keys() {
        let (Grant::DataDirectory(path) | Grant::Write(path)) = grant else { continue };
        let is_data = matches!(grant, Grant::DataDirectory(_));
        directories.insert(path.clone());
        if let Err(error) = make_writable(path, is_data, account, &mut record) {
            let shown = path.display();
            let cause = format_io_error(&error);
            plan.refusals
                .insert(format!("could not let the service write in {shown}: {cause}. Run `chown lictor {shown}`"));
            plan.keeps_agent_from_starting |= is_data;
        }
    }
    for path in Vec::from_iter(record.access_lists.difference(&directories).cloned()) {
        match open_directory(&path, false)
            .and_then(|(directory, _)| AccessList::change(&directory, account.user, false))
        {
            Err(error) if error.kind() != io::ErrorKind::NotFound && error.kind() != io::ErrorKind::Unsupported => {
                let cause = format_io_error(&error);
                plan.refusals
                    .insert(format!("could not take back the permission to write in {}: {cause}", path.display()));
            }
            _ => _ = record.access_lists.remove(&path),
        }
    }
    install_units(plan)?;
    if units::controls_units(plan) && systemctl::is_search_path_replaced() {
        plan.refusals.insert(format!(
            "the service cannot reload units, because a drop-in sets PATH. Run `systemctl edit lictor`, and start that \
             PATH with {COMMAND_DIRECTORY}"
        ));
    }
    record.grants = plan.grants.keys().map(Grant::to_string).collect();
    record.store()?;
    // This fails if a directory has other files.
    let _ = [COMMAND_DIRECTORY, DROP_IN_DIRECTORY].map(fs::remove_dir);
    Ok(())
}

fn make_writable(path: &Path, is_data: bool, account: Account, record: &mut Record) -> io::Result<()> {
    let (directory, is_new) = open_directory(path, true)?;
    let found = directory.metadata()?;
    if is_new || is_data && found.uid() == 0 && holds_only_agent_data(path)? {
        fchown(&directory, Some(account.user), Some(account.group))?;
        if is_data {
            directory.set_permissions(Permissions::from_mode(0o700))?;
        }
        return directory.sync_all();
    }
    if account.has(WRITE | SEARCH, path, &found) {
        return Ok(());
    }
    if !AccessList::of_path(path, found.mode()).names_user(account.user) && record.access_lists.insert(path.to_owned())
    {
        record.store().map_err(io::Error::other)?;
    }
    AccessList::change(&directory, account.user, true)
}

/// A directory with other files stays root's, because the service takes over everything in its own.
fn holds_only_agent_data(path: &Path) -> io::Result<bool> {
    let names = Vec::from_iter(fs::read_dir(path)?.flatten().map(|entry| entry.file_name()));
    let is_of_agent = ["node-id", INIT_RECORD_FILE].iter().any(|marker| names.iter().any(|name| name == marker));
    Ok(is_of_agent || names.iter().all(|name| name == "lost+found"))
}

fn install_units(plan: &Plan) -> Result<(), GrantError> {
    let controls_units = units::controls_units(plan);
    let mut is_changed = false;
    if !controls_units && is_systemd_running() && Path::new(UNIT_DIRECTORY).join(SOCKET_UNIT).exists() {
        systemctl::call(&["stop", SOCKET_UNIT])?;
    }
    for (path, text) in units::files(plan, &systemctl::search_path_of_services()) {
        is_changed |= set_file(Path::new(&path), text.as_deref())?;
    }
    // Also after a run that was interrupted here.
    let is_unread =
        || systemctl::call(&["show", "--value", "-p", "NeedDaemonReload", "lictor"]).is_ok_and(|it| it == "yes");
    if is_systemd_running() && (is_changed || is_unread()) {
        systemctl::call(&["daemon-reload"])?;
    }
    Ok(())
}

/// Writes or removes a file, unless it is already so. Returns whether it has changed.
fn set_file(path: &Path, text: Option<&str>) -> Result<bool, GrantError> {
    if fs::read_to_string(path).ok().as_deref() == text {
        return Ok(false);
    }
    let write = |text: &str| {
        create_own_directory(path.parent().unwrap_or(path))?;
        replace_secret(path, text.as_bytes())?;
        fs::set_permissions(path, Permissions::from_mode(if text.starts_with("#!") { 0o755 } else { 0o644 }))
    };
    text.map_or_else(|| remove_durably(path), write).map_err(|error| GrantError::Change(path.to_owned(), error))?;
    Ok(true)
}

/// Opens or creates a directory below that of the units, which may itself be a link on a read-only root.
fn create_own_directory(path: &Path) -> io::Result<File> {
    let below = path.strip_prefix(UNIT_DIRECTORY).unwrap_or(path);
    Ok(open_directory(&fs::canonicalize(UNIT_DIRECTORY)?.join(below), true)?.0)
}
