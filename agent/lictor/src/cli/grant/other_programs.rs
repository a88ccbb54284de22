//! Recognizes the directories on which other programs of the host rely, from their configuration. Changes nothing.
//!
//! The service's entry in an access control list shows as the group's permission to write, so 755 reads as 775.
//! Programs that check the mode then refuse to work. A `RuntimeDirectory` even changes the owner at each start.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use agent_runtime::durable_file::read_bounded;

use super::paths::Account;

const UNIT_DIRECTORIES: &str = "/etc/systemd/system /run/systemd/system /run/systemd/transient /run/systemd/generator \
    /usr/local/lib/systemd/system /usr/lib/systemd/system /lib/systemd/system";

const TMPFILES_DIRECTORIES: &str = "/etc/tmpfiles.d /run/tmpfiles.d /usr/local/lib/tmpfiles.d /usr/lib/tmpfiles.d";

/// sshd checks the mode of each directory above these paths.
const SSHD_PATH_KEYWORDS: [&str; 5] = [
    "authorizedkeysfile",
    "authorizedkeyscommand",
    "authorizedprincipalsfile",
    "authorizedprincipalscommand",
    "chrootdirectory",
];

/// Returns why an existing, resolved directory must not appear to be writable for its group.
pub(super) fn objection_to_access_list(directory: &Path, found: &Metadata, account: Account) -> Option<&'static str> {
    let any_file =
        |paths: &str, names: fn(&str, &Path) -> bool| files_in(paths).any(|(_, text)| names(&text, directory));
    let is_of_other = |entry: fs::DirEntry| entry.metadata().is_ok_and(|found| found.uid() != account.user);
    let has_files_of_others = || fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(is_of_other));
    // Accounts from a directory service are not in `/etc/passwd`.
    let looks_like_home = directory.parent() == Some(Path::new("/home")) && found.uid() != 0 || has_ssh_keys(directory);
    if looks_like_home || any_file("/etc/passwd", passwd_has_home_in) {
        Some("it is or contains a home directory, whose user sshd would then refuse")
    } else if any_file("/etc/ssh/sshd_config /etc/ssh/sshd_config.d", sshd_checks) {
        Some("the configuration of sshd names a path in it, so sshd would then refuse logins")
    } else if directory.join("PG_VERSION").exists() {
        Some("it holds the data of PostgreSQL, which would then refuse to start")
    } else if directory.starts_with("/var/log") && has_files_of_others()
        || found.gid() != 0 && any_file("/etc/logrotate.conf /etc/logrotate.d", logrotate_checks)
    {
        Some("it holds the logs of another program")
    } else {
        None
    }
}

/// What creates a directory below `/run`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Creator {
    /// The program that this file configures.
    Other(PathBuf),
    /// An entry in `tmpfiles.d`, which makes the user `lictor` its owner.
    TmpfilesForService,
}

/// Finds the creator of a resolved directory below `/run`, which need not exist.
pub(super) fn creator_of(directory: &Path) -> Option<Creator> {
    let of_unit = |(file, text): (PathBuf, String)| {
        let unit = unit_of(&file).filter(|unit| *unit != "lictor.service")?;
        unit_uses(unit, &text, directory).then(|| Creator::Other(file.clone()))
    };
    let of_tmpfiles = |(file, text): (PathBuf, String)| match tmpfiles_owner(&text, directory)? {
        "lictor" => Some(Creator::TmpfilesForService),
        _ => Some(Creator::Other(file)),
    };
    files_in(UNIT_DIRECTORIES).find_map(of_unit).or_else(|| files_in(TMPFILES_DIRECTORIES).find_map(of_tmpfiles))
}

/// Reads the listed files, those in the listed directories, and their drop-ins.
fn files_in(paths: &str) -> impl Iterator<Item = (PathBuf, String)> {
    let entries = |path: PathBuf| match fs::read_dir(&path) {
        Ok(entries) => Vec::from_iter(entries.flatten().map(|entry| entry.path())),
        Err(_) => vec![path],
    };
    let is_read = |path: &PathBuf| path.is_file() || path.extension().is_some_and(|extension| extension == "d");
    let files = paths.split(' ').map(PathBuf::from).flat_map(entries).filter(is_read).flat_map(entries);
    files.filter(|file| file.is_file()).filter_map(|file| {
        let text = String::from_utf8_lossy(&read_bounded(&file).ok()?).into_owned();
        Some((file, text))
    })
}

fn has_ssh_keys(directory: &Path) -> bool {
    fs::symlink_metadata(directory.join(".ssh")).is_ok()
}

/// Whether an account that can log in has its home at or below `directory`.
fn passwd_has_home_in(text: &str, directory: &Path) -> bool {
    text.lines().any(|line| {
        let [.., home, shell] = Vec::from_iter(line.split(':'))[..] else { return false };
        let has_shell = !["/nologin", "/false"].iter().any(|name| shell.ends_with(name));
        fs::canonicalize(home).is_ok_and(|home| home.starts_with(directory) && (has_shell || has_ssh_keys(&home)))
    })
}

fn sshd_checks(text: &str, directory: &Path) -> bool {
    text.lines().any(|line| {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        let keyword = words.next().unwrap_or_default().to_ascii_lowercase();
        // The further words of a command are its arguments.
        let mut paths = words.take(if keyword.ends_with("command") { 1 } else { usize::MAX });
        SSHD_PATH_KEYWORDS.contains(&&*keyword) && paths.any(|path| is_at_or_below(Path::new(path), directory))
    })
}

/// Without `su`, logrotate skips the logs in a directory that another group than root can write.
fn logrotate_checks(text: &str, directory: &Path) -> bool {
    let lines = || text.lines().map(|line| line.trim_start_matches([' ', '\t', '"']));
    let mut logs = lines().filter(|line| line.starts_with('/')).flat_map(|line| line.split([' ', '\t', '"', '{']));
    !lines().any(|line| line.starts_with("su ")) && logs.any(|log| Path::new(log).parent() == Some(directory))
}

/// The name of the unit that a unit file or a drop-in configures.
fn unit_of(file: &Path) -> Option<&str> {
    let directory = file.parent()?.file_name()?.to_str()?;
    directory.strip_suffix(".d").or(file.file_name()?.to_str())
}

/// Whether a unit keeps its files in `directory`, or systemd removes `directory` together with the unit's own.
fn unit_uses(unit: &str, text: &str, directory: &Path) -> bool {
    let prefix = unit.split(['@', '.']).next().unwrap_or_default();
    let expand =
        |value: &str| value.trim_matches('"').replace("%p", prefix).replace("%N", prefix).replace("%t", "/run");
    let is_own_directory = |value: &str| {
        let name = expand(value.split(':').next().unwrap_or_default());
        let own = Path::new("/run").join(&name);
        // A name that starts with the instance would match every directory.
        !name.starts_with('%') && (is_at_or_below(&own, directory) || is_inside(directory, &own))
    };
    text.lines().filter_map(|line| line.split_once('=')).any(|(key, value)| match key.trim() {
        "RuntimeDirectory" => value.split_whitespace().any(is_own_directory),
        "PIDFile" | "ListenStream" | "ListenDatagram" => without_var(&expand(value.trim())).parent() == Some(directory),
        _ => false,
    })
}

/// The owner that a file of `tmpfiles.d` gives to `directory` or to a directory in it.
fn tmpfiles_owner<'a>(text: &'a str, directory: &Path) -> Option<&'a str> {
    let owner_in = |line: &'a str| {
        let mut fields = line.split_whitespace();
        fields.next().filter(|kind| kind.starts_with(['d', 'D']))?;
        let path = without_var(&fields.next()?.replace("%t", "/run"));
        path.starts_with(directory).then(|| fields.nth(1).unwrap_or("root"))
    };
    text.lines().find_map(owner_in)
}

/// `/var/run` is a link to `/run`.
fn without_var(path: &str) -> PathBuf {
    path.strip_prefix("/var").filter(|rest| rest.starts_with("/run/")).unwrap_or(path).into()
}

/// Whether `pattern` can name `directory` or a path in it. A `%` stands for the rest of a name.
fn is_at_or_below(pattern: &Path, directory: &Path) -> bool {
    pattern.iter().count() >= directory.iter().count() && have_same_start(pattern, directory)
}

/// Whether `directory` is in a directory that `pattern` can name.
fn is_inside(directory: &Path, pattern: &Path) -> bool {
    directory.iter().count() > pattern.iter().count() && have_same_start(pattern, directory)
}

fn have_same_start(pattern: &Path, path: &Path) -> bool {
    pattern.is_absolute()
        && pattern.iter().zip(path).all(|(wanted, name)| match wanted.to_string_lossy().split_once('%') {
            Some((start, _)) => name.to_string_lossy().starts_with(start),
            None => wanted == name,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns those of the space-separated directories for which `is_named` holds.
    fn select(directories: &str, is_named: impl Fn(&Path) -> bool) -> String {
        Vec::from_iter(directories.split(' ').filter(|directory| is_named(Path::new(directory)))).join(" ")
    }

    #[test]
    fn sshd_checks_every_directory_above_its_paths() {
        let text = "# ChrootDirectory /a\nAuthorizedKeysFile %h/.ssh/keys /keys/%u\n\
            \tchrootdirectory \"/srv/sftp/%u\"\nAuthorizedKeysCommand /opt/bin/keys /b\nBanner /c/banner";
        let checked = select("/a /b /c /keys /opt/bin /srv /srv/sftp/op /srv/sftp/op/in /srv/www", |directory| {
            sshd_checks(text, directory)
        });
        assert_eq!(checked, "/keys /opt/bin /srv /srv/sftp/op");
    }

    #[test]
    fn only_the_home_of_an_account_that_can_log_in_counts() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        let home = top.join("home");
        fs::create_dir(&home).unwrap();
        let counts = |shell: &str, directory: &Path| {
            passwd_has_home_in(&format!("git:x:900:900::{}:{shell}", home.display()), directory)
        };
        assert_eq!([&top, &home, &home.join("out")].map(|directory| counts("/bin/sh", directory)), [true, true, false]);
        assert!(!counts("/usr/sbin/nologin", &home));
        fs::create_dir(home.join(".ssh")).unwrap();
        assert!(counts("/usr/sbin/nologin", &home));
    }

    #[test]
    fn logrotate_checks_the_directories_of_its_logs_unless_it_changes_its_user() {
        let text = "/srv/a/*.log \"/srv/b/x.log\" {\n  daily\n}";
        assert_eq!(select("/srv /srv/a /srv/b", |directory| logrotate_checks(text, directory)), "/srv/a /srv/b");
        assert!(!logrotate_checks(&text.replace("daily", "su app app"), Path::new("/srv/a")));
    }

    #[test]
    fn a_unit_uses_its_runtime_directories_and_those_of_its_sockets() {
        let text = "RuntimeDirectory=%p db/main:link web-%i %i\n#RuntimeDirectory=old\nPIDFile=/var/run/pid/app.pid";
        let all = "/run/app /run/app/in /run/apps /run/db /run/db/other /run/web-1 /run/old /run/pid /run/lictor";
        let used = select(all, |directory| unit_uses("app@.service", text, directory));
        assert_eq!(used, "/run/app /run/app/in /run/db /run/web-1 /run/pid");
    }

    #[test]
    fn tmpfiles_name_the_owner_of_a_directory() {
        let text = "d /run/lock 1777 root root\nD! /var/run/app/keys\nd /run/own 0750 lictor app\nx /run/other";
        let owners =
            ["/run/lock/own", "/run/app", "/run/own", "/run/other"].map(|it| tmpfiles_owner(text, it.as_ref()));
        assert_eq!(owners, [None, Some("root"), Some("lictor"), None]);
    }
}
