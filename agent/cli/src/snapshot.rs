//! `snapshot`: saves, restores and inspects snapshots of the server state.

use std::fs::File;
use std::io;
use std::path::Path;

use agent_api::snapshot::archive;
use agent_compat::go;
use agent_runtime::draft_file::Draft;

use super::client::Call;
use super::command::{BASE, Command, Failure, GROUP, Invocation, text, too_many};
use super::options::Http;
use super::progress::Progress;
use super::table;

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "snapshot",
        synopsis: "Save, restore and inspect snapshots",
        about: "A snapshot is a backup of all server state, including keys, services, sessions and tokens.",
        examples: &["snapshot save backup.snap", "snapshot restore backup.snap", "snapshot inspect backup.snap"],
        ..GROUP
    },
    Command {
        name: "snapshot save",
        synopsis: "Save the state of the servers to a file",
        arguments: "[options] FILE",
        about: "Saves all server state to a file. The file contains secrets, so it is readable only by\n\
            its owner. With -stale, any server can provide the snapshot, even without a leader.",
        examples: &["snapshot save backup.snap", "snapshot save -stale backup.snap"],
        http: Http::Servers,
        run: Some(save),
        ..BASE
    },
    Command {
        name: "snapshot restore",
        synopsis: "Restore the state of the servers from a file",
        arguments: "[options] FILE",
        about: "Replaces the state of the servers with the snapshot. A damaged snapshot is rejected.\n\
            A restore is atomic: if it is interrupted, you can safely run it again.\n\
            A restore on new servers also restores the built-in CA, so existing agents can reconnect.",
        examples: &["snapshot restore backup.snap"],
        http: Http::Servers,
        run: Some(restore),
        ..BASE
    },
    Command {
        name: "snapshot inspect",
        synopsis: "Verify a snapshot and show its metadata",
        arguments: "FILE",
        about: "Verifies the checksums of a snapshot file and shows its metadata. No agent is required.",
        examples: &["snapshot inspect backup.snap"],
        http: Http::No,
        run: Some(inspect),
        ..BASE
    },
];

/// The FILE argument.
pub fn file(run: &Invocation) -> Result<String, Failure> {
    match run.args() {
        [] => Err(Failure::new("Missing FILE argument")),
        [file] => Ok(file.clone()),
        more => Err(too_many(1, more.len())),
    }
}

/// Opens an archive for reading.
pub fn open(file: &str) -> Result<File, Failure> {
    let opened = match Path::new(file).is_dir() {
        true => Err(rustix::io::Errno::ISDIR.into()),
        false => File::open(file),
    };
    opened.map_err(|error| Failure::new(format!("Error opening snapshot file: open {file}: {}", go::io_error(&error))))
}

fn save(run: &mut Invocation) -> Result<(), Failure> {
    let (file, client) = (file(run)?, run.client()?);
    let unwritable =
        |error: io::Error| Failure::new(format!("Error writing snapshot file: open {file}: {}", go::io_error(&error)));
    let mut draft = Draft::create(Path::new(&file)).map_err(unwritable)?;
    let (progress, line) = Progress::show();
    progress.start("Waiting for the servers", 0);
    let index = client.download(Call::new("GET", "/v1/snapshot"), draft.file(), &progress);
    let index = index.map_err(|error| Failure::new(format!("Error saving snapshot: {error}")))?;
    archive::verify_checksums(progress.reading("Verifying", draft.synced().map_err(unwritable)?))
        .map_err(|error| Failure::new(format!("Error verifying snapshot file: {error}")))?;
    draft.commit().map_err(unwritable)?;
    drop(line);
    run.line(&format!("Saved and verified snapshot to index {index}"));
    Ok(())
}

fn restore(run: &mut Invocation) -> Result<(), Failure> {
    let archive = open(&file(run)?)?;
    let (progress, line) = Progress::show();
    let answer = run.client()?.upload(Call::new("PUT", "/v1/snapshot"), archive, progress);
    answer.map_err(|error| Failure::new(format!("Error restoring snapshot: {error}")))?;
    drop(line);
    run.line("Restored snapshot");
    Ok(())
}

fn inspect(run: &mut Invocation) -> Result<(), Failure> {
    let archive = open(&file(run)?)?;
    let (progress, line) = Progress::show();
    let meta = archive::verify_checksums(progress.reading("Verifying", &archive))
        .map_err(|error| Failure::new(format!("Error verifying snapshot: {error}")))?;
    drop(line);
    let rows = ["ID", "Size", "Index", "Term", "Version"].map(|member| (member.to_owned(), text(&meta, member)));
    run.line(&table::pairs(&rows));
    run.line("");
    Ok(())
}
