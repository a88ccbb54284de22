//! Recognizes the paths that the sandbox of a systemd unit hides or makes read-only, so that an error can name it.
//!
//! The kernel reports the first as an empty directory, and the second in the same way as a failed disk. The functions
//! that take a path resolve its symbolic links, so they block.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fmt, io};

use crate::mount_table::{MountOrigin, MountTable};

/// The directories that `ProtectHome` hides.
pub const HOME_DIRECTORIES: [&str; 3] = ["/home", "/root", "/run/user"];

/// The directories that `PrivateTmp` replaces.
pub const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];

/// What an operator does about a restriction of the sandbox.
pub const REMEDY: &str = "run `lictor grant` as root";

/// The sandbox's own mounts never change while the process runs.
static MOUNTS_AT_START: LazyLock<MountTable> = LazyLock::new(|| MountTable::read().unwrap_or_default());

/// Why the sandbox keeps the agent from using a path. Displays without a remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The agent sees a substitute for this directory or file of the host.
    Hidden(PathBuf),
    /// The host can write to this path, but the agent cannot.
    ReadOnly(PathBuf),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Hidden(path) => write!(f, "the service's systemd sandbox hides {}", path.display()),
            Obstacle::ReadOnly(path) => write!(f, "the service's systemd sandbox makes {} read-only", path.display()),
        }
    }
}

/// Whether this process runs in the sandbox of a unit.
pub fn is_active() -> bool {
    MOUNTS_AT_START.is_sandboxed()
}

/// Returns why the file system at `path` may not be the one that the host has there. Resolves no links.
pub fn hiding_of_file_system(path: &Path) -> Option<Obstacle> {
    let is_private = MOUNTS_AT_START.containing(path)?.origin == MountOrigin::SandboxPrivate;
    hiding(&MOUNTS_AT_START, path).filter(|obstacle| !is_private || *obstacle != Obstacle::Hidden(path.to_owned()))
}

/// Returns what a program sees in the place of the host's, if the sandbox hides any of the temporary files, the home
/// directories or the processes.
pub fn hiding_of_host() -> Option<Obstacle> {
    let mut directories = TEMPORARY_DIRECTORIES.iter().chain(&HOME_DIRECTORIES).map(Path::new);
    // With `hidepid=2`, it is the host itself that hides them.
    let hides_processes = |mounts: Vec<u8>| String::from_utf8_lossy(&mounts).contains("hidepid=invisible");
    let processes = || {
        let is_hidden =
            !Path::new("/proc/1").exists() && std::fs::read("/proc/self/mountinfo").is_ok_and(hides_processes);
        is_hidden.then(|| Obstacle::Hidden("/proc".into()))
    };
    is_active().then(|| directories.find_map(|path| hiding(&MOUNTS_AT_START, path)).or_else(processes))?
}

/// Like [`hiding_of_file_system`], for a path with links.
pub fn obstacle_to_measuring(path: &Path) -> Option<Obstacle> {
    is_active().then(|| hiding_of_file_system(&resolve_existing_part(path)))?
}

/// Returns why `path` is not the host's. The path need not exist.
pub fn obstacle_to_reading(path: &Path) -> Option<Obstacle> {
    is_active().then(|| hiding(&MOUNTS_AT_START, &resolve_existing_part(path)))?
}

/// Returns why the agent cannot write the host's `path`, which need not exist. A read-only disk is not an obstacle.
pub fn obstacle_to_writing(path: &Path) -> Option<Obstacle> {
    let (table, real) = is_active().then(|| Some((MountTable::read().ok()?, resolve_existing_part(path))))??;
    let is_read_only = table.containing(&real).is_some_and(|mount| mount.is_mounted_read_only && !mount.is_read_only);
    hiding(&table, &real).or_else(|| is_read_only.then(|| Obstacle::ReadOnly(path.to_owned())))
}

/// Adds the cause and the remedy to `message`, if the sandbox is why the agent could not write `path`.
pub fn explain_failed_write(message: impl fmt::Display, path: &Path) -> String {
    match obstacle_to_writing(path) {
        Some(obstacle) => format!("{message} ({obstacle}: {REMEDY})"),
        None => message.to_string(),
    }
}

/// Like [`explain_failed_write`], and keeps the error's kind.
pub fn explain_write_error(error: io::Error, path: &Path) -> io::Error {
    match obstacle_to_writing(path) {
        Some(_) => io::Error::new(error.kind(), explain_failed_write(&error, path)),
        None => error,
    }
}

/// Adds the cause and the remedy to `message`, if the sandbox is why the agent could not read `path`.
pub fn explain_failed_read(message: impl fmt::Display, path: &Path) -> String {
    match obstacle_to_reading(path) {
        Some(obstacle) => format!("{message} ({obstacle}: {REMEDY})"),
        None => message.to_string(),
    }
}

fn hiding(table: &MountTable, real: &Path) -> Option<Obstacle> {
    let substitute = table
        .containing(real)
        .filter(|mount| matches!(mount.origin, MountOrigin::SandboxSubstitute | MountOrigin::SandboxPrivate))?;
    Some(Obstacle::Hidden(substitute.path.clone()))
}

/// Resolves the symbolic links in `path`, including one whose target is missing, because the sandbox may hide it.
pub fn resolve_existing_part(path: &Path) -> PathBuf {
    const LINKS_MAX: usize = 8;
    let mut path = std::path::absolute(path).unwrap_or_default();
    for _ in 0..LINKS_MAX {
        let existing = |part: &Path| Some((part.canonicalize().ok()?, path.strip_prefix(part).ok()?));
        let Some((real, rest)) = path.ancestors().find_map(existing) else { break };
        let mut names = rest.iter();
        match names.next().map(|name| real.join(name).read_link()) {
            Some(Ok(target)) => path = real.join(target).join(names.as_path()),
            Some(Err(_)) | None => return real.join(rest),
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_resolved_although_its_target_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(top.join("hidden/spool"), top.join("link")).unwrap();
        assert_eq!(resolve_existing_part(&top.join("link/alarm")), top.join("hidden/spool/alarm"));
        assert_eq!(resolve_existing_part(&top), top);
    }
}
