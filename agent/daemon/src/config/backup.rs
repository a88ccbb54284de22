//! The `backup` block. Setting any of its keys enables scheduled backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_compat::duration::HOUR;

use super::build::SettingsReader;
use crate::backup::BackupSettings;

const RETAINED_BACKUPS_DEFAULT: i64 = 30;

/// Reads the `backup` block. Errors are collected in `reader`.
pub(super) fn read_backup_settings(reader: &mut SettingsReader<'_>) -> Option<BackupSettings> {
    let document = reader.document;
    let text = |path| document.text(path).filter(|text| !text.is_empty());
    let directory = text("backup.directory");
    let command = text("backup.command");
    let retain = document.int("backup.retain");
    if directory.or(command).or(text("backup.interval")).is_none() && retain.is_none() {
        return None;
    }
    let interval = reader.duration("backup.interval", HOUR);
    let retain = usize::try_from(retain.unwrap_or(RETAINED_BACKUPS_DEFAULT)).ok();
    let directory = directory.map(PathBuf::from).or_else(|| Some(Path::new(text("data_dir")?).join("backups")));
    let errors = [
        (interval < Duration::from_secs(1), "backup.interval must be at least 1s"),
        (retain.is_none(), "backup.retain must be a positive number, or 0 to keep all backups"),
        (directory.is_none(), "backup.directory is required if there is no data_dir"),
        (
            document.bool("server") != Some(true),
            "backup requires server = true: move the backup block to a server's configuration",
        ),
    ];
    reader.mistakes.extend(errors.into_iter().filter(|(applies, _)| *applies).map(|(_, error)| error.to_owned()));
    Some(BackupSettings { interval, retain: retain?, directory: directory?, command: command.map(str::to_owned) })
}
