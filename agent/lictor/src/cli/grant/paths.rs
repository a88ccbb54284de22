//! Resolves and opens paths as root, without trusting anything that the service's user can change.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use agent_cli::host_token::SERVICE_CONFIG_DIR;
use rustix::fs::{Mode, OFlags, fchmod, mkdirat, openat};
use rustix::io::Errno;

use super::GrantError;
use super::access_list::AccessList;

pub(super) const READ: u16 = 0o4;
pub(super) const WRITE: u16 = 0o2;
pub(super) const SEARCH: u16 = 0o1;

const LINKS_MAX: usize = 40;

/// A service that can write in or above these directories can change its own grants, or the programs of root.
const SYSTEM_DIRECTORIES: &str = "/etc/lictor.d /etc/systemd/system /run/systemd /usr/lib/systemd /usr/lib/lictor \
    /bin /sbin /usr/bin /usr/sbin /usr/local/bin /usr/local/sbin /boot /dev /proc /sys \
    /etc/apt /etc/cron.d /etc/cron.hourly /etc/cron.daily /etc/cron.weekly /etc/cron.monthly /var/spool/cron \
    /etc/init.d /etc/ld.so.conf.d /etc/logrotate.d /etc/modprobe.d /etc/pam.d /etc/polkit-1 /etc/profile.d \
    /etc/security /etc/ssh /etc/sudoers.d /etc/sysctl.d /etc/tmpfiles.d /etc/udev /etc/update-motd.d";

/// These directories hold the files of many programs. The service may get a directory below them.
const SHARED_DIRECTORIES: &str = "/home /root /opt /var/lib /var/log /var/spool /usr/share /usr/local/lib \
    /etc/default /etc/sysconfig /etc/ssl/certs /etc/ssl/private";

/// The user and group of the service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Account {
    pub user: u32,
    pub group: u32,
}

impl Account {
    /// Whether the account has these permission bits on `path`, which exists and is no symbolic link.
    pub fn has(self, bits: u16, path: &Path, found: &Metadata) -> bool {
        let list = AccessList::of_path(path, found.mode());
        list.permissions_of((self.user, self.group), (found.uid(), found.gid())) & bits == bits
    }

    /// Whether the account can put something else in place of root's entries in `directory`.
    pub fn can_replace_entries_of(self, directory: &Path) -> bool {
        const STICKY: u32 = 0o1000;
        let can_replace = |found: Metadata| {
            found.uid() == self.user || found.mode() & STICKY == 0 && self.has(WRITE, directory, &found)
        };
        fs::symlink_metadata(directory).is_ok_and(can_replace)
    }
}

/// A symbolic link that another user than root may have placed.
#[derive(Debug)]
pub(super) struct UntrustedLink(pub PathBuf);

/// Returns the absolute path without symbolic links. The path need not exist. The service's working directory is `/`.
pub(super) fn resolve(path: &Path, account: Account) -> Result<PathBuf, UntrustedLink> {
    let mut real = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut parts = rest.components();
        let Some(part) = parts.next() else { return Ok(real) };
        let mut after = parts.as_path().to_owned();
        match part {
            Component::RootDir => real = "/".into(),
            Component::ParentDir => _ = real.pop(),
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => match (real.join(name), fs::read_link(real.join(name))) {
                (next, Err(_)) => real = next,
                (link, Ok(target)) => {
                    links += 1;
                    let is_of_root = fs::symlink_metadata(&link).is_ok_and(|found| found.uid() == 0);
                    if !is_of_root || account.can_replace_entries_of(&real) || links > LINKS_MAX {
                        return Err(UntrustedLink(link));
                    }
                    after = target.join(after);
                }
            },
        }
        rest = after;
    }
}

/// Whether the service must never write in `directory`, which is resolved.
pub(super) fn is_protected(directory: &Path) -> bool {
    let real = |name: &str| fs::canonicalize(name).unwrap_or_else(|_| name.into());
    let is_above = |name: &str| Path::new(name).starts_with(directory) || real(name).starts_with(directory);
    SYSTEM_DIRECTORIES.split(' ').any(|name| is_above(name) || directory.starts_with(real(name)))
        || SHARED_DIRECTORIES.split(' ').any(is_above)
        || directory.iter().any(|name| name == ".ssh" || name == ".gnupg")
}

/// Opens a resolved directory, and fails if it has come to contain a symbolic link. Creates missing directories if
/// `creates` is set. Also returns whether the last one is new.
pub(super) fn open_directory(path: &Path, creates: bool) -> io::Result<(File, bool)> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(0o755);
    let mut directory = File::open("/")?;
    let mut is_new = false;
    for name in path.iter().skip(1) {
        is_new = creates && matches!(openat(&directory, name, flags, mode), Err(Errno::NOENT));
        if is_new {
            mkdirat(&directory, name, mode)?;
            directory.sync_all()?;
        }
        directory = openat(&directory, name, flags, mode)?.into();
        if is_new {
            // The mode must not depend on the caller's umask.
            fchmod(&directory, mode)?;
        }
    }
    Ok((directory, is_new))
}

/// Fails if the service can add a configuration file, or can change one through a link. The sandbox protects the files
/// that the service owns inside the directory, because no grant makes it writable.
pub(super) fn require_config_of_root(account: Account) -> Result<(), GrantError> {
    let writable = |path: &Path| GrantError::WritableConfig(path.to_owned());
    let directory = resolve(Path::new(SERVICE_CONFIG_DIR), account).map_err(|link| writable(&link.0))?;
    if account.can_replace_entries_of(&directory) {
        return Err(writable(&directory));
    }
    let links = fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_config = |path: &PathBuf| {
        path.extension().is_some_and(|it| it.eq_ignore_ascii_case("hcl") || it.eq_ignore_ascii_case("json"))
    };
    for link in links.filter(is_config) {
        let file = resolve(&link, account).map_err(|link| writable(&link.0))?;
        let is_changeable = file.ancestors().skip(1).any(|above| account.can_replace_entries_of(above))
            || fs::metadata(&file).is_ok_and(|found| account.has(WRITE, &file, &found));
        if file != link && is_changeable {
            return Err(writable(&file));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_protected_if_it_holds_the_service_or_many_programs() {
        for path in ["/", "/etc", "/etc/lictor.d/sub", "/etc/systemd", "/usr", "/usr/bin", "/var", "/var/log", "/run"] {
            assert!(is_protected(Path::new(path)), "{path}");
        }
        for path in ["/etc/profile.d", "/etc/cron.d", "/etc/sudoers.d", "/etc/default", "/opt", "/home/op/.ssh"] {
            assert!(is_protected(Path::new(path)), "{path}");
        }
        assert!(is_protected(Path::new("/home/op/.ssh/config.d")));
        for path in ["/etc/nginx", "/etc/lictor", "/etc/systemd/network", "/var/log/lictor", "/srv", "/home/op/out"] {
            assert!(!is_protected(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_link_in_a_directory_of_the_service_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("/etc/cron.d", top.join("link")).unwrap();
        let account = Account { user: top.metadata().unwrap().uid(), group: 0 };
        assert_eq!(resolve(&top.join("link/file"), account).unwrap_err().0, top.join("link"));
        assert_eq!(resolve(&top.join("new/../other/./file"), account).unwrap(), top.join("other/file"));
        assert!(open_directory(&top.join("link"), true).is_err());
    }
}
