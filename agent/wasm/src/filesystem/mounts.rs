//! The granted files and directories, which a plugin sees as WASI preopens.
//!
//! WASI does not follow a symlink out of a granted directory. In sysfs, however, the entries of a device list such as
//! `/sys/class/hwmon` are all symlinks into `/sys/devices`. Each such entry is therefore a mount of its own. Links
//! inside a device, such as `subsystem` and `device`, lead to other devices and remain blocked.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::{DirectoryGrant, Grants};

/// The maximum number of devices that one run sees in sysfs directories such as `/sys/class/hwmon`.
const SYSFS_DEVICES_MAX: usize = 256;

/// What a preopen stands for.
#[derive(Clone)]
pub(super) enum Mount {
    Directory(PathBuf),
    /// WASI can only preopen directories. This one has the file's name, so that a guest's C library asks it for `.`.
    File(PathBuf),
    /// The root of all other paths. Without it, the C library would report them as missing, without telling the host.
    Denied,
}

/// Returns each mount with its path in the guest. Reads only sysfs, which does not block.
pub(super) fn list(grants: &Grants, reports_denials: bool) -> Vec<(Mount, String)> {
    let mut mounts = Vec::new();
    let mut devices_left = SYSFS_DEVICES_MAX;
    for DirectoryGrant { host, guest } in &grants.directories {
        let devices = is_sysfs_device_directory(host).then(|| fs::read_dir(host));
        // A host without devices of a class has no such directory, and one configuration must fit all hosts of a fleet.
        if matches!(&devices, Some(Err(error)) if error.kind() == io::ErrorKind::NotFound) {
            continue;
        }
        mounts.push((Mount::Directory(host.clone()), guest.clone()));
        let devices = devices.into_iter().flatten().flatten().flatten().filter(|entry| entry.path().is_dir());
        for device in devices.take(devices_left) {
            let guest = Path::new(guest).join(device.file_name());
            mounts.push((Mount::Directory(device.path()), guest.display().to_string()));
            devices_left -= 1;
        }
    }
    mounts.extend(grants.files.iter().map(|path| (Mount::File(path.clone()), path.display().to_string())));
    if reports_denials && mounts.iter().all(|(_, guest)| Path::new(guest).parent().is_some()) {
        mounts.push((Mount::Denied, "/".to_owned()));
    }
    mounts
}

/// Whether the kernel fills this directory with symlinks to devices.
fn is_sysfs_device_directory(path: &Path) -> bool {
    let parts: Vec<_> = path.iter().map(|part| part.to_str().unwrap_or_default()).collect();
    matches!(parts[..], ["/", "sys", "class", _] | ["/", "sys", "bus", _, "devices"] | ["/", "sys", "block"])
}

/// Opens a granted directory. Blocks.
pub(super) fn open_directory(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Opens a granted file, with `access` as either `RDONLY` or `PATH`. Blocks.
pub(super) fn open_file(path: &Path, access: OFlags) -> io::Result<File> {
    let denied = |reason| Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    let entry = path.symlink_metadata()?;
    // A service could otherwise replace its own log with a link to the agent's keys.
    let links = match entry.is_symlink() {
        true if [0, rustix::process::geteuid().as_raw()].contains(&entry.uid()) => OFlags::empty(),
        true => return denied("it is a symbolic link of another user, so grant its target"),
        false => OFlags::NOFOLLOW,
    };
    // The type is checked before and after, because opening a device can have side effects.
    if path.metadata()?.is_file() {
        let flags = access | links | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        if file.metadata()?.is_file() {
            return Ok(file);
        }
    }
    denied("it is not a regular file")
}
