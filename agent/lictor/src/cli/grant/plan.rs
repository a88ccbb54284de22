//! Decides which grants meet the needs of a configuration on this host. Reads the file system, and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use agent_daemon::config::needs::{Need, Needs, UnitAction};
use agent_runtime::accounts::{look_up_group_id, look_up_group_name, look_up_user_id};
use agent_runtime::unit_sandbox::{HOME_DIRECTORIES, TEMPORARY_DIRECTORIES};

use super::access_list::AccessList;
use super::installed::Record;
use super::other_programs::{self, Creator};
use super::paths::{self, Account, READ, SEARCH, UntrustedLink, WRITE};
use super::systemctl;

/// The directories in which the packaged unit can already write.
const WRITABLE_DIRECTORIES: [&str; 3] = ["/var/lib/lictor", "/var/lib/lictor-files", "/dev/shm"];

/// The drivers of a serial port that is not plugged in yet.
const PLUGGABLE_SERIAL_DRIVERS: [&str; 2] = ["ttyUSB", "ttyACM"];

/// The groups of people start here. The service joins none of them to read a file.
const FIRST_PERSONAL_GROUP: u32 = 1000;

/// Something that the service is permitted. Displays as a clause that can follow "to".
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grant {
    DataDirectory(PathBuf),
    Write(PathBuf),
    /// A directory below `/run`, which systemd creates at each boot.
    RuntimeDirectory(PathBuf),
    SeeHome,
    SeeTemporary,
    WriteTemporary,
    SeeProcesses,
    Group(String),
    SetFileGroup,
    SetFileOwner,
    OpenDirectories,
    RawSockets,
    SerialDriver(String),
    Unit(UnitAction),
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grant::DataDirectory(path) => write!(f, "keep its data in {}", path.display()),
            Grant::Write(path) | Grant::RuntimeDirectory(path) => write!(f, "write in {}", path.display()),
            Grant::SeeHome => f.write_str("see /home, /root and /run/user, read-only"),
            Grant::SeeTemporary => f.write_str("see the host's /tmp and /var/tmp"),
            Grant::WriteTemporary => f.write_str("write in the host's /tmp and /var/tmp"),
            Grant::SeeProcesses => f.write_str("see the processes of other users"),
            Grant::Group(name) if name == "docker" => {
                f.write_str("be in the group docker, which is equivalent to root")
            }
            Grant::Group(name) => write!(f, "be in the group {name}"),
            Grant::SetFileGroup => f.write_str("set the group of its files"),
            Grant::SetFileOwner => f.write_str("set the owner of any file in its writable directories"),
            Grant::OpenDirectories => f.write_str("create directories that other users can enter"),
            Grant::RawSockets => f.write_str("send pings, with CAP_NET_RAW"),
            Grant::SerialDriver(name) => write!(f, "open the serial ports of the driver {name}"),
            Grant::Unit(action) => write!(f, "run `systemctl {action}`"),
        }
    }
}

/// The grants for one configuration. The default has none.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Each grant, with the settings that need it.
    pub grants: BTreeMap<Grant, BTreeSet<String>>,
    /// The needs that must not or cannot be granted, each with its remedy.
    pub refusals: BTreeSet<String>,
    /// The needs that the permissions of someone else's files deny, each with its remedy.
    warnings: BTreeSet<String>,
    /// Whether the agent needs one of those to start.
    pub keeps_agent_from_starting: bool,
}

impl Plan {
    pub fn new(needs: &Needs, account: Account) -> Plan {
        let mut plan = Plan::default();
        for (need, setting) in &needs.0 {
            Planner { plan: &mut plan, account, setting }.meet(need);
        }
        // Programs lose their private `/tmp` when the service sees the host's.
        if plan.grants.contains_key(&Grant::SeeTemporary) {
            for (_, setting) in needs.0.iter().filter(|(need, _)| *need == Need::Programs) {
                Planner { plan: &mut plan, account, setting }.grant(Grant::WriteTemporary);
            }
        }
        plan
    }

    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.refusals.iter().chain(&self.warnings)
    }
}

/// Plans for the needs of one setting.
struct Planner<'a> {
    plan: &'a mut Plan,
    account: Account,
    setting: &'a str,
}

impl Planner<'_> {
    fn meet(&mut self, need: &Need) {
        match need {
            Need::DataDirectory(path) => {
                let is_granted = self.resolve(path).is_some_and(|real| self.write_in(real, Grant::DataDirectory));
                self.plan.keeps_agent_from_starting |= !is_granted;
            }
            Need::WriteDirectory(path) => _ = self.resolve(path).map(|real| self.write_in(real, Grant::Write)),
            Need::WriteFile(path) => {
                let directory =
                    |real: PathBuf| if real.is_dir() { Some(real) } else { real.parent().map(Path::to_owned) };
                self.resolve(path).and_then(directory).map(|real| self.write_in(real, Grant::Write));
            }
            Need::ReplaceFile(path) => match self.reader_that_would_lose(path) {
                Some((field, name)) => self.refuse(format!(
                    "the {field} {name} could no longer read {} after the service has replaced it. Set {field} = \
                     {name:?} in the template block",
                    path.display()
                )),
                None => self.meet(&Need::WriteFile(path.clone())),
            },
            Need::Load(path) => self.plan.keeps_agent_from_starting |= !self.reach(path, READ),
            Need::Read(path) => _ = self.reach(path, READ),
            Need::See(path) => _ = self.see(path),
            Need::Socket(path) if path.ends_with("docker.sock") && !path.exists() => self.join_any_of(&["docker"]),
            Need::Socket(path) => _ = self.reach(path, WRITE),
            Need::SerialPort(path) => self.open_serial_port(path),
            Need::Ping if may_use_ping_sockets(self.account.group) => {}
            Need::Ping => self.grant(Grant::RawSockets),
            Need::Processes => self.grant(Grant::SeeProcesses),
            Need::OpenDirectories => self.grant(Grant::OpenDirectories),
            Need::FileGroup(name) => self.set_file_group(name),
            Need::FileOwner(name) => {
                self.grant(Grant::SetFileGroup);
                if look_up_user_id(name) != Ok(Some(self.account.user)) {
                    self.grant(Grant::SetFileOwner);
                }
            }
            Need::Programs => {}
            Need::WholeHost => {
                [Grant::SeeHome, Grant::SeeTemporary, Grant::SeeProcesses].into_iter().for_each(|it| self.grant(it));
            }
            Need::Root(command) => self.warn(format!(
                "`{command}` needs root, but runs as the user lictor. Write the command as `systemctl reload UNIT`"
            )),
            Need::Unit(action) => self.grant(Grant::Unit(action.clone())),
            Need::UnitWithoutPath(action) => self.warn(format!(
                "to let the service run `systemctl {action}`, write the command without sudo and without a directory"
            )),
        }
    }

    fn grant(&mut self, grant: Grant) {
        self.plan.grants.entry(grant).or_default().insert(self.setting.to_owned());
    }

    fn refuse(&mut self, message: String) {
        self.plan.refusals.insert(format!("{}: {message}", self.setting));
    }

    fn warn(&mut self, message: String) {
        self.plan.warnings.insert(format!("{}: {message}", self.setting));
    }

    fn resolve(&mut self, path: &Path) -> Option<PathBuf> {
        let account = self.account;
        let refuse = |UntrustedLink(link)| {
            self.refuse(format!(
                "{} is a link that another user than root can change: name its target",
                link.display()
            ));
        };
        paths::resolve(path, account).map_err(refuse).ok()
    }

    /// The owner or group of an existing file that not everybody can read. A new file belongs to the service.
    fn reader_that_would_lose(&self, path: &Path) -> Option<(&'static str, String)> {
        let found = fs::metadata(path).ok().filter(|found| found.is_file() && found.mode() & 0o004 == 0)?;
        if ![0, self.account.user].contains(&found.uid()) {
            return Some(("user", found.uid().to_string()));
        }
        let is_other_group = ![0, self.account.group].contains(&found.gid()) && found.mode() & 0o040 != 0;
        let group = look_up_group_name(found.gid()).unwrap_or_else(|| found.gid().to_string());
        (is_other_group && found.uid() == 0).then_some(("group", group))
    }

    /// Shows the host's file system at `path`. Returns the resolved path, unless it has a link that root cannot trust.
    fn see(&mut self, path: &Path) -> Option<PathBuf> {
        let real = paths::resolve(path, self.account).ok();
        let is_below = |tops: &[&str]| {
            real.iter().map(PathBuf::as_path).chain([path]).any(|it| tops.iter().any(|top| it.starts_with(top)))
        };
        if is_below(&HOME_DIRECTORIES) {
            self.grant(Grant::SeeHome);
        }
        if is_below(&TEMPORARY_DIRECTORIES) {
            self.grant(Grant::SeeTemporary);
        }
        real
    }

    /// Returns false if the service will not be able to write in `directory`, which is resolved.
    fn write_in(&mut self, directory: PathBuf, grant: fn(PathBuf) -> Grant) -> bool {
        let is_below = |tops: &[&str]| tops.iter().any(|top| directory.starts_with(top));
        if is_below(&WRITABLE_DIRECTORIES) {
            return true;
        }
        let grant = match self.grant_to_write_in(grant(directory.clone()), &directory) {
            Ok(grant) => grant,
            // The operator's own drop-in can permit more.
            Err(_) if systemctl::unit_can_write_in(&directory) => return true,
            Err(obstacle) => {
                self.refuse(format!(
                    "the service must not write in {}, because {obstacle}. Use a directory of its own, and if \
                     necessary link to the file there",
                    directory.display()
                ));
                return false;
            }
        };
        self.see(&directory);
        if is_below(&TEMPORARY_DIRECTORIES) {
            self.grant(Grant::WriteTemporary);
        }
        self.grant(grant);
        directory.parent().is_none_or(|parent| self.reach(parent, SEARCH))
    }

    /// Returns `wanted` or the grant that replaces it, or else why the service must not write in `directory`.
    fn grant_to_write_in(&self, wanted: Grant, directory: &Path) -> Result<Grant, String> {
        if paths::is_protected(directory) {
            return Err("it holds the files of the system or of other programs".to_owned());
        }
        if directory.to_str().is_none_or(|it| it.contains(|c: char| c.is_control() || "\"'\\$:".contains(c))) {
            return Err("a unit file cannot name it".to_owned());
        }
        let found = fs::symlink_metadata(directory).ok();
        if directory.starts_with("/run") {
            return self.grant_below_run(wanted, directory, found.as_ref());
        }
        let Some(found) = found else { return Ok(wanted) };
        let mut list = AccessList::of_path(directory, found.mode());
        if Record::read().has_changed_access_list(directory) {
            list = list.without_user(self.account.user);
        }
        if list.permissions_of((self.account.user, self.account.group), (found.uid(), found.gid())) & WRITE != 0 {
            return Ok(wanted);
        }
        // PostgreSQL, Tor and others refuse to start if such a directory has permissions for a group.
        if list.is_private() && found.uid() != 0 && !matches!(wanted, Grant::DataDirectory(_)) {
            return Err("it is the private directory of another user".to_owned());
        }
        let objection = other_programs::objection_to_access_list(directory, &found, self.account);
        objection.map_or(Ok(wanted), |cause| Err(cause.to_owned()))
    }

    /// `/run` is empty after a boot, so the directory may be missing only because its program is stopped.
    fn grant_below_run(&self, wanted: Grant, directory: &Path, found: Option<&Metadata>) -> Result<Grant, String> {
        let is_own = found.is_some_and(|found| found.uid() == self.account.user);
        let is_writable = found.is_some_and(|found| self.account.has(WRITE, directory, found));
        let is_of_other_user =
            |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| ![0, self.account.user].contains(&found.uid()));
        match other_programs::creator_of(directory) {
            _ if is_writable && !is_own => Ok(wanted),
            Some(Creator::Other(file)) => Err(format!("it belongs to another program, as {} declares", file.display())),
            Some(Creator::TmpfilesForService) => Ok(wanted),
            None if found.is_some() && !is_own || directory.ancestors().any(is_of_other_user) => {
                Err("another program creates it anew at each boot".to_owned())
            }
            None => Ok(Grant::RuntimeDirectory(directory.to_owned())),
        }
    }

    /// Gives the service these permission bits on `path` and the way to it, by joining groups of the system. Returns
    /// false if that is not enough. What does not exist yet is assumed to be accessible.
    fn reach(&mut self, path: &Path, bits: u16) -> bool {
        let Some(real) = self.see(path) else { return true };
        let steps = real.ancestors().map(|step| (step, if step == real { bits } else { SEARCH }));
        let mut groups = Vec::new();
        for (step, bits) in Vec::from_iter(steps).into_iter().rev() {
            let Ok(found) = fs::symlink_metadata(step) else { break };
            // systemd lets the service read its own credentials.
            if self.account.has(bits, step, &found) || step.starts_with("/run/credentials") {
                continue;
            }
            match self.system_group_with(bits, step, &found) {
                Some(group) => groups.push(group),
                None => {
                    let path = path.display();
                    let step = step.display();
                    self.warn(format!("the user lictor cannot use {path}: let it access {step}, with chgrp and chmod"));
                    return false;
                }
            }
        }
        groups.into_iter().for_each(|group| self.grant(Grant::Group(group)));
        true
    }

    fn system_group_with(&self, bits: u16, path: &Path, found: &Metadata) -> Option<String> {
        // Docker's installer often creates its group among those of people.
        let name =
            look_up_group_name(found.gid()).filter(|name| found.gid() < FIRST_PERSONAL_GROUP || name == "docker")?;
        (found.gid() != 0 && Account { group: found.gid(), ..self.account }.has(bits, path, found)).then_some(name)
    }

    fn join_any_of(&mut self, names: &[&str]) {
        if let Some(name) = names.iter().find(|name| look_up_group_id(name).is_ok()) {
            self.grant(Grant::Group((*name).to_owned()));
        }
    }

    fn open_serial_port(&mut self, path: &Path) {
        let device = fs::metadata(path).ok().filter(|found| found.file_type().is_char_device());
        match device.and_then(|device| driver_of(rustix::fs::major(device.rdev()))) {
            Some(driver) => {
                self.grant(Grant::SerialDriver(driver));
                self.reach(path, READ | WRITE);
            }
            None => {
                PLUGGABLE_SERIAL_DRIVERS
                    .iter()
                    .for_each(|driver| self.grant(Grant::SerialDriver((*driver).to_owned())));
                self.join_any_of(&["dialout", "uucp"]);
            }
        }
    }

    fn set_file_group(&mut self, name: &str) {
        self.grant(Grant::SetFileGroup);
        match look_up_group_id(name).map(|id| id.map(|id| (id, look_up_group_name(id)))) {
            Ok(Some((id, _))) if id == self.account.group => {}
            // Membership in root's group would open far more than the ability to give files away.
            Ok(Some((0, _) | (_, None))) => self.grant(Grant::SetFileOwner),
            Ok(Some((_, Some(name)))) => self.grant(Grant::Group(name)),
            Ok(None) | Err(_) => self.refuse(format!("there is no group {name:?}: create it")),
        }
    }
}

/// Whether the group can send pings without a capability.
fn may_use_ping_sockets(group: u32) -> bool {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ping_group_range").unwrap_or_default();
    let limits = Vec::from_iter(text.split_whitespace().filter_map(|limit| limit.parse::<u32>().ok()));
    matches!(limits[..], [first, last] if (first..=last).contains(&group))
}

/// The name of the serial driver that has this major number. Other drivers can share the number.
fn driver_of(major: u32) -> Option<String> {
    let devices = fs::read_to_string("/proc/devices").ok()?;
    let drivers = devices.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.trim().split_once(' '));
    let names = drivers.filter(|(number, _)| number.parse() == Ok(major)).map(|(_, name)| name);
    names.filter(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')).last().map(str::to_owned)
}
