//! `snapshot`: saves, restores and inspects snapshots of the server state.

mod inspect;

use std::fs::File;
use std::io;
use std::path::Path;

use agent_api::snapshot::archive;
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_runtime::draft_file::DraftFile;

use super::client::{Call, Client};
use super::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
    too_many_arguments_error,
};
use super::options::RequestScope;
use super::progress::Progress;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "snapshot",
        synopsis: "Save, restore and inspect snapshots",
        about: "A snapshot is a backup of all server state, including keys, services, sessions and tokens.",
        examples: &["snapshot save backup.snap", "snapshot restore backup.snap", "snapshot inspect backup.snap"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "snapshot save",
        synopsis: "Save the state of the servers to a file",
        arguments: "[options] FILE",
        about: "Saves all server state to a file. The file contains secrets, so it is readable only by\n\
            its owner. With -stale, any server can provide the snapshot, even without a leader.",
        examples: &["snapshot save backup.snap", "snapshot save -stale backup.snap"],
        http: RequestScope::Servers,
        flags: &[FlagSpec::value(
            "append-filename",
            "value",
            "Comma-separated parts to add to the file name before its extension: version, dc, node or status.",
        )],
        run: Some(save),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "snapshot restore",
        synopsis: "Restore the state of the servers from a file",
        arguments: "[options] FILE",
        about: "Replaces the state of the servers with the snapshot. A damaged snapshot is rejected.\n\
            A restore is atomic: if it is interrupted, you can safely run it again.\n\
            A restore on new servers also restores the built-in CA, so existing agents can reconnect.\n\
            A restored hub changes no site until you run `lictor fleet apply` or `lictor rollout confirm`.",
        examples: &["snapshot restore backup.snap"],
        http: RequestScope::Servers,
        flags: &[FlagSpec::bool("force", "Replace this datacenter's data with the snapshot of another datacenter.")],
        run: Some(restore),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "snapshot inspect",
        synopsis: "Verify a snapshot and show its metadata",
        arguments: "[options] FILE",
        about: "Verifies the checksums of a snapshot file and shows its metadata. No agent is required.",
        examples: &["snapshot inspect backup.snap"],
        http: RequestScope::NoRequests,
        flags: &[
            FlagSpec::value("format", "string", "Output format: pretty or json. JSON includes the size of each type."),
            FlagSpec::uint("kvdepth", "Number of path segments by which -kvdetails groups keys. The default is 2."),
            FlagSpec::bool("kvdetails", "Also show the size of each record type and of each key prefix."),
            FlagSpec::value("kvfilter", "string", "Limit -kvdetails to the keys with this prefix."),
        ],
        run: Some(inspect::inspect),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "snapshot decode",
        synopsis: "Print the records of a snapshot as JSON",
        arguments: "FILE",
        about: "Verifies a snapshot file and prints one JSON object per record. The output contains ACL\n\
            tokens, private keys and KV values. No agent is required.",
        examples: &["snapshot decode backup.snap"],
        http: RequestScope::NoRequests,
        flags: &[FORMAT],
        run: Some(inspect::decode),
        ..COMMAND_DEFAULTS
    },
];

/// The FILE argument.
pub fn file_argument(run: &Invocation) -> Result<String, Failure> {
    match run.args() {
        [] => Err(Failure::new("Missing FILE argument")),
        [file] => Ok(file.clone()),
        more => Err(too_many_arguments_error(1, more.len())),
    }
}

/// Opens an archive for reading.
pub fn open(file: &str) -> Result<File, Failure> {
    let opened = match Path::new(file).is_dir() {
        true => Err(rustix::io::Errno::ISDIR.into()),
        false => File::open(file),
    };
    opened.map_err(|error| {
        Failure::new(format!("Error opening snapshot file: open {file}: {}", go::format_io_error(&error)))
    })
}

fn save(run: &mut Invocation) -> Result<(), Failure> {
    let mut file = file_argument(run)?;
    let client = run.client()?;
    if let Some(parts) = run.flags.last("append-filename").filter(|parts| !parts.is_empty()) {
        let suffix = build_filename_suffix(&client, parts)
            .map_err(|error| Failure::new(format!("-append-filename: {error}")))?;
        let extension = Path::new(&file).extension().map_or(0, |extension| extension.len() + 1);
        file.insert_str(file.len() - extension, &suffix);
    }
    let unwritable = |error: io::Error| {
        Failure::new(format!("Error writing snapshot file: open {file}: {}", go::format_io_error(&error)))
    };
    let mut draft = DraftFile::create(Path::new(&file)).map_err(unwritable)?;
    let (progress, line) = Progress::start_drawing();
    progress.start("Waiting for the servers", 0);
    let index = client.download(Call::new("GET", "/v1/snapshot"), draft.file(), &progress);
    let index = index.map_err(|error| Failure::new(format!("Error saving snapshot: {error}")))?;
    archive::verify_checksums(progress.track_file_read("Verifying", draft.sync_and_rewind().map_err(unwritable)?))
        .map_err(|error| Failure::new(format!("Error verifying snapshot file: {error}")))?;
    draft.commit().map_err(unwritable)?;
    drop(line);
    run.print_line(&format!("Saved and verified snapshot to index {index}"));
    Ok(())
}

/// Builds the suffix that `-append-filename` adds, such as `-dc1-leader`. The values come from the agent that the
/// command connects to.
fn build_filename_suffix(client: &Client, parts: &str) -> Result<String, String> {
    const NAME_SUFFIX_PARTS: [&str; 4] = ["version", "dc", "node", "status"];
    let parts: Vec<&str> = parts.split(',').map(str::trim).collect();
    if let Some(unknown) = parts.iter().find(|part| !NAME_SUFFIX_PARTS.contains(part)) {
        return Err(format!("unknown part {unknown:?}: use version, dc, node or status"));
    }
    let config = &client.fetch_json(Call::get("/v1/agent/self"))?["Config"];
    let mut suffix = String::new();
    for part in NAME_SUFFIX_PARTS.into_iter().filter(|part| parts.contains(part)) {
        let value = match part {
            "version" => {
                json_field_text(config, if config["LictorVersion"].is_string() { "LictorVersion" } else { "Version" })
            }
            "dc" => json_field_text(config, "Datacenter"),
            "node" => json_field_text(config, "NodeName"),
            _ => {
                let raft = client.fetch_json(Call::get("/v1/operator/raft/configuration").with("stale", ""))?;
                let own = json_array_items(&raft["Servers"]).iter().find(|server| server["Node"] == config["NodeName"]);
                if own.is_some_and(|server| server["Leader"] == true) { "leader" } else { "follower" }.to_owned()
            }
        };
        suffix += &format!("-{}", value.replace('/', "_"));
    }
    Ok(suffix)
}

fn restore(run: &mut Invocation) -> Result<(), Failure> {
    let archive = open(&file_argument(run)?)?;
    let (progress, line) = Progress::start_drawing();
    let call = Call::new("PUT", "/v1/snapshot");
    let call = if run.flags.bool("force") { call.with("force", "true") } else { call };
    let answer = run.client()?.upload(call, archive, progress);
    let answer = answer.map_err(|error| Failure::new(format!("Error restoring snapshot: {error}")))?;
    drop(line);
    run.print_line("Restored snapshot");
    String::from_utf8_lossy(&answer.body).lines().for_each(|line| run.print_line(line));
    Ok(())
}
