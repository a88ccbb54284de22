//! `operator raft verify`: checks the data directory of a stopped agent, and salvages a damaged log.

use std::fs::File;
use std::path::PathBuf;

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_compat::goflag::FlagSpec;
use agent_local::persist::RecordStore;
use agent_local::persist::adoption::own_directory;
use agent_raft::disk::open::has_log;
use agent_raft::disk::verify::{DirectoryInspector, Finding, SalvageReport};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator raft verify",
    synopsis: "Check a stopped agent's data for damage",
    about: ABOUT,
    examples: &[
        "operator raft verify -data-dir=/var/lib/lictor",
        "operator raft verify -data-dir=/var/lib/lictor -salvage",
    ],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::value("data-dir", "path", "The data directory of the stopped agent."),
        FlagSpec::bool("salvage", "Repair the Raft log by discarding the first damaged entry and all later entries."),
    ],
    run: Some(verify),
    ..COMMAND_DEFAULTS
}];

const ABOUT: &str = "\
Verifies the data directory of a stopped agent: the Raft data, node ID, keys,
certificates, tokens, registrations and plugins. Exits with status 1 on damage.
For a damaged Raft log, shows what -salvage would keep and lose. Nothing is
changed without -salvage. Run the command as the user that the agent runs as.

-salvage keeps the snapshot and the log up to the first lost entry, and renames
the damaged files to raft/damaged.*. If the cluster has a leader, -salvage is
not needed: the server fetches the data from the leader when it starts.";

const ROLLBACK_WARNING: &str =
    "Warning  -salvage undoes all writes after the last intact entry, so ACL tokens that were deleted
         after that entry work again. If the ACL bootstrap is undone,
         a new one needs a reset file. If the built-in CA is lost, all agents need new invitations.
         If you have a backup that is newer than the last intact entry, restore that backup instead.";

fn verification_failure(reason: impl std::fmt::Display) -> Failure {
    Failure::new(format!("could not verify the data directory: {reason}"))
}

fn verify(run: &mut Invocation) -> Result<(), Failure> {
    let data_dir = run.flags.last("data-dir").filter(|path| !path.is_empty()).map(PathBuf::from);
    let data_dir = data_dir.map(own_directory).ok_or_else(|| verification_failure("-data-dir is required"))?;
    let is_server =
        has_log(&data_dir).map_err(|error| verification_failure(format!("{}: {error}", data_dir.display())))?;
    let inspection =
        is_server.then(|| DirectoryInspector::open(&data_dir)).transpose().map_err(verification_failure)?;
    let local = RecordStore::new(&data_dir).verify();
    let raft = match &inspection {
        Some(inspection) => inspection.verify().map_err(verification_failure)?,
        None if local.is_empty() => {
            return Err(verification_failure(format!("{} has no agent data: check -data-dir", data_dir.display())));
        }
        None => vec![(
            data_dir.join("raft"),
            Finding::Warning("no Raft log was found; this is normal on a client agent".to_owned()),
        )],
    };
    for (file, finding) in raft.iter().chain(&local) {
        run.print_line(&match finding {
            Finding::Intact => format!("ok       {}", file.display()),
            Finding::Warning(why) => format!("warning  {}: {why}", file.display()),
            Finding::Damaged(why) => format!("DAMAGED  {}: {why}", file.display()),
        });
    }
    let is_damaged = |(_, finding): &(PathBuf, Finding)| matches!(finding, Finding::Damaged(_));
    if let Some(inspection) = inspection.filter(|_| raft.iter().any(is_damaged)) {
        if run.flags.bool("salvage") {
            // Write the marker first, so that a power cut cannot leave a salvaged log without it.
            let marker = data_dir.join(agent_core::acl::enforcement::SALVAGED_MARKER_FILE);
            let written = File::create(&marker).and_then(|_| File::open(&data_dir)?.sync_all());
            written.map_err(|error| Failure::new(format!("could not write {}: {error}", marker.display())))?;
        }
        salvage(run, &inspection)?;
    }
    if local.iter().any(is_damaged) {
        return Err(Failure::new("Files outside raft/ are damaged (listed above). -salvage does not repair them."));
    }
    Ok(())
}

fn salvage(run: &mut Invocation, inspection: &DirectoryInspector) -> Result<(), Failure> {
    let apply = run.flags.bool("salvage");
    let SalvageReport { kept, kept_until_ms, lost, has_other_voters } =
        inspection.salvage(apply).map_err(|error| Failure::new(format!("could not salvage the Raft log: {error}")))?;
    let Some((term, index)) = kept else {
        return Err(Failure::new(
            "Nothing can be salvaged. Start with an empty data directory, and rejoin the cluster or restore a snapshot.",
        ));
    };
    let time = kept_until_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms.try_into().ok()?).ok());
    let time = time.map(|time| format!(", written at {time}")).unwrap_or_default();
    run.print_line(&format!("\nIntact   up to term {term}, index {index}{time}"));
    run.print_line(&match lost {
        Some((first, last)) => format!("Lost     at least {} log entries, index {first} to {last}", last - first + 1),
        None => {
            "Lost     an unknown number of log entries: the log cannot be read beyond the last intact entry".to_owned()
        }
    });
    run.print_line(ROLLBACK_WARNING);
    let next = match (apply, has_other_voters) {
        (false, false) => Err("Nothing was changed. Run this again with -salvage to keep the intact part."),
        (false, true) => {
            Err("Nothing was changed. If the cluster has a leader, start this server: it fetches the data from the \
             leader.\nUse -salvage only if the cluster cannot elect a leader.")
        }
        (true, false) => Ok("\nSalvaged. Start the server."),
        (true, true) => Ok("\nSalvaged. This server does not vote until it has caught up with a leader.\n\
                            If the cluster cannot elect a leader, run `lictor operator raft recover`."),
    };
    run.print_line(next.map_err(Failure::new)?);
    Ok(())
}
