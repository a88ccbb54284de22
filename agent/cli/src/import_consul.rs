//! `import-consul`: reads a Consul snapshot, imports it with `writer`, and reports skipped records.

mod catalog;
mod earlier_import;
mod keys;
mod preconditions;
mod steps;
mod writer;

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use agent_api::snapshot::archive;
use agent_compat::duration;
use agent_compat::go::format_time;
use agent_compat::goflag::FlagSpec;
use agent_core::consul_snapshot::{ConsulState, read};
use agent_core::migration::progress::EarlierImport;

use super::client::{Call, Client};
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use super::options::RequestScope;
use super::progress::Progress;
use super::{snapshot, table};
use writer::Report;

/// The maximum size of the snapshot's state, in bytes.
const STATE_BYTES_MAX: u64 = 8 << 30;

/// A migration takes minutes, so an older snapshot was probably saved before the writes were paused.
const OUTDATED_AFTER: Duration = Duration::from_secs(15 * 60);

const IMPORT_PATH: &str = "/v1/operator/import";
const ANNOUNCE_PATH: &str = "/v1/operator/import/announce";

/// The response of [`IMPORT_PATH`].
#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Destination {
    /// Whether the servers wait for this import.
    pending: bool,
    /// Whether the datacenter gets its global records from a primary datacenter.
    secondary: bool,
    /// The node IDs of the agents that run lictor.
    #[serde(rename = "MemberIDs")]
    member_ids: BTreeSet<String>,
    earlier: Option<EarlierImport>,
}

/// The command, without its function. The binary adds that, because a dry run needs a server.
pub const COMMAND: Command = Command {
    name: "import-consul",
    synopsis: "Import a Consul snapshot",
    arguments: "[options] FILE",
    about: "Imports a file from `consul snapshot save`: keys, sessions, the catalog, ACLs, prepared queries,\n\
        config entries, intentions and the mesh CA. Updates existing records and lists skipped records.\n\
        A second run continues an interrupted import, and keeps later changes.\n\
        Servers that were started on Consul's data directory answer requests only after the import.\n\
        Exits with 1 if the servers rejected a record.",
    examples: &["import-consul -dry-run backup.snap", "import-consul backup.snap"],
    http: RequestScope::Servers,
    flags: &[
        FlagSpec::value(
            "config-dir",
            "path",
            "With -dry-run, use the limits of the server configuration in this directory or file.",
        )
        .repeated(),
        FlagSpec::bool(
            "dry-run",
            "Import into a temporary server in memory, to show what would be imported and rejected.",
        ),
        FlagSpec::bool("expect", "Import nothing yet, and make new servers answer requests only after the import."),
        FlagSpec::bool("finish", "Import nothing more, and let the servers answer with the data that they have."),
        FlagSpec::bool(
            "force",
            "Repeat an earlier import, although that overwrites newer values and brings deleted records back.",
        ),
    ],
    ..COMMAND_DEFAULTS
};

/// Runs the command against the servers that `client` reaches.
///
/// # Errors
/// The import failed or was incomplete.
pub fn run(run: &mut Invocation, client: &Client) -> Result<(), Failure> {
    if run.flags.bool("expect") {
        if !run.args().is_empty() || run.flags.bool("dry-run") || run.flags.bool("finish") {
            return Err(Failure::new("-expect cannot be combined with a file, -dry-run or -finish"));
        }
        let response = client.send_expecting_200(Call::new("PUT", ANNOUNCE_PATH));
        response.map_err(|error| Failure::new(format!("Error announcing the import: {error}")))?;
        run.print_line("The servers now wait for the import.");
        return Ok(());
    }
    if run.flags.bool("finish") {
        if !run.args().is_empty() || run.flags.bool("dry-run") {
            return Err(Failure::new("-finish cannot be combined with a file or -dry-run"));
        }
        finish(client)?;
        run.print_line("The servers now answer requests.");
        return Ok(());
    }
    let file = snapshot::file_argument(run)?;
    let (progress, line) = Progress::start_drawing();
    let (id, saved) = read_consul_snapshot(progress.track_file_read("Reading", &snapshot::open(&file)?))
        .map_err(|reason| Failure::new(format!("Error reading {file}: {reason}")))?;
    drop(line);
    run.eprint_line(&describe_age(&id, UNIX_EPOCH.elapsed().unwrap_or_default()));
    let is_dry = run.flags.bool("dry-run");
    let (progress, line) = Progress::start_drawing();
    let (destination, report) = import(client, (&id, &saved), run.flags.bool("force"), &progress)?;
    drop(line);
    if report.is_repetition {
        run.print_line(
            "This snapshot has been imported already. Nothing was written. To overwrite later changes, use -force.",
        );
        return Ok(());
    }
    for (reason, names) in &saved.skipped {
        let names: BTreeSet<&String> = names.iter().filter(|name| !name.is_empty()).collect();
        names.iter().for_each(|name| run.eprint_line(&format!("Skipped ({reason}): {name:?}")));
    }
    report.remarks.iter().chain(&report.rejected).for_each(|remark| run.eprint_line(remark));
    run.print_line(&format_import_summary(&saved));
    if !report.rejected.is_empty() {
        let count = report.rejected.len();
        if is_dry {
            return Err(Failure::new(format!(
                "Nothing was written. The servers would reject {count} record(s). If they have other limits than the \
                 defaults, use -config-dir."
            )));
        }
        let remedy = match destination.pending {
            true => {
                "The servers answer no requests yet. Remove the cause and import again, or run \
                 `lictor import-consul -finish` to go on without these records."
            }
            false => "Recreate them manually.",
        };
        return Err(Failure::new(format!("The import finished, but {count} record(s) were rejected. {remedy}")));
    }
    run.print_line(if is_dry { "\nNothing was written." } else { "\nImported." });
    Ok(())
}

/// The ID of a snapshot ends with the time at which it was saved, in Unix milliseconds.
fn saved_at_ms(id: &str) -> Option<u64> {
    id.rsplit('-').next()?.parse().ok()
}

fn describe_age(id: &str, now: Duration) -> String {
    let Some(saved_ms) = saved_at_ms(id) else {
        return "Warning: the age of the snapshot is unknown.".to_owned();
    };
    let age = now.saturating_sub(Duration::from_millis(saved_ms));
    let text = duration::format_ms(age.as_secs() * 1000);
    if age < OUTDATED_AFTER {
        return format!("The snapshot is {text} old.");
    }
    let time = format_time(saved_ms.cast_signed(), "2006-01-02 15:04");
    format!("Warning: the snapshot is {text} old. It lacks what Consul has stored or deleted since {time} UTC.")
}

fn import(
    client: &Client,
    (id, saved): (&str, &ConsulState),
    force: bool,
    progress: &Progress,
) -> Result<(Destination, Report), Failure> {
    let failed = |error: String| Failure::new(format!("Error starting the import: {error}"));
    preconditions::wait_for_acls(client, progress).map_err(failed)?;
    let response = client.send(Call::get(IMPORT_PATH)).map_err(failed)?;
    let hint = match response.status {
        403 => {
            "\nThe new servers do not know Consul's tokens yet. Use acl.tokens.initial_management, or a token from \
             `lictor acl bootstrap`."
        }
        _ => "",
    };
    let destination: Destination = response.json().map_err(|error| failed(format!("{error}{hint}")))?;
    let report = writer::import(client, (id, saved), force, &destination, progress).map_err(Failure::new)?;
    if report.rejected.is_empty() {
        finish(client)?;
    }
    Ok((destination, report))
}

fn finish(client: &Client) -> Result<(), Failure> {
    let response = client.send_expecting_200(Call::new("PUT", IMPORT_PATH));
    response.map(drop).map_err(|error| Failure::new(format!("Error finishing the import: {error}")))
}

/// Returns the ID and the content of a snapshot.
fn read_consul_snapshot(file: impl std::io::Read) -> Result<(String, ConsulState), String> {
    let archive = archive::scan(file, |state, size| {
        if size > STATE_BYTES_MAX {
            return Err(format!(
                "the snapshot is too large to import ({size} bytes of state; the limit is {STATE_BYTES_MAX})"
            ));
        }
        let mut bytes = Vec::new();
        state.read_to_end(&mut bytes).map(|_| bytes).map_err(|error| error.to_string())
    })?;
    if archive.is_ours() {
        return Err("this is a lictor snapshot, not a Consul snapshot: use `lictor snapshot restore`".to_owned());
    }
    Ok((json_field_text(&archive.meta, "ID"), read(&archive.state?).map_err(|error| error.to_string())?))
}

fn format_import_summary(saved: &ConsulState) -> String {
    let count = |part: &str| saved.registrations.iter().filter(|registration| registration.get(part).is_some()).count();
    let nodes: BTreeSet<&str> = saved.registrations.iter().filter_map(|found| found["Node"].as_str()).collect();
    let found = [
        ("keys", saved.keys.len()),
        ("sessions", saved.sessions.len()),
        ("nodes", nodes.len()),
        ("services", count("Service")),
        ("checks", count("Check")),
        ("policies", saved.policies.len()),
        ("roles", saved.roles.len()),
        ("tokens", saved.tokens.len()),
        ("auth methods", saved.auth_methods.len()),
        ("binding rules", saved.binding_rules.len()),
        ("prepared queries", saved.queries.len()),
        ("configuration entries", saved.entries.len()),
        ("intentions", saved.intentions.len()),
        ("mesh CA", usize::from(saved.mesh_ca.is_some())),
    ];
    let left_out = saved.skipped.iter().map(|(what, names)| (format!("left out: {what}"), names.len().to_string()));
    let rows: Vec<_> =
        found.into_iter().map(|(what, count)| (what.to_owned(), count.to_string())).chain(left_out).collect();
    table::format_pairs(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outdated_snapshot_causes_a_warning() {
        let after = |seconds: u64| describe_age("2-17-1700000000000", Duration::from_secs(1_700_000_000 + seconds));
        assert_eq!(after(90), "The snapshot is 1m30s old.");
        let warning = after(86_400);
        assert!(warning.starts_with("Warning: the snapshot is 24h0m0s old") && warning.contains("2023-11-14 22:13"));
    }
}
