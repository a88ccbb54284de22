//! The text of the unit files for a plan.
//!
//! The service cannot reload other units itself, and polkit is missing on small hosts. So a socket unit runs a script as
//! root, which knows only the granted calls. The service reaches it through a `systemctl` of its own, early in `PATH`.

use std::collections::BTreeSet;
use std::path::Path;

use agent_core::digest::Digest;
use agent_daemon::config::needs::{JOB_OPTIONS, UnitAction};

use super::plan::{Grant, Plan};

pub(super) const UNIT_DIRECTORY: &str = "/etc/systemd/system";

/// The directory of drop-ins, in which systemd reads only `.conf` files.
pub(super) const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/lictor.service.d";

/// The name sorts before the operator's drop-ins, so that those override it.
pub(super) const DROP_IN: &str = "/etc/systemd/system/lictor.service.d/00-grant.conf";

/// The directory with the service's own `systemctl`.
pub(super) const COMMAND_DIRECTORY: &str = "/etc/systemd/system/lictor.service.d/bin";

pub(super) const SOCKET_UNIT: &str = "lictor-systemctl.socket";
pub(super) const SOCKET: &str = "/run/lictor-systemctl.sock";
const SCRIPT: &str = "/etc/systemd/system/lictor.service.d/granted-systemctl";

/// The script's response to a call that is not granted. Otherwise its last line is the exit code.
pub(super) const NOT_GRANTED: &str = "not granted";

/// The exit code of `systemd-hook systemctl` for such a call. A lictor that lacks the command exits with it too, so the
/// service's `systemctl` still works after a rollback.
pub(super) const NOT_GRANTED_EXIT_CODE: u8 = 127;

/// The variable in which the service's `systemctl` passes its arguments.
pub(super) const ARGUMENTS_VARIABLE: &str = "LICTOR_SYSTEMCTL";

/// The variable by which a running agent's sandbox is recognized.
pub(super) const MARK_VARIABLE: &str = "LICTOR_GRANTS";

const HEADER: &str =
    "# Written by `lictor grant`, which overwrites any change. For your own, use `systemctl edit lictor`.\n";

/// Returns each file that `grant` owns, with its text, or `None` if the plan does not need the file. `search_path` is the
/// `PATH` that systemd gives to services.
pub(super) fn files(plan: &Plan, search_path: &str) -> Vec<(String, Option<String>)> {
    let script = script(plan);
    let if_units = |text: String| script.as_ref().map(|_| format!("{HEADER}{text}"));
    let socket = format!(
        "[Unit]\nDescription=lictor: requests to reload units\n\n[Socket]\nListenStream={SOCKET}\nSocketGroup=lictor\n\
         SocketMode=0660\nRemoveOnStop=yes\nAccept=yes\nMaxConnections=16\nTriggerLimitIntervalSec=0\n"
    );
    let service = format!(
        "[Unit]\nDescription=lictor: reload a unit\nCollectMode=inactive-or-failed\n\n[Service]\n\
         ExecStart=/bin/sh {SCRIPT}\nStandardInput=socket\nRuntimeMaxSec=600\nMemoryMax=32M\nNoNewPrivileges=yes\n"
    );
    let (unit, mut settings) = sandbox_settings(plan);
    settings.extend(sandbox_mark(plan).map(|mark| format!("Environment={MARK_VARIABLE}={mark}")));
    settings.extend(script.as_ref().map(|_| format!("Environment=\"PATH={COMMAND_DIRECTORY}:{search_path}\"")));
    let section = |lines: BTreeSet<String>| String::from_iter(lines.iter().map(|line| format!("{line}\n")));
    let drop_in =
        (!settings.is_empty()).then(|| format!("{HEADER}[Unit]\n{}\n[Service]\n{}", section(unit), section(settings)));
    let command = format!(
        "#!/bin/sh\n{HEADER}{ARGUMENTS_VARIABLE}=\"$*\" lictor systemd-hook systemctl >&2 2>/dev/null\nstatus=$?\n\
         [ \"$status\" = {NOT_GRANTED_EXIT_CODE} ] || exit \"$status\"\nPATH='{search_path}'\nexec systemctl \"$@\"\n"
    );
    vec![
        (format!("{COMMAND_DIRECTORY}/systemctl"), script.as_ref().map(|_| command)),
        (format!("{UNIT_DIRECTORY}/{SOCKET_UNIT}"), if_units(socket)),
        (format!("{UNIT_DIRECTORY}/lictor-systemctl@.service"), if_units(service)),
        (SCRIPT.to_owned(), script),
        (DROP_IN.to_owned(), drop_in),
    ]
}

/// Identifies the sandbox of a plan, which changes only when the agent restarts. `None` is that of the packaged unit.
pub(super) fn sandbox_mark(plan: &Plan) -> Option<String> {
    let (unit, service) = sandbox_settings(plan);
    let text = String::from_iter(unit.into_iter().chain(service));
    (!text.is_empty()).then(|| Digest::of(text.as_bytes()).hex()[..16].to_owned())
}

pub(super) fn controls_units(plan: &Plan) -> bool {
    plan.grants.keys().any(|grant| matches!(grant, Grant::Unit(_)))
}

fn script(plan: &Plan) -> Option<String> {
    let case = |grant: &Grant| match grant {
        Grant::Unit(action) => Some(cases_of(action)),
        _ => None,
    };
    let cases = String::from_iter(plan.grants.keys().filter_map(case));
    controls_units(plan)
        .then(|| format!("{HEADER}read -r request\ncase $request in\n{cases}*) echo '{NOT_GRANTED}' ;;\nesac\n"))
}

/// The script's lines for one granted call, with each combination of the options.
fn cases_of(action: &UnitAction) -> String {
    let [first, second] = JOB_OPTIONS;
    let requests = [&[][..], &[first], &[second], &[first, second]].map(|options| request_line(action, options));
    String::from_iter(requests.map(|call| format!("'{call}') systemctl {call} </dev/null 2>&1; echo \"$?\" ;;\n")))
}

/// The request to the script for a call, with those [`JOB_OPTIONS`] that are among its `arguments`.
pub(super) fn request_line(action: &UnitAction, arguments: &[&str]) -> String {
    let options = JOB_OPTIONS.iter().filter(|option| arguments.contains(option));
    options.fold(action.to_string(), |line, option| format!("{line} {option}"))
}

/// The lines of the sections `[Unit]` and `[Service]`.
fn sandbox_settings(plan: &Plan) -> (BTreeSet<String>, BTreeSet<String>) {
    let mut unit = BTreeSet::new();
    let mut service = BTreeSet::new();
    for grant in plan.grants.keys() {
        let (for_unit, for_service) = settings_of(grant);
        unit.extend(for_unit.lines().map(str::to_owned));
        service.extend(for_service.lines().map(str::to_owned));
    }
    (unit, service)
}

fn settings_of(grant: &Grant) -> (String, String) {
    let text = |path: &Path| path.display().to_string().replace('%', "%%");
    let capabilities = |names: &str| format!("CapabilityBoundingSet={names}\nAmbientCapabilities={names}");
    let of_service = |lines: String| (String::new(), lines);
    match grant {
        Grant::DataDirectory(path) => {
            let path = text(path);
            // As in the packaged unit, but only if the service owns the directory, which may otherwise be shared.
            let take_over = format!(
                "ExecStartPre=-+/bin/sh -c '[ \"$$(stat -c %%U \"$$0\")\" != lictor ] || chown -hR --from=root lictor:lictor \"$$0\"' \"{path}\""
            );
            (format!("RequiresMountsFor=\"{path}\""), format!("ReadWritePaths=\"-{path}\"\n{take_over}"))
        }
        Grant::Write(path) => of_service(format!("ReadWritePaths=\"-{}\"", text(path))),
        Grant::RuntimeDirectory(path) => {
            let below = text(path.strip_prefix("/run").unwrap_or(path));
            of_service(format!("RuntimeDirectory=\"{below}\"\nRuntimeDirectoryPreserve=yes"))
        }
        Grant::SeeHome => of_service("ProtectHome=read-only".into()),
        Grant::SeeTemporary => of_service("PrivateTmp=no".into()),
        Grant::WriteTemporary => of_service("ReadWritePaths=-/tmp -/var/tmp".into()),
        Grant::SeeProcesses => of_service("ProtectProc=default".into()),
        Grant::Group(name) if name == "docker" => ("After=docker.socket".into(), "SupplementaryGroups=docker".into()),
        Grant::Group(name) => of_service(format!("SupplementaryGroups={name}")),
        Grant::SetFileGroup => of_service("SystemCallFilter=@chown".into()),
        Grant::SetFileOwner => of_service(capabilities("CAP_CHOWN CAP_FOWNER")),
        Grant::OpenDirectories => of_service("UMask=0022".into()),
        Grant::RawSockets => of_service(capabilities("CAP_NET_RAW")),
        Grant::SerialDriver(name) => {
            // `DeviceAllow` applies only to the drivers that are loaded when the service starts.
            let modules = "modprobe@usbserial.service modprobe@cdc_acm.service";
            let service = format!("PrivateDevices=no\nDevicePolicy=closed\nDeviceAllow=char-{name} rw");
            (format!("Wants={modules}\nAfter={modules}"), service)
        }
        Grant::Unit(_) => (format!("Wants={SOCKET_UNIT}\nAfter={SOCKET_UNIT}"), String::new()),
    }
}
