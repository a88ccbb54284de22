//! Watch handlers: a script that reads the result on standard input, or an HTTP request with the result as its body.
//!
//! A watch waits for its handler to finish before it sends the next query. When the agent stops a watch, the agent
//! kills the handler's process group. The `watch` command behaves differently: it forwards a shutdown signal to the
//! handler, and does not wait for the handler to exit.

use std::collections::BTreeMap;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_compat::{duration, go};
use agent_node_rules::health::spec::{CheckKind, CheckSpec, TlsOptions};
use agent_runtime::process_group::ProcessGroup;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use super::Fields;

/// The maximum size of a script's captured output, in bytes.
const OUTPUT_BYTES_MAX: usize = 4 * 1024;

/// The default timeout of an HTTP handler.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

/// The action that runs on each change.
#[derive(Clone, Debug, PartialEq)]
pub enum Handler {
    /// Runs a script.
    Script(Script),
    /// Sends an HTTP request.
    Http(HttpTarget),
}

/// A process to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// The program and its arguments.
    pub args: Vec<String>,
    /// Whether to run the arguments through a shell.
    pub shell: bool,
}

/// The target of an HTTP handler.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpTarget {
    /// The URL.
    pub url: String,
    /// The method; `POST` unless configured.
    pub method: String,
    /// Additional headers.
    pub header: BTreeMap<String, Vec<String>>,
    /// The request timeout.
    pub timeout: Duration,
    /// Whether to skip certificate verification.
    pub skip_verify: bool,
}

impl Handler {
    /// Removes the handler's fields from `fields` and parses them.
    ///
    /// # Errors
    /// The handler is missing, duplicated, incomplete or of an unknown type. Messages match Consul's.
    pub fn take(fields: &mut Fields) -> Result<Handler, String> {
        let kind = fields.take_string("handler_type")?;
        let line = fields.take_string("handler")?;
        let args = fields.take_string_list("args")?;
        match (kind.as_str(), line, args) {
            ("" | "script", line, Some(_)) if !line.is_empty() => Err("Only one watch handler allowed".to_owned()),
            ("" | "script", line, None) if !line.is_empty() => {
                Ok(Handler::Script(Script { args: vec![line], shell: true }))
            }
            ("" | "script", _, Some(args)) if !args.is_empty() => Ok(Handler::Script(Script { args, shell: false })),
            ("" | "script", ..) => Err("Must define a watch handler".to_owned()),
            ("http", ..) => {
                let mut config = fields
                    .take_object("http_handler_config")
                    .ok_or("Handler type 'http' requires 'http_handler_config' to be set")?;
                let target = HttpTarget::take(&mut config);
                target.map(Handler::Http).map_err(|error| format!("Failed to parse 'http_handler_config': {error}"))
            }
            (other, ..) => Err(format!("Handler type '{other}' not recognized")),
        }
    }

    /// The handler's name in logs.
    pub fn name(&self) -> String {
        match self {
            Handler::Script(script) => script.args.join(" "),
            // Log only the URL's origin, because the path of a webhook URL is a secret.
            Handler::Http(target) => agent_node_rules::secret::url_origin(&target.url),
        }
    }
}

impl HttpTarget {
    fn take(fields: &mut Fields) -> Result<HttpTarget, String> {
        let url = fields.take_string("path")?;
        if url.is_empty() {
            return Err("Requires 'path' to be set".to_owned());
        }
        let method = Some(fields.take_string("method")?).filter(|method| !method.is_empty());
        let timeout = fields.take_string("timeout")?;
        let timeout = match timeout.as_str() {
            "" => HTTP_TIMEOUT,
            text => {
                let ms = duration::parse_ms(text).map_err(|error| format!("timeout {text:?}: {error}"))?;
                Duration::from_millis(ms)
            }
        };
        let mut header = BTreeMap::new();
        if let Some(mut written) = fields.take_object("header") {
            for name in written.0.keys().cloned().collect::<Vec<_>>() {
                let values = written.take_string_list(&name)?.unwrap_or_default();
                header.insert(name, values);
            }
        }
        let skip_verify = fields.take_bool("tls_skip_verify")?;
        Ok(HttpTarget { url, method: method.unwrap_or_else(|| "POST".to_owned()), header, timeout, skip_verify })
    }

    /// Builds the request that sends `body` to the target. The request is expressed as an HTTP health check, so that
    /// the check code can send it. The check passes if the body was delivered.
    pub fn request(&self, index: u64, body: String) -> CheckSpec {
        let mut header = self.header.clone();
        header.insert("Content-Type".to_owned(), vec!["application/json".to_owned()]);
        header.insert("X-Consul-Index".to_owned(), vec![index.to_string()]);
        let kind = CheckKind::Http {
            url: self.url.clone(),
            method: self.method.clone(),
            header,
            body,
            disable_redirects: false,
            tls: TlsOptions { server_name: String::new(), skip_verify: self.skip_verify },
        };
        let timeout_ms = u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX);
        CheckSpec { timeout_ms, output_bytes_max: OUTPUT_BYTES_MAX, ..CheckSpec::new("watch", kind) }
    }
}

/// The exit status and output of a script.
#[derive(Debug, PartialEq, Eq)]
pub struct ScriptResult {
    /// The exit code; `None` if the script was killed by a signal.
    pub code: Option<i32>,
    /// The start of the output, if it was captured.
    pub output: String,
}

impl ScriptResult {
    /// Converts the exit code to a result.
    ///
    /// # Errors
    /// The script failed. The message matches Go's, such as `exit status 3`.
    pub fn result(&self) -> Result<(), String> {
        match self.code {
            Some(0) => Ok(()),
            Some(code) => Err(format!("exit status {code}")),
            None => Err("signal: killed".to_owned()),
        }
    }
}

impl Script {
    /// Runs the script to completion with `input` on standard input and `CONSUL_INDEX` set, and captures its output.
    ///
    /// # Errors
    /// The script cannot be started. The message matches Go's.
    pub async fn run(&self, index: Option<u64>, input: &[u8]) -> Result<ScriptResult, String> {
        let mut command = self.command();
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = self.start(command, index)?;
        let group = ProcessGroup::led_by(&child);
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let mut output = Vec::new();
        let mut errors = Vec::new();
        let (status, (), ()) = tokio::join!(
            feed(&mut child, input),
            drain_and_capture_output(stdout, &mut output),
            drain_and_capture_output(stderr, &mut errors)
        );
        group.detach();
        output.extend(errors);
        output.truncate(OUTPUT_BYTES_MAX);
        let code = status.map_err(|error| error.to_string())?.code();
        Ok(ScriptResult { code, output: String::from_utf8_lossy(&output).into_owned() })
    }

    /// Spawns the script with `CONSUL_INDEX` set and standard input piped.
    ///
    /// # Errors
    /// The script cannot be started. The message matches Go's.
    pub fn start(&self, mut command: Command, index: Option<u64>) -> Result<Child, String> {
        if let Some(index) = index {
            command.env("CONSUL_INDEX", index.to_string());
        }
        let child = command.stdin(Stdio::piped()).spawn().map_err(|error| self.explain(&error))?;
        agent_runtime::open_files::restore_inherited_limit(child.id());
        Ok(child)
    }

    /// Builds the command without spawning it.
    pub fn command(&self) -> Command {
        if self.shell {
            let shell = std::env::var("SHELL").ok().filter(|shell| !shell.is_empty());
            let mut command = Command::new(shell.unwrap_or_else(|| "/bin/sh".to_owned()));
            command.arg("-c").arg(self.args.join(" "));
            return command;
        }
        let (program, args) = self.args.split_first().map_or(("", &[][..]), |(program, args)| (program.as_str(), args));
        let mut command = Command::new(program);
        command.args(args);
        command
    }

    /// Formats a spawn error as Go does.
    pub fn explain(&self, error: &io::Error) -> String {
        let program = self.args.first().map(String::as_str).unwrap_or_default();
        match error.kind() {
            io::ErrorKind::NotFound if !program.contains('/') => {
                format!("exec: {program:?}: executable file not found in $PATH")
            }
            _ => format!("fork/exec {program}: {}", go::format_io_error(error)),
        }
    }
}

/// Writes `input` to a script's standard input, and waits until the script exits.
///
/// # Errors
/// Waiting for the process failed.
pub async fn feed(child: &mut Child, input: &[u8]) -> io::Result<ExitStatus> {
    let stdin = child.stdin.take();
    let fed = async {
        if let Some(mut stdin) = stdin {
            // Ignore a write error, because a script may exit without reading all of its input.
            let _ = stdin.write_all(input).await;
        }
    };
    let (status, ()) = tokio::join!(child.wait(), fed);
    status
}

/// Drains the output stream so that the script never blocks, and stores only the start of the output.
async fn drain_and_capture_output(from: Option<impl AsyncRead + Unpin>, kept: &mut Vec<u8>) {
    let Some(mut from) = from else { return };
    let mut chunk = [0; 1024];
    while let Ok(size) = from.read(&mut chunk).await {
        if size == 0 {
            return;
        }
        let room = OUTPUT_BYTES_MAX.saturating_sub(kept.len()).min(size);
        kept.extend_from_slice(&chunk[..room]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell_script(line: &str) -> Script {
        Script { args: ["sh", "-c", line].map(str::to_owned).to_vec(), shell: false }
    }

    #[tokio::test]
    async fn a_handler_script_receives_the_watch_result_and_its_index() {
        let ran = shell_script("echo $CONSUL_INDEX; cat; echo oops >&2; exit 3").run(Some(7), b"news").await;
        let ran = ran.expect("sh is there");
        assert_eq!((ran.output.as_str(), ran.result()), ("7\nnewsoops\n", Err("exit status 3".to_owned())));
    }

    #[tokio::test]
    async fn a_script_with_large_output_and_unread_input_does_not_deadlock() {
        let ran = shell_script("yes | head -c 1000000").run(None, &[b'x'; 1_000_000]).await.expect("sh is there");
        assert_eq!((ran.output.len(), ran.code), (OUTPUT_BYTES_MAX, Some(0)));
    }

    /// Whether a process has exited. A zombie counts as exited: a killed orphan remains a zombie until its new parent
    /// reaps it, which may never happen.
    fn has_process_exited(pid: &str) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.map_or(true, |stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z')))
    }

    #[tokio::test]
    async fn child_processes_are_killed_when_a_script_is_canceled() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pid");
        let line = format!("sleep 1000 & echo $! >{0}.tmp; mv {0}.tmp {0}; wait", file.display());
        let running = tokio::spawn(async move { shell_script(&line).run(None, b"").await });
        while !file.exists() {
            tokio::task::yield_now().await;
        }
        running.abort();
        assert!(running.await.unwrap_err().is_cancelled());
        let started = std::fs::read_to_string(&file).unwrap();
        let gone = async {
            while !has_process_exited(started.trim()) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), gone).await.expect("what the script has started was killed");
    }

    #[tokio::test]
    async fn a_missing_executable_is_reported_with_the_same_message_as_in_go() {
        let missing = |program: &str| Script { args: vec![program.to_owned()], shell: false };
        let error = missing("/nope").run(None, b"").await.expect_err("it is not there");
        assert_eq!(error, "fork/exec /nope: no such file or directory");
        let error = missing("no-such-program").run(None, b"").await.expect_err("it is not there");
        assert_eq!(error, "exec: \"no-such-program\": executable file not found in $PATH");
    }
}
