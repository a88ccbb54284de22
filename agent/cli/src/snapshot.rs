//! `snapshot`: saves the state of the servers to a file, restores it, and says what a file is.

use std::fs::File;
use std::io;
use std::path::Path;

use agent_api::snapshot::archive;
use agent_compat::go;
use agent_runtime::draft_file::Draft;

use super::client::{Answer, Call};
use super::command::{BASE, Command, Failure, GROUP, Invocation, text, too_many};
use super::options::Http;
use super::progress::Progress;
use super::table;

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "snapshot",
        synopsis: "Save, restore and inspect the state of the servers",
        about: "Keys, services, sessions, tokens and all else that the servers keep, in one file.",
        examples: &["snapshot save backup.snap", "snapshot restore backup.snap", "snapshot inspect backup.snap"],
        ..GROUP
    },
    Command {
        name: "snapshot save",
        synopsis: "Save the state of the servers to a file",
        arguments: "[options] FILE",
        about: "Writes all that the servers keep to a file that only its owner reads, for it holds every\nsecret. With -stale any server answers, also while none leads.",
        examples: &["snapshot save backup.snap", "snapshot save -stale backup.snap"],
        http: Http::Servers,
        run: Some(save),
        ..BASE
    },
    Command {
        name: "snapshot restore",
        synopsis: "Restore the state of the servers from a file",
        arguments: "[options] FILE",
        about: "Replaces the state of the servers with the snapshot. A damaged file or an interrupted restore\nchanges nothing. New servers adopt the CA in the snapshot, so existing agents reconnect.",
        examples: &["snapshot restore backup.snap"],
        http: Http::Servers,
        run: Some(restore),
        ..BASE
    },
    Command {
        name: "snapshot inspect",
        synopsis: "Show when a snapshot was saved, and how large it is",
        arguments: "FILE",
        about: "Reads the whole file and compares it with its digests. No agent is asked.",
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
    answer.and_then(Answer::ok).map_err(|error| Failure::new(format!("Error restoring snapshot: {error}")))?;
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
