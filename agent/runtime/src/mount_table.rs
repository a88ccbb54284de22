//! The mounts of this process, and which of them systemd's sandbox has added. See `proc_pid_mountinfo(5)`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The directories on which systemd can mount an empty tmpfs, for `ProtectHome`, `PrivateTmp` and `PrivateDevices`.
const REPLACEABLE_DIRECTORIES: [&str; 6] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp", "/dev"];

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount point.
    pub path: PathBuf,
    /// The type, such as `ext4`.
    pub file_system: String,
    /// Whether the file system rejects writes, wherever it is mounted.
    pub is_read_only: bool,
    /// Whether this mount point rejects writes, although others of the same file system may accept them.
    pub is_mounted_read_only: bool,
    /// What has created the mount.
    pub origin: MountOrigin,
}

/// What has created a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountOrigin {
    /// The host has this mount too.
    Host,
    /// The sandbox has mounted a directory on itself, to make it read-only or writable. The content is the host's.
    SandboxPermission,
    /// The sandbox has put a directory of the same file system in place of the host's, as `PrivateTmp` does.
    SandboxPrivate,
    /// The sandbox has put something else in place of the host's file or directory.
    SandboxSubstitute,
}

/// The mounts that this process can reach, in the order in which they were mounted. The default is an empty table.
#[derive(Debug, Default)]
pub struct MountTable {
    mounts: Vec<Mount>,
    is_sandboxed: bool,
}

/// A line of `mountinfo`. The source is left out, because that of a network share can contain a password.
struct Line<'a> {
    id: &'a str,
    parent: &'a str,
    device: &'a str,
    /// The directory of the file system that is mounted.
    root: String,
    /// Whether the mount follows one in another namespace.
    is_propagated: bool,
    mount: Mount,
}

impl MountTable {
    /// Reads this process's table. The kernel generates it from memory, so this does not block.
    ///
    /// # Errors
    /// `/proc` is not mounted, or the table has an unknown format.
    pub fn read() -> io::Result<MountTable> {
        let bytes = std::fs::read("/proc/self/mountinfo")?;
        MountTable::parse(&String::from_utf8_lossy(&bytes)).ok_or_else(|| io::Error::other("its format is unknown"))
    }

    /// Parses the content of `/proc/ID/mountinfo`.
    pub fn parse(mountinfo: &str) -> Option<MountTable> {
        let lines: Vec<Line<'_>> = mountinfo.lines().map(Line::parse).collect::<Option<_>>()?;
        let is_sandboxed = lines
            .iter()
            .any(|line| line.is_inaccessible() || line.is_private() || line.root.contains("/systemd/propagate/"));
        let by_id: BTreeMap<&str, &Line<'_>> = lines.iter().map(|line| (line.id, line)).collect();
        let receives_mounts = lines.iter().any(|line| line.mount.path == Path::new("/") && line.is_propagated);
        let origin = |line: &Line<'_>| match by_id.get(line.parent) {
            _ if !is_sandboxed => MountOrigin::Host,
            _ if line.is_private() => MountOrigin::SandboxPrivate,
            _ if line.is_inaccessible() || receives_mounts && line.is_own_tmpfs() => MountOrigin::SandboxSubstitute,
            Some(parent) if line.id != parent.id && line.shows_same_files_as(parent) => MountOrigin::SandboxPermission,
            _ => MountOrigin::Host,
        };
        // A later mount on a directory above a mount point has the same parent, and hides it.
        let children = lines.iter().filter(|line| line.id != line.parent);
        let places: BTreeSet<(&str, &Path)> = children.map(|line| (line.parent, &*line.mount.path)).collect();
        let is_hidden =
            |line: &Line<'_>| line.mount.path.ancestors().skip(1).any(|up| places.contains(&(line.parent, up)));
        let reachable = lines.iter().filter(|line| !is_hidden(line));
        let mounts = reachable.map(|line| Mount { origin: origin(line), ..line.mount.clone() }).collect();
        Some(MountTable { mounts, is_sandboxed })
    }

    /// Whether systemd runs this process in a mount namespace of its own.
    pub fn is_sandboxed(&self) -> bool {
        self.is_sandboxed
    }

    /// The mount that holds `path`, which must be absolute and without symbolic links.
    pub fn containing(&self, path: &Path) -> Option<&Mount> {
        let above = self.mounts.iter().filter(|mount| path.starts_with(&mount.path));
        above.max_by_key(|mount| mount.path.as_os_str().len())
    }

    fn missing_mount_point(&self, fstab: &str, path: &Path) -> Option<PathBuf> {
        let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
        let listed = entries.filter_map(|line| Some(PathBuf::from(unescape(line.split_whitespace().nth(1)?))));
        let innermost =
            listed.filter(|point| path.starts_with(point)).max_by_key(|point| point.components().count())?;
        let mounted = self.topmost().into_iter().rfind(|mount| path.starts_with(&mount.path))?;
        let is_missing = !mounted.path.starts_with(&innermost) || mounted.file_system == "autofs";
        is_missing.then_some(innermost)
    }

    /// The topmost mount at each mount point, without those that stay on the same file system. Sorted by path.
    pub fn topmost(&self) -> Vec<&Mount> {
        let mounts = self
            .mounts
            .iter()
            .filter(|mount| matches!(mount.origin, MountOrigin::Host | MountOrigin::SandboxSubstitute));
        BTreeMap::from_iter(mounts.map(|mount| (&mount.path, mount))).into_values().collect()
    }
}

/// Returns the mount point that `/etc/fstab` lists for `path`, if nothing is mounted there. `path` must be absolute and
/// without symbolic links. Blocks.
pub fn missing_mount_point(path: &Path) -> Option<PathBuf> {
    let fstab = std::fs::read("/etc/fstab").ok()?;
    MountTable::read().ok()?.missing_mount_point(&String::from_utf8_lossy(&fstab), path)
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Option<Line<'a>> {
        let (mount_point, file_system) = line.split_once(" - ")?;
        let fields = Vec::from_iter(mount_point.split(' '));
        let [id, parent, device, root, path, mount_options, ref tags @ ..] = fields[..] else { return None };
        let mut fields = file_system.split(' ');
        let file_system = fields.next()?.to_owned();
        let options = fields.nth(1)?;
        let mount = Mount {
            path: unescape(path).into(),
            file_system,
            // After an error, ext4 keeps `rw`. From Linux 6.15 on, it adds one of the other two options.
            is_read_only: options.split(',').any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown")),
            is_mounted_read_only: mount_options.split(',').any(|option| option == "ro"),
            origin: MountOrigin::Host,
        };
        let is_propagated = tags.iter().any(|tag| tag.starts_with("master:"));
        Some(Line { id, parent, device, root: unescape(root), is_propagated, mount })
    }

    fn is_inaccessible(&self) -> bool {
        // In a container, systemd takes these nodes from `/run/host`.
        self.root.contains("/systemd/inaccessible/") || self.root.contains("/host/inaccessible/")
    }

    fn is_private(&self) -> bool {
        self.root.contains("/systemd-private-")
    }

    fn is_own_tmpfs(&self) -> bool {
        let is_replaceable = REPLACEABLE_DIRECTORIES.iter().any(|directory| self.mount.path == Path::new(directory));
        is_replaceable && self.mount.file_system == "tmpfs" && !self.is_propagated
    }

    fn shows_same_files_as(&self, parent: &Line<'_>) -> bool {
        let below = self.mount.path.strip_prefix(&parent.mount.path);
        self.device == parent.device
            && below.is_ok_and(|below| Path::new(&parent.root).join(below) == Path::new(&self.root))
    }
}

fn unescape(field: &str) -> String {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
    escapes.iter().fold(field.to_owned(), |text, (escape, character)| text.replace(escape, character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_read_only_only_if_its_file_system_is() {
        let table = MountTable::parse(
            "1 0 8:1 / / ro shared:1 - ext4 /dev/sda1 rw,errors=remount-ro\n\
             2 1 8:2 / /a\\040b rw - autofs systemd-1 rw\n\
             3 2 8:2 / /a\\040b rw - vfat /dev/sda2 ro\n\
             5 1 8:4 / /data/hidden rw - ext4 /dev/sda4 rw\n\
             4 1 8:3 / /data rw - ext4 /dev/sda3 rw,emergency_ro\n\
             6 1 8:1 /opt /opt rw - ext4 /dev/sda1 rw\n",
        );
        let table = table.unwrap();
        let found =
            table.topmost().into_iter().map(|it| (it.path.to_str().unwrap(), &*it.file_system, it.is_read_only));
        let expected = [("/", "ext4", false), ("/a b", "vfat", true), ("/data", "ext4", true), ("/opt", "ext4", false)];
        assert_eq!((Vec::from_iter(found), table.is_sandboxed()), (expected.to_vec(), false));
    }

    #[test]
    fn the_mounts_of_the_sandbox_are_told_from_those_of_the_host() {
        let table = MountTable::parse(
            "1 0 8:1 /@ / ro shared:9 master:1 - btrfs /dev/sda1 rw\n\
             2 1 0:20 / /run ro master:2 - tmpfs tmpfs rw\n\
             3 1 0:20 /systemd/inaccessible/dir /root ro master:2 - tmpfs tmpfs rw\n\
             4 1 0:21 / /tmp rw master:3 - tmpfs tmpfs rw\n\
             5 4 0:21 /systemd-private-1-lictor.service-x/tmp /tmp rw master:3 - tmpfs tmpfs rw\n\
             6 1 0:30 / /home ro shared:8 - tmpfs tmpfs rw\n\
             7 6 8:2 /op /home/op ro master:4 - ext4 /dev/sda2 rw\n\
             8 1 8:1 /@/var/lib/lictor /var/lib/lictor rw master:1 - btrfs /dev/sda1 rw\n\
             9 1 8:1 /@srv /srv ro master:5 - btrfs /dev/sda1 rw\n",
        );
        let table = table.unwrap();
        for (path, expected) in [
            ("/root/.ssh", MountOrigin::SandboxSubstitute),
            ("/tmp/alarm", MountOrigin::SandboxPrivate),
            ("/home/other", MountOrigin::SandboxSubstitute),
            ("/home/op/file", MountOrigin::Host),
            ("/var/lib/lictor/raft", MountOrigin::SandboxPermission),
            ("/srv", MountOrigin::Host),
            ("/tmpfiles", MountOrigin::Host),
        ] {
            assert_eq!(table.containing(Path::new(path)).unwrap().origin, expected, "{path}");
        }
        assert!(table.topmost().iter().all(|mount| mount.path != Path::new("/var/lib/lictor")));
    }

    #[test]
    fn a_path_is_not_mounted_if_fstab_lists_a_deeper_mount_point_than_the_kernel() {
        let table = MountTable::parse("1 1 8:1 / / rw - ext4 a rw\n2 1 8:2 / /var rw - ext4 b rw\n").unwrap();
        let fstab =
            "a / ext4\nb /var/ ext4\nc\t/my\\040data ext4 nofail\n # d /old ext4\ne none swap\nf /var/log ext4\n";
        for (path, missing) in [
            ("/", None),
            ("/var/lib", None),
            ("/old", None),
            ("/my data2", None),
            ("/my data", Some("/my data")),
            ("/my data/db", Some("/my data")),
            ("/var/log", Some("/var/log")),
        ] {
            assert_eq!(table.missing_mount_point(fstab, Path::new(path)), missing.map(PathBuf::from), "{path}");
        }
    }
}
