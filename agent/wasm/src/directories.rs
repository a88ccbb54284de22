//! Opens the directories of `allow.directories` for a run. This blocks.
//!
//! WASI does not follow a symlink out of a granted directory. In sysfs, however, the entries of a device list such as
//! `/sys/class/hwmon` are all symlinks into `/sys/devices`. Each such entry is therefore opened as a directory of its
//! own. Links inside a device, such as `subsystem` and `device`, lead to other devices and remain blocked.

use std::fs;
use std::path::Path;

use wasmtime_wasi::{FsPerms, WasiCtxBuilder};

use crate::capability::describe_io_error;
use crate::{DirectoryGrant, Failure, FailureKind};

/// The maximum number of devices that one run opens from sysfs directories such as `/sys/class/hwmon`. Each device
/// takes a file descriptor.
const SYSFS_DEVICES_MAX: usize = 256;

pub(crate) fn preopen_directories(
    mut wasi: WasiCtxBuilder,
    directories: &[DirectoryGrant],
) -> Result<WasiCtxBuilder, Failure> {
    let mut devices_left = SYSFS_DEVICES_MAX;
    for DirectoryGrant { host, guest } in directories {
        let devices = is_sysfs_device_directory(host).then(|| fs::read_dir(host));
        // Skip a missing device list: a host without devices of that class has no such directory, and one configuration
        // must work on all hosts of a fleet.
        if matches!(&devices, Some(Err(error)) if error.kind() == std::io::ErrorKind::NotFound) {
            continue;
        }
        wasi.preopened_dir(host, guest, FsPerms::ReadOnly).map_err(|error| {
            let (path, cause) = (host.display(), error.root_cause());
            let cause = cause.downcast_ref().map_or_else(|| cause.to_string(), describe_io_error);
            FailureKind::NotStarted(format!("could not open {path}, which is listed in allow.directories: {cause}"))
        })?;
        for entry in devices.into_iter().flatten().flatten().flatten().take(devices_left) {
            let guest = Path::new(guest).join(entry.file_name());
            // Ignore errors: some entries are plain files, and a device can be unplugged at any time.
            if wasi.preopened_dir(entry.path(), guest.to_string_lossy(), FsPerms::ReadOnly).is_ok() {
                devices_left -= 1;
            }
        }
    }
    Ok(wasi)
}

/// Whether the kernel fills this directory with symlinks to devices.
fn is_sysfs_device_directory(path: &Path) -> bool {
    let parts: Vec<_> = path.iter().map(|part| part.to_str().unwrap_or_default()).collect();
    matches!(parts[..], ["/", "sys", "class", _] | ["/", "sys", "bus", _, "devices"] | ["/", "sys", "block"])
}
