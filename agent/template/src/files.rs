//! Writes rendered files atomically, so that readers never see a partial file.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_render::FileToWrite;
use agent_render::secrecy::is_secret_content;
use agent_runtime::unit_sandbox::explain_failed_write;
use agent_runtime::{accounts, bounded_file};
use tempfile::NamedTempFile;

use super::file_transaction::ReplacedFile;

/// The default mode of a new file.
const DEFAULT_FILE_MODE: u32 = 0o644;

/// The default mode of a new file that may contain a secret.
const SECRET_FILE_MODE: u32 = 0o600;

/// A file is read and replaced to append to it.
const APPENDED_FILE_BYTES_MAX: u64 = 64 << 20;

/// As in the kernel.
const LINKS_PER_PATH_MAX: usize = 40;

/// A destination file and its attributes.
#[derive(Clone, Debug)]
pub struct Target {
    /// The path.
    pub path: PathBuf,
    /// The file mode. Defaults to that of the existing file.
    pub mode: Option<u32>,
    /// Whether the file's template reads a secret.
    pub uses_secrets: bool,
    /// The owner, by name or ID. Defaults to that of the existing file.
    pub user: String,
    /// The group, by name or ID. Defaults to that of the existing file.
    pub group: String,
    /// Whether to create missing parent directories.
    pub create_dirs: bool,
    /// Whether to keep the previous file with a `.bak` suffix.
    pub backup: bool,
}

/// Writes `text` to the target. Returns whether the file changed.
///
/// # Errors
/// A file operation failed. The message includes the path. The previous file is left in place, unless it is
/// bind-mounted: such a file is overwritten, and may be incomplete until a later write succeeds.
pub fn write(target: &Target, text: &[u8]) -> Result<bool, String> {
    match stage(target, text)? {
        Some(staged) => staged.install().map(|()| true),
        None => Ok(false),
    }
}

/// A fully written temporary file that is not installed yet. It is removed on drop.
pub struct StagedFile {
    target: Target,
    /// The target path with symlinks resolved.
    path: PathBuf,
    /// The temporary file, in the same directory as `path`.
    beside: PathBuf,
    /// Whether a file already exists at `path`.
    replaces: bool,
}

/// Writes `text` to a temporary file next to the target. Returns `None` if the target is already up to date.
///
/// # Errors
/// A file operation failed; see [`write`].
pub fn stage(target: &Target, text: &[u8]) -> Result<Option<StagedFile>, String> {
    let shown = target.path.display();
    let named = |reason: String| format!("{shown}: {reason}");
    let said = |error: io::Error| explain_failed_write(named(format_io_error(&error)), &target.path);
    let user = accounts::look_up_user_id(&target.user).map_err(named)?;
    let group = accounts::look_up_group_id(&target.group).map_err(named)?;
    // Preserve a symlink by replacing the file that it points to.
    let path = fs::canonicalize(&target.path).unwrap_or_else(|_| follow_links(&target.path));
    let before = match fs::metadata(&target.path) {
        Ok(before) if before.is_dir() => return Err(format!("{shown}: is a directory")),
        Ok(before) if !before.is_file() => {
            return Err(format!("{shown}: is a device, pipe or socket; only a regular file can be replaced"));
        }
        Ok(before) => Some(before),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(said(error)),
    };
    if let Some(before) = &before {
        let is_owned = user.is_none_or(|user| user == before.uid()) && group.is_none_or(|group| group == before.gid());
        let has_mode = target.mode.is_none_or(|mode| mode == before.mode() & 0o7777);
        let is_same = before.len() == text.len() as u64 && fs::read(&path).map_err(said)? == text;
        if is_same && is_owned && has_mode {
            return Ok(None);
        }
    }
    let folder = parent_directory(&path);
    if !folder.exists() {
        match target.create_dirs {
            true => fs::create_dir_all(folder).map_err(said)?,
            false => return Err(format!("{shown}: the parent directory does not exist and create_dest_dirs is false")),
        }
    }
    let (mut file, beside) =
        create_temporary_sibling(&path, create_private_file).and_then(|file| Ok(file.keep()?)).map_err(said)?;
    let staged = StagedFile { target: target.clone(), beside, path, replaces: before.is_some() };
    file.write_all(text).map_err(said)?;
    let owner = user.or(before.as_ref().map(MetadataExt::uid));
    let owning_group = group.or(before.as_ref().map(MetadataExt::gid));
    // A member of the group can set that, although only root can preserve another owner.
    let keep_group = |error| if user.is_none() { fchown(&file, None, owning_group) } else { Err(error) };
    if let Err(error) = fchown(&file, owner, owning_group).or_else(keep_group) {
        // A failure to preserve the previous owner is an error only if an owner or group is configured.
        if user.is_some() || group.is_some() {
            return Err(said(error));
        }
    }
    let default_mode =
        || if is_secret_content(text, target.uses_secrets) { SECRET_FILE_MODE } else { DEFAULT_FILE_MODE };
    let mode = target.mode.or(before.as_ref().map(|before| before.mode() & 0o7777)).unwrap_or_else(default_mode);
    file.set_permissions(Permissions::from_mode(mode)).map_err(said)?;
    file.sync_all().map_err(said)?;
    Ok(Some(staged))
}

impl StagedFile {
    /// The path of the file to replace.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of the temporary file.
    pub fn staged_path(&self) -> &Path {
        &self.beside
    }

    /// Converts the staged file into an entry for the transaction that replaces a template group's files. The entry's
    /// `old` field is the path at which the transaction keeps the previous file.
    pub fn into_replaced_file(mut self) -> ReplacedFile {
        let mut old = self.beside.as_os_str().to_owned();
        old.push(".old");
        let new = std::mem::take(&mut self.beside);
        ReplacedFile { path: self.path.clone(), new: Some(new), old: self.replaces.then(|| old.into()) }
    }

    /// Moves the staged file into place.
    ///
    /// # Errors
    /// A file operation failed; see [`write`].
    pub fn install(self) -> Result<(), String> {
        let said = |error: io::Error| format!("{}: {}", self.target.path.display(), format_io_error(&error));
        if self.target.backup && self.replaces {
            back_up(&self.path).map_err(said)?;
        }
        match fs::rename(&self.beside, &self.path) {
            // A bind-mounted file, as in a container, can only be overwritten in place.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                fs::copy(&self.beside, &self.path).and_then(|_| File::open(&self.path)?.sync_all()).map_err(said)?;
            }
            done => done.map_err(said)?,
        }
        // Sync the directory to make the rename durable. Ignore errors: some file systems can't sync a directory, but
        // they still persist the rename.
        let _ = File::open(parent_directory(&self.path)).and_then(|folder| folder.sync_all());
        Ok(())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.beside.as_os_str().is_empty() {
            // Ignore the error: if the temporary file has been installed, its temporary path does not exist anymore.
            let _ = fs::remove_file(&self.beside);
        }
    }
}

/// Returns the path that a symbolic link leads to, also if nothing is there.
pub fn follow_links(path: &Path) -> PathBuf {
    let target = |link: &PathBuf| Some(parent_directory(link).join(fs::read_link(link).ok()?));
    std::iter::successors(Some(path.to_owned()), target).take(LINKS_PER_PATH_MAX + 1).last().unwrap_or_default()
}

pub fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Calls `create` with an unused path in the same directory as `path`. The new file is removed on drop.
pub fn create_temporary_sibling<T>(
    path: &Path,
    create: impl FnMut(&Path) -> io::Result<T>,
) -> io::Result<NamedTempFile<T>> {
    let prefix = format!(".{}.", path.file_name().unwrap_or_default().to_string_lossy());
    tempfile::Builder::new().prefix(&prefix).make_in(parent_directory(path), create)
}

/// Creates a file that only its owner can read. Fails if the path exists.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Returns the path at which the previous version of a file is kept.
pub fn backup_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".bak");
    name.into()
}

/// Keeps the current file as `.bak`. Any previous backup is replaced atomically.
fn back_up(path: &Path) -> io::Result<()> {
    let backup = create_temporary_sibling(path, |beside| match fs::hard_link(path, beside) {
        // Linux lets a user link another's file only if that user can write it.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            fs::copy(path, beside).and_then(|_| File::open(beside)?.sync_all())
        }
        linked => linked,
    })?;
    Ok(backup.persist(backup_path(path))?)
}

/// Returns the target and contents of an additional file that a template writes. Rejects paths that escape the sandbox,
/// including through symlinks.
///
/// # Errors
/// The path is rejected, or a file operation failed as described for [`write`].
pub fn prepare_additional_file(
    file: &FileToWrite,
    sandbox: &str,
    uses_secrets: bool,
) -> Result<(Target, Vec<u8>), String> {
    let path = Path::new(&file.path);
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink()) {
        return Err(format!("{}: refusing to write through a symbolic link", file.path));
    }
    resolve_in_sandbox(&file.path, sandbox)?;
    let mut text = Vec::new();
    if file.appends {
        match bounded_file::read(path, APPENDED_FILE_BYTES_MAX) {
            Ok(before) => text = before,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{}: {}", file.path, format_io_error(&error))),
        }
    }
    text.extend_from_slice(&file.text);
    let target = Target {
        path: path.to_owned(),
        mode: file.mode,
        uses_secrets,
        user: file.user.clone(),
        group: file.group.clone(),
        create_dirs: true,
        backup: false,
    };
    Ok((target, text))
}

/// Resolves the symlinks in `path` and checks that the result is inside `sandbox`. Returns the resolved path.
///
/// # Errors
/// The path escapes the sandbox, or the sandbox directory does not exist.
pub fn resolve_in_sandbox(path: &str, sandbox: &str) -> Result<PathBuf, String> {
    let path = Path::new(path);
    if sandbox.is_empty() {
        return Ok(path.to_owned());
    }
    let folder =
        fs::canonicalize(sandbox).map_err(|error| format!("sandbox_path {sandbox}: {}", format_io_error(&error)))?;
    // Resolve only the nearest existing ancestor of `path`. The remaining components do not exist, so they can't be
    // symlinks. Reject the path if one of the remaining components is `..`.
    let mut existing = follow_links(path);
    let mut missing = Vec::new();
    let mut climbs = false;
    let found = loop {
        if let Ok(found) = fs::canonicalize(&existing) {
            break found;
        }
        match existing.components().next_back() {
            Some(Component::Normal(name)) => missing.push(name.to_owned()),
            _ => climbs = true,
        }
        if !existing.pop() || existing.as_os_str().is_empty() {
            break fs::canonicalize(".").unwrap_or_default();
        }
    };
    let full = missing.iter().rev().fold(found, |path, part| path.join(part));
    match full.starts_with(&folder) && !climbs {
        true => Ok(full),
        false => Err(format!("'{}' is outside of sandbox", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn target_with_defaults(path: PathBuf) -> Target {
        Target {
            path,
            mode: None,
            uses_secrets: false,
            user: String::new(),
            group: String::new(),
            create_dirs: true,
            backup: false,
        }
    }

    #[test]
    fn a_file_keeps_its_mode_and_is_written_only_when_it_changes() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("new/a.conf");
        assert_eq!(write(&target_with_defaults(path.clone()), b"1"), Ok(true));
        let mode = || fs::metadata(&path).expect("it is there").mode() & 0o7777;
        assert_eq!(mode(), 0o644);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("it is ours");
        assert_eq!(write(&target_with_defaults(path.clone()), b"1"), Ok(false));
        let backed_up = Target { backup: true, ..target_with_defaults(path.clone()) };
        assert_eq!(write(&backed_up, b"2"), Ok(true));
        assert_eq!((mode(), fs::read(folder.path().join("new/a.conf.bak")).ok()), (0o640, Some(b"1".to_vec())));
        assert_eq!(write(&Target { mode: Some(0o600), ..target_with_defaults(path.clone()) }, b"2"), Ok(true));
        assert_eq!(mode(), 0o600);
        let left: Vec<_> = fs::read_dir(folder.path().join("new")).expect("it is there").flatten().collect();
        assert_eq!(left.len(), 2, "{left:?}");
    }

    #[test]
    fn writing_to_a_symlink_updates_the_target_file_and_keeps_the_link() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let real = folder.path().join("real");
        let link = folder.path().join("link");
        fs::write(&real, "1").expect("a new file");
        symlink(&real, &link).expect("a new link");
        assert_eq!(write(&target_with_defaults(link.clone()), b"2"), Ok(true));
        assert!(fs::symlink_metadata(&link).expect("it is there").is_symlink());
        assert_eq!(fs::read(&real).ok(), Some(b"2".to_vec()));
    }

    #[test]
    fn a_dangling_link_is_followed_unless_it_leaves_the_sandbox() {
        let folder = tempfile::tempdir().unwrap();
        let sandbox = folder.path().join("in");
        let link = folder.path().join("in/link");
        fs::create_dir(&sandbox).unwrap();
        symlink("../out/real", &link).unwrap();
        symlink(folder.path().join("real"), sandbox.join("absolute")).unwrap();
        for link in [&link, &sandbox.join("absolute")] {
            assert!(resolve_in_sandbox(link.to_str().unwrap(), sandbox.to_str().unwrap()).is_err());
        }
        assert_eq!(write(&target_with_defaults(link.clone()), b"1"), Ok(true));
        assert!(link.is_symlink());
        assert_eq!(fs::read(folder.path().join("out/real")).unwrap(), b"1");
    }

    #[test]
    fn only_a_regular_file_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("socket");
        let link = folder.path().join("link");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        symlink(&socket, &link).unwrap();
        for path in [socket.clone(), link] {
            assert!(write(&target_with_defaults(path), b"1").unwrap_err().contains("only a regular file"));
        }
        assert!(!socket.is_file());
    }

    #[test]
    fn write_errors_include_the_path() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let shown = folder.path().display().to_string();
        let refused = write(&target_with_defaults(folder.path().to_owned()), b"1").expect_err("it is a folder");
        assert_eq!(refused, format!("{shown}: is a directory"));
        let missing = Target { create_dirs: false, ..target_with_defaults(folder.path().join("a/b")) };
        assert!(write(&missing, b"1").expect_err("there is no folder").contains("parent directory does not exist"));
        let nobody = Target { user: "no-such-user".to_owned(), ..target_with_defaults(folder.path().join("c")) };
        assert_eq!(write(&nobody, b"1"), Err(format!("{shown}/c: there is no user \"no-such-user\"")));
        assert!(!folder.path().join("c").exists());
    }

    #[test]
    fn paths_outside_the_sandbox_are_rejected() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let inside = folder.path().join("in");
        let outside = folder.path().join("out");
        fs::create_dir(&inside).expect("a new folder");
        fs::create_dir(&outside).expect("a new folder");
        symlink(&outside, inside.join("link")).expect("a new link");
        let sandbox = inside.display().to_string();
        let allowed = |path: &Path| resolve_in_sandbox(&path.display().to_string(), &sandbox).is_ok();
        assert!(allowed(&inside.join("a")) && allowed(&inside.join("new/a")));
        for path in ["link/a", "../out/a", "link/../../out/a", "new/../../out/a"] {
            assert!(!allowed(&inside.join(path)), "{path}");
        }
        assert!(!allowed(&outside.join("a")));
    }
}
