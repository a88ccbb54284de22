//! `lock`: runs a command while holding a lock.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_api::Lock;
use agent_api::watch::Script;
use agent_compat::duration;
use agent_compat::goflag::FlagSpec;
use rustix::process::Signal;
use tokio::process::Child;
use tokio::time::timeout;

use super::client::Client;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::lock_guard::ChildGuard;
use super::options::RequestScope;
use super::process_tree::{self, ProcessTree};
use super::signals::Signals;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "lock",
    synopsis: "Run a command while holding a lock",
    arguments: "[options] prefix child...",
    about: "Acquires a lock at a key prefix, runs a command, and releases the lock. If the lock is\n\
        lost, the command and all its child processes get SIGTERM, then SIGKILL after 5 seconds.\n\
        The lock also counts as lost when the servers have not confirmed it for 24 seconds,\n\
        or for up to 54 seconds on a slow link.\n\
        If -n is greater than 1, the lock is a semaphore that up to -n processes can hold.",
    examples: &["lock jobs/backup ./backup.sh", "lock -n=3 -timeout=10s jobs/import ./import.sh"],
    http: RequestScope::Servers,
    flags: &[
        FlagSpec::bool(
            "child-exit-code",
            "Exit with 2 if the command fails or is stopped, or if the lock is lost. The default is true.",
        ),
        FlagSpec::int(
            "monitor-retry",
            "Number of times to retry when the lock cannot be read. Retries are 1 second apart. (default 15)",
        ),
        FlagSpec::int("n", "Number of processes that may hold the lock at a time. (default 1)"),
        FlagSpec::value("name", "string", "Name of the session. The default is derived from the command."),
        FlagSpec::bool("pass-stdin", "Pass standard input to the command."),
        FlagSpec::bool("shell", "Run the command in a shell. The default is true."),
        FlagSpec::value("timeout", "duration", "Time to wait for the lock; 0s waits forever."),
        FlagSpec::value("try", "duration", "Alias of -timeout."),
        FlagSpec::bool("verbose", "Print progress messages while acquiring and releasing the lock."),
    ],
    run: Some(lock),
    ..COMMAND_DEFAULTS
}];

/// The interval for polling whether the child's descendants have exited, after the child itself has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The parsed options of `lock`.
struct LockOptions {
    prefix: String,
    script: Script,
    limit: usize,
    timeout: Option<Duration>,
    name: String,
    retries: u32,
    pass_stdin: bool,
    verbose: bool,
}

/// The event that ends the wait for the child.
enum WaitOutcome {
    Ended(io::Result<ExitStatus>),
    Asked(Signal),
    Lost,
}

fn lock(run: &mut Invocation) -> Result<(), Failure> {
    let wish = parse_lock_options(run)?;
    let client = run.client()?;
    let has_failed = client.block_on(run_child_under_lock(run, &client, &wish))?;
    match has_failed && run.flags.last("child-exit-code") != Some("false") {
        true => Err(Failure { message: String::new(), code: 2 }),
        false => Ok(()),
    }
}

fn parse_lock_options(run: &Invocation) -> Result<LockOptions, Failure> {
    let [prefix, child @ ..] = run.args() else { return Err(missing_arguments_error()) };
    if child.is_empty() {
        return Err(missing_arguments_error());
    }
    let number = |name: &str, default: i64| run.flags.last(name).and_then(|text| text.parse().ok()).unwrap_or(default);
    let limit = usize::try_from(number("n", 1)).ok().filter(|limit| *limit > 0);
    let limit = limit.ok_or_else(|| Failure::new("Lock holder limit must be positive"))?;
    let text = |name: &str| run.flags.last(name).filter(|text| !text.is_empty());
    let timeout = match text("timeout").or_else(|| text("try")) {
        None => None,
        Some(text) => {
            let ms = duration::parse_ms(text)
                .map_err(|error| Failure::new(format!("Error parsing -timeout option: {error}")))?;
            Some(ms).filter(|ms| *ms > 0).map(Duration::from_millis)
        }
    };
    let prefix = prefix.trim_start_matches('/').to_owned();
    let default_name = format!("Consul lock for '{}' at '{prefix}'", child.join(" "));
    Ok(LockOptions {
        script: Script { args: child.to_vec(), shell: run.flags.last("shell") != Some("false") },
        limit,
        timeout,
        name: text("name").map_or(default_name, str::to_owned),
        retries: u32::try_from(number("monitor-retry", 15)).unwrap_or(0),
        pass_stdin: run.flags.bool("pass-stdin"),
        verbose: run.flags.bool("verbose"),
        prefix,
    })
}

fn missing_arguments_error() -> Failure {
    Failure::new("Key prefix and child command must be specified")
}

/// Acquires the lock, runs the child, and releases the lock. Returns whether the child failed or the lock was lost.
async fn run_child_under_lock(run: &mut Invocation<'_>, client: &Client, wish: &LockOptions) -> Result<bool, Failure> {
    let mut signals = Signals::listen()?;
    let opened = signals.run_until_shutdown(Lock::open(client.api(), &wish.prefix, wish.limit, &wish.name)).await;
    let keys = opened.map_err(|_| acquisition_aborted_error())?.map_err(acquisition_failed_error)?;
    match wish.limit {
        1 => print_verbose(run, wish, &format!("Setting up lock at path: {}", keys.key())),
        limit => print_verbose(run, wish, &format!("Setting up semaphore (limit {limit}) at prefix: {}", wish.prefix)),
    }
    print_verbose(run, wish, "Attempting lock acquisition");
    if let Err(failure) = acquire(&keys, &mut signals, wish.timeout).await {
        // Ignore a failure to abandon the lock, because the session then expires after its TTL.
        let _ = timeout(keys.hold_time(), keys.abandon()).await;
        return Err(failure);
    }
    let has_failed = run_child(run, &keys, &mut signals, wish).await;
    let timed_out = |_| Failure::new("Lock release failed: the agent or the servers do not respond");
    // The agent may hang, and the session then expires by itself.
    timeout(keys.hold_time(), release(run, &keys, wish)).await.map_err(timed_out)??;
    Ok(has_failed)
}

async fn release(run: &mut Invocation<'_>, keys: &Lock, wish: &LockOptions) -> Result<(), Failure> {
    keys.release().await.map_err(|error| Failure::new(format!("Lock release failed: {error}")))?;
    match keys.clean_up().await {
        Ok(true) => print_verbose(run, wish, "Cleanup succeeded"),
        Ok(false) => print_verbose(run, wish, "Cleanup aborted, lock in use"),
        Err(error) => return Err(Failure::new(format!("Lock cleanup failed: {error}"))),
    }
    Ok(())
}

fn print_verbose(run: &mut Invocation<'_>, wish: &LockOptions, text: &str) {
    if wish.verbose {
        run.print_line(text);
    }
}

fn acquisition_aborted_error() -> Failure {
    Failure::new("Shutdown triggered or timeout during lock acquisition")
}

fn acquisition_failed_error(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("Lock acquisition failed: {error}"))
}

async fn acquire(keys: &Lock, signals: &mut Signals, timeout: Option<Duration>) -> Result<(), Failure> {
    let limit = async {
        match timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        _ = signals.next() => Err(acquisition_aborted_error()),
        acquired = keys.acquire() => acquired.map_err(acquisition_failed_error),
        () = limit => Err(acquisition_aborted_error()),
        () = keys.keep_alive() => Err(acquisition_failed_error("the lock's session expired or was destroyed")),
    }
}

/// Runs the child until it exits, the lock is lost, or a shutdown signal arrives. Returns whether the child failed or
/// the lock was lost.
async fn run_child(run: &mut Invocation<'_>, keys: &Lock, signals: &mut Signals, wish: &LockOptions) -> bool {
    print_verbose(run, wish, "Starting handler");
    let mut command = wish.script.command();
    command.env("CONSUL_LOCK_HELD", "true").kill_on_drop(true);
    command.stdin(if wish.pass_stdin { Stdio::inherit() } else { Stdio::null() });
    process_tree::configure_process_group(&mut command);
    // The guard process kills the child if `lock` is killed. On a host without a shell, the guard cannot start. The
    // child then runs unguarded, and survives if `lock` is killed.
    let mut guard = ChildGuard::start(&mut command).ok();
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            run.eprint_line(&format!("Error starting handler: {}", wish.script.explain(&error)));
            return true;
        }
    };
    if let (Some(guard), Some(tree)) = (&mut guard, ProcessTree::of(&child)) {
        guard.set_child(&tree);
    }
    let event = tokio::select! {
        biased;
        status = child.wait() => WaitOutcome::Ended(status),
        signal = signals.next() => WaitOutcome::Asked(signal),
        () = keys.lost(wish.retries) => WaitOutcome::Lost,
        () = keys.keep_alive() => WaitOutcome::Lost,
    };
    let is_lost = matches!(event, WaitOutcome::Lost);
    let status = match event {
        WaitOutcome::Ended(status) => {
            print_verbose(run, wish, "Child terminated, releasing lock");
            status
        }
        WaitOutcome::Asked(signal) => {
            print_verbose(run, wish, "Shutdown triggered, killing child");
            terminate_child(&mut child, signals, signal, keys.time_to_stop()).await
        }
        WaitOutcome::Lost => {
            print_verbose(run, wish, "Lock lost, killing child");
            terminate_child(&mut child, signals, Signal::TERM, keys.time_to_stop()).await
        }
    };
    if let Some(guard) = guard {
        guard.stop_without_killing_child();
    }
    let error = match status {
        Ok(status) => exit_status_error(status),
        Err(error) => Some(error.to_string()),
    };
    if let Some(error) = &error {
        run.eprint_line(&format!("Error running handler: {error}"));
    }
    if is_lost {
        run.eprint_line("Lock lost before the command finished");
    }
    is_lost || error.is_some()
}

/// Sends `signal` to the child and its descendants. Kills them after the grace period, so that they cannot run at the
/// same time as the next lock holder. Forwards any signals received in the meantime.
async fn terminate_child(
    child: &mut Child,
    signals: &mut Signals,
    signal: Signal,
    grace: Duration,
) -> io::Result<ExitStatus> {
    let Some(mut tree) = ProcessTree::of(child) else { return child.wait().await };
    tree.signal(signal);
    // Also send SIGTERM, as Consul does: the child may ignore an interrupt.
    if signal != Signal::TERM {
        tree.signal(Signal::TERM);
    }
    let mut grace = std::pin::pin!(tokio::time::sleep(grace));
    loop {
        tokio::select! {
            biased;
            status = wait_for_process_tree_exit(child, &tree) => return status,
            signal = signals.next() => tree.signal(signal),
            () = &mut grace => break,
        }
    }
    tree.signal(Signal::KILL);
    child.wait().await
}

/// Waits until the child and all its descendants have exited.
async fn wait_for_process_tree_exit(child: &mut Child, tree: &ProcessTree) -> io::Result<ExitStatus> {
    let status = child.wait().await?;
    while !tree.has_ended() {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
    Ok(status)
}

/// Returns Go's message for a failed exit status.
fn exit_status_error(status: ExitStatus) -> Option<String> {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(0), _) => None,
        (Some(code), _) => Some(format!("exit status {code}")),
        (None, Some(15)) => Some("signal: terminated".to_owned()),
        (None, Some(2)) => Some("signal: interrupt".to_owned()),
        (None, _) => Some("signal: killed".to_owned()),
    }
}
