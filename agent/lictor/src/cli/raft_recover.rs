//! `operator raft recover`: turns a stopped server into a single-server cluster after a loss of quorum.
//!
//! Works on the data directory, without an agent, and changes nothing without `-yes`. [`agent_raft::recover`] rewrites
//! the log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_compat::goflag::FlagSpec;
use agent_local::persist::RecordStore;
use agent_local::persist::adoption::own_directory;
use agent_raft::Server;
use agent_raft::disk::Disk;
use agent_raft::disk::file::FileDisk;
use agent_raft::disk::open::has_log;
use agent_raft::recover::SurvivingServer;
use agent_runtime::env::Env;

/// The command table rows.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator raft recover",
    synopsis: "Recover from a permanent loss of quorum",
    about: ABOUT,
    examples: &[
        "operator raft recover -data-dir=/var/lib/lictor",
        "operator raft recover -data-dir=/var/lib/lictor -yes",
    ],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::value("data-dir", "path", "The data directory of the stopped server."),
        FlagSpec::value("node-id", "id", "The server's node ID, if the data directory has no node-id file."),
        FlagSpec::bool("yes", "Recover the server. Without this flag nothing is changed."),
    ],
    run: Some(recover),
    ..COMMAND_DEFAULTS
}];

/// The help text.
pub(crate) const ABOUT: &str = "After a permanent loss of quorum, the remaining servers cannot elect a leader or accept\n\
    writes. This command turns one of them into a single-server cluster that keeps its keys,\n\
    services and sessions.\n\n\
    Stop all remaining servers. On each, run the command without -yes, as the user that the\n\
    agent runs as: it shows the server's last log entry and changes nothing. Run it again with\n\
    -yes on the server with the newest entry, and start that server. Then start the others\n\
    with empty data directories; they join and become voters.\n\n\
    Writes that were stored only on the failed servers are lost. Writes that were in flight\n\
    when quorum was lost may be committed. Before you restart a failed server, empty its data\n\
    directory; otherwise the recovered cluster rejects that server.";

/// Runs `operator raft recover`.
fn recover(run: &mut Invocation) -> Result<(), Failure> {
    let failed = |reason: String| Failure::new(format!("could not recover the server: {reason}"));
    let data_dir = data_dir(run).map_err(failed)?;
    let id = node_id(run, &data_dir).map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| failed(error.to_string()))?;
    runtime.block_on(async {
        let disk = FileDisk::open(&data_dir).await.map_err(|error| failed(error.to_string()))?;
        let done = summarize_and_recover(run, disk.clone(), &id).await;
        disk.close().await;
        done.map_err(failed)
    })?;
    if run.flags.bool("yes") {
        run.print_line(
            "\nDone. Start this server, which will become the leader. Then start the other servers with empty \
            data directories.",
        );
        return Ok(());
    }
    Err(Failure::new(
        "Nothing was changed. Compare the last entries of all remaining servers.\n\
         Choose the server with the highest term; if the terms are equal, choose the highest index.\n\
         Run this command again with -yes on that server only.",
    ))
}

/// Returns the `-data-dir` flag, after checking that it names a server's data directory.
pub(super) fn data_dir(run: &Invocation) -> Result<PathBuf, String> {
    let given = run.flags.last("data-dir").filter(|path| !path.is_empty());
    let given = given.ok_or("-data-dir is required: specify the data directory of the stopped server")?;
    let data_dir = own_directory(given.into());
    // Check that the log exists first, because opening a missing log would create it.
    let log = data_dir.join("raft/raft.redb");
    match has_log(&data_dir) {
        Ok(true) => Ok(data_dir),
        Ok(false) => Err(format!("{} does not exist: this is not a server's data directory", log.display())),
        Err(error) => Err(format!("{}: {error}", log.display())),
    }
}

fn node_id(run: &Invocation, data_dir: &Path) -> Result<String, String> {
    if let Some(id) = run.flags.last("node-id").filter(|id| !id.is_empty()) {
        return Ok(id.to_lowercase());
    }
    let file = data_dir.join("node-id");
    if !file.exists() {
        return Err(format!("{} does not exist: specify the server's node ID with -node-id", file.display()));
    }
    RecordStore::new(data_dir.to_owned()).load_or_create_node_id(String::new).map_err(|error| error.to_string())
}

/// Prints a summary of the server's state and, with `-yes`, recovers the server.
async fn summarize_and_recover(run: &mut Invocation<'_>, disk: Arc<FileDisk>, id: &str) -> Result<(), String> {
    let survivor = SurvivingServer::examine(disk, id).await.map_err(|error| error.to_string())?;
    for line in server_summary_lines(&survivor) {
        run.print_line(&line);
    }
    if !run.flags.bool("yes") {
        return Ok(());
    }
    let random = Env::real().random;
    let cluster = (u128::from(random.u64()) << 64) | u128::from(random.u64());
    survivor.recover(cluster).await.map_err(|error| error.to_string())
}

fn server_summary_lines(survivor: &SurvivingServer) -> Vec<String> {
    let (term, index) = survivor.last_entry();
    let state = &survivor.state;
    let held = format!(
        "{} keys, {} nodes, {} services, {} sessions",
        state.kv.len(),
        state.nodes.len(),
        state.services.len(),
        state.sessions.len()
    );
    let mut lines = vec![
        format!("Server      {}", describe_server(&survivor.server)),
        format!("Last entry  term {term}, index {index}"),
        format!("Contents    {held}"),
    ];
    if survivor.is_damaged {
        lines.push("Warning     the log was damaged and may be missing committed writes".to_owned());
    }
    match survivor.others.is_empty() {
        true => lines.push("Removes     nothing: this is already the only server in the Raft configuration".to_owned()),
        false => lines.extend(survivor.others.iter().map(|server| format!("Removes     {}", describe_server(server)))),
    }
    lines
}

fn describe_server(Server { id, node, address, voter }: &Server) -> String {
    format!("{node} ({id}, {address}{})", if *voter { "" } else { ", non-voter" })
}
