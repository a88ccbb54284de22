//! `operator raft verify`: checks the Raft data of a stopped server, and salvages a damaged log.

use agent_cli::command::{BASE, Command, Failure, Invocation};
use agent_cli::options::Http;
use agent_compat::goflag::FlagSpec;
use agent_raft::disk::verify::{Finding, Inspection, Salvage};

use super::raft_recover::data_dir;

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator raft verify",
    synopsis: "Check a stopped server's data for damage",
    about: ABOUT,
    examples: &[
        "operator raft verify -data-dir=/var/lib/lictor",
        "operator raft verify -data-dir=/var/lib/lictor -salvage",
    ],
    http: Http::No,
    flags: &[
        FlagSpec::value("data-dir", "path", "The data directory of the stopped server."),
        FlagSpec::bool("salvage", "Replace a damaged log with its intact prefix."),
    ],
    run: Some(verify),
    ..BASE
}];

const ABOUT: &str = "\
Verifies the checksums of a stopped server's Raft data. If the data is damaged,
shows what -salvage would keep and lose, and exits with status 1. Nothing is
changed without -salvage. Run the command as the user that the agent runs as.

-salvage keeps the snapshot and the log up to the first lost entry, and renames
the damaged files to raft/damaged.*. A server whose cluster has a leader does
not need it: that server repairs itself when it starts.";

fn failed(reason: impl std::fmt::Display) -> Failure {
    Failure::new(format!("could not verify: {reason}"))
}

fn verify(run: &mut Invocation) -> Result<(), Failure> {
    let inspection = Inspection::open(&data_dir(run).map_err(failed)?).map_err(failed)?;
    let findings = inspection.verify().map_err(failed)?;
    for (file, finding) in &findings {
        run.line(&match finding {
            Finding::Intact => format!("ok       {}", file.display()),
            Finding::Warning(why) => format!("warning  {}: {why}", file.display()),
            Finding::Damaged(why) => format!("DAMAGED  {}: {why}", file.display()),
        });
    }
    if findings.iter().any(|(_, finding)| matches!(finding, Finding::Damaged(_))) {
        return salvage(run, &inspection);
    }
    Ok(())
}

fn salvage(run: &mut Invocation, inspection: &Inspection) -> Result<(), Failure> {
    let apply = run.flags.bool("salvage");
    let Salvage { kept, kept_until_ms, lost, has_other_voters } =
        inspection.salvage(apply).map_err(|error| Failure::new(format!("could not salvage: {error}")))?;
    let Some((term, index)) = kept else {
        return Err(Failure::new(
            "Nothing can be salvaged. Start with an empty data directory, and rejoin the cluster or restore a snapshot.",
        ));
    };
    let time = kept_until_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms.try_into().ok()?).ok());
    let time = time.map(|time| format!(", written at {time}")).unwrap_or_default();
    run.line(&format!("\nIntact   up to term {term}, index {index}{time}"));
    run.line(&match lost {
        Some((first, last)) => format!("Lost     at least {} log entries, index {first} to {last}", last - first + 1),
        None => "Lost     no later entry was found; any that existed are lost".to_owned(),
    });
    let next = match (apply, has_other_voters) {
        (false, false) => Err("Nothing was changed. Run this again with -salvage to keep the intact part."),
        (false, true) => {
            Err("Nothing was changed. Use -salvage only if this server cannot repair itself from a leader.")
        }
        (true, false) => Ok("\nSalvaged. Start the server."),
        (true, true) => Ok("\nSalvaged. This server does not vote until it has caught up with a leader.\n\
                            If the cluster cannot elect one, run `lictor operator raft recover`."),
    };
    run.line(next.map_err(Failure::new)?);
    Ok(())
}
