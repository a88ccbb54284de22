//! Script checks: the exit code of a process is the result.
//!
//! The process runs in its own process group, which is killed on timeout or cancellation. Standard output and standard
//! error are captured in the order written, and only the tail becomes the check's output. The start of the captured
//! output is searched for Nagios performance data.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_node_rules::health::spec::CheckOutcome;
use agent_node_rules::health::{perfdata, text};
use agent_runtime::isolated;
use agent_runtime::process_group::ProcessGroup;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::time::timeout_at;

use super::dial::go_style_os_error;
use super::script_memory;
use super::tail::TailBuffer;

/// How long to wait for a killed process group to close its output.
const OUTPUT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the result of an interrupted script is held back. A service manager may signal all processes of the service
/// at once. The agent then stops before it can report a failure that the checked service never had.
const INTERRUPTION_DELAY: Duration = Duration::from_secs(5);

/// The check output for a script that was killed before it printed anything.
pub(super) const KILLED_MESSAGE: &str =
    "the script was ended by SIGKILL, which the kernel sends when the host is out of memory";

/// Why scripts would judge the files and processes of the service's sandbox, instead of those of the host.
#[derive(Clone, Debug)]
pub struct HiddenHost {
    /// The cause and the remedy.
    pub message: String,
    /// Whether scripts still run, with a warning at best. Otherwise they are critical.
    pub runs_scripts: bool,
}

/// The start and the end of a script's output.
struct CapturedOutput {
    head: Vec<u8>,
    tail: TailBuffer,
}

impl CapturedOutput {
    fn push(&mut self, chunk: &[u8]) {
        let room = perfdata::OUTPUT_BYTES_MAX - self.head.len();
        self.head.extend_from_slice(&chunk[..room.min(chunk.len())]);
        self.tail.push(chunk);
    }

    fn perfdata(&self) -> Vec<perfdata::PerfDataValue> {
        perfdata::parse(&String::from_utf8_lossy(&self.head), self.tail.total_bytes_pushed() > self.head.len() as u64)
    }

    fn text(&self, output_bytes_max: usize) -> String {
        text::format_captured_output(&self.tail.text(), output_bytes_max, self.tail.total_bytes_pushed())
    }
}

/// Runs a script, and returns its outcome and performance data. Returns an error if the script did not start or the
/// agent had to kill it. The error message becomes the check's output.
pub(super) async fn probe(
    args: &[String],
    timeout: Duration,
    output_bytes_max: usize,
) -> Result<(CheckOutcome, Vec<perfdata::PerfDataValue>), String> {
    let program = args.first().ok_or("exec: no command")?;
    let deadline = tokio::time::Instant::now() + timeout;
    let (group, mut child, mut output) = timeout_at(deadline, spawn_isolated(args))
        .await
        .map_err(|_| format!("fork/exec {program}: its file system did not respond within the timeout"))?
        .inspect_err(agent_runtime::exhaustion::report_if_spawn_shortage)
        .map_err(|error| exec_error_message(program, &error))?;
    let mut captured = CapturedOutput { head: Vec::new(), tail: TailBuffer::new(output_bytes_max) };
    let process = child.id().expect("the process has not been waited for");
    script_memory::raise_oom_score(process);
    let ended = tokio::select! {
        biased;
        ended = timeout_at(deadline, read_output_and_wait(&mut child, &mut output, &mut captured)) => ended,
        mib = script_memory::wait_for_memory_exhaustion(process) => {
            return Err(format!("killed the script: it used {mib} MiB, and the host was out of memory"));
        }
    };
    match ended {
        Ok(Ok(exit)) => {
            group.detach();
            if was_interrupted(exit) {
                tokio::time::sleep(INTERRUPTION_DELAY).await;
            }
            let mut output = captured.text(output_bytes_max);
            if output.is_empty() && exit.signal() == Some(Signal::KILL.as_raw()) {
                KILLED_MESSAGE.clone_into(&mut output);
            }
            Ok((CheckOutcome::new(status_of(exit.code()), output), captured.perfdata()))
        }
        Ok(Err(error)) => Err(exec_error_message(program, &error)),
        Err(_) => {
            drop(group);
            // Output written before the kill is still in the pipe.
            let rest = read_output_and_wait(&mut child, &mut output, &mut captured);
            let _ = tokio::time::timeout(OUTPUT_CLOSE_TIMEOUT, rest).await;
            Err(text::script_timeout_output(timeout, &captured.text(output_bytes_max)))
        }
    }
}

/// Whether SIGINT or SIGTERM ended the script, or the last command of a shell script.
fn was_interrupted(exit: ExitStatus) -> bool {
    let signal = exit.signal().or(exit.code().map(|code| code - 128));
    [Signal::INT, Signal::TERM].iter().any(|stop| signal == Some(stop.as_raw()))
}

/// Starting a process waits until its program has been read, which never ends on a mount that hangs.
async fn spawn_isolated(args: &[String]) -> io::Result<(ProcessGroup, Child, pipe::Receiver)> {
    let runtime = Handle::current();
    let owned = args.to_vec();
    let start = move || {
        // Wait here, and not in the child, which until its start keeps all of the agent's connections and files open.
        // The start reports any error.
        let _ = std::fs::metadata(&owned[0]);
        let _entered = runtime.enter();
        spawn(&owned)
    };
    isolated::run(Path::new(&args[0]), start).await?
}

fn spawn(args: &[String]) -> io::Result<(ProcessGroup, Child, pipe::Receiver)> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(&args[0]);
    command
        .args(&args[1..])
        .stdin(Stdio::null())
        .stdout(Stdio::from(OwnedFd::from(writer.try_clone()?)))
        .stderr(Stdio::from(OwnedFd::from(writer)))
        .process_group(0)
        .kill_on_drop(true);
    let child = command.spawn()?;
    agent_runtime::open_files::restore_inherited_limit(child.id());
    // Drop `command`, because it owns the pipe's write ends, and the pipe reaches EOF only once they are closed.
    drop(command);
    Ok((ProcessGroup::led_by(&child), child, pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?))
}

/// Reads the output until EOF, then waits for the process to exit.
async fn read_output_and_wait(
    child: &mut Child,
    output: &mut pipe::Receiver,
    captured: &mut CapturedOutput,
) -> io::Result<ExitStatus> {
    let mut chunk = [0; 4096];
    loop {
        match output.read(&mut chunk).await? {
            0 => break,
            read => captured.push(&chunk[..read]),
        }
    }
    child.wait().await
}

/// Maps an exit code to a check status. A killed process has no exit code.
pub(super) fn status_of(code: Option<i32>) -> Status {
    match code {
        Some(0) => Status::Passing,
        Some(1) => Status::Warning,
        Some(_) | None => Status::Critical,
    }
}

fn exec_error_message(program: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound && !program.contains('/') {
        format!("exec: {program:?}: executable file not found in $PATH")
    } else {
        format!("fork/exec {program}: {}", go_style_os_error(error))
    }
}
