//! The account under which the packaged service runs the agent.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_cli::host_token::SERVICE_CONFIG_DIR;
use agent_runtime::accounts::{look_up_group_id, look_up_user_id};

/// The user and group of the packaged services.
const SERVICE_ACCOUNT: &str = "lictor";

/// Returns the user ID and group ID under which the agent runs, or `None` if the agent runs under the caller's account.
pub(in crate::cli) fn service_account(config_dir: &Path) -> Option<(u32, u32)> {
    // The account may not exist. OpenWrt has none, because its service manager runs the agent as root.
    let ids = look_up_user_id(SERVICE_ACCOUNT).ok().flatten().zip(look_up_group_id(SERVICE_ACCOUNT).ok().flatten());
    ids.filter(|_| rustix::process::geteuid().is_root() && is_service_config_dir(config_dir))
}

pub(in crate::cli) fn is_service_config_dir(path: &Path) -> bool {
    path == Path::new(SERVICE_CONFIG_DIR)
}

/// Changes the owner durably. Follows no symbolic link.
pub(super) fn change_owner_of_tree(path: &Path, user: u32, group: u32) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| change_owner_of_tree(&entry?.path(), user, group))?;
    }
    lchown(path, Some(user), Some(group))?;
    if kind.is_dir() || kind.is_file() { fs::File::open(path)?.sync_all() } else { Ok(()) }
}

/// A configuration file that root can read, but the service cannot.
#[derive(Debug, thiserror::Error)]
#[error("the service's user cannot read {0:?}: run `chgrp {SERVICE_ACCOUNT} {0:?}` and `chmod g+r {0:?}`")]
pub(in crate::cli) struct UnreadableConfig(PathBuf);

/// Checks that the service can read the files in `config_dir`. A file with an access control list is not judged.
pub(in crate::cli) fn require_readable_config(config_dir: &Path) -> Result<(), UnreadableConfig> {
    let Some((user, group)) = service_account(config_dir) else { return Ok(()) };
    let is_unreadable = |path: &PathBuf| {
        let read_bit = |found: &fs::Metadata| match (found.uid(), found.gid()) {
            (owner, _) if owner == user => 0o400,
            (_, 0) if group != 0 => 0o004,
            // The user may be a member of any other group.
            _ => 0o044,
        };
        path.extension().is_some_and(|extension| extension == "hcl" || extension == "json")
            && fs::metadata(path).is_ok_and(|found| found.mode() & read_bit(&found) == 0)
            && rustix::fs::getxattr(path, "system.posix_acl_access", &mut [0_u8; 0]).is_err()
    };
    let mut files = fs::read_dir(config_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    files.find(is_unreadable).map_or(Ok(()), |file| Err(UnreadableConfig(file)))
}
