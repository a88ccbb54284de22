//! Runs the command that accepts or rejects a new file, and tells why it has rejected one.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use agent_compat::go::{format_io_error, quote};
use agent_node_rules::secret::command_without_credentials;
use agent_node_rules::secret::free_text::hide_rendered_values;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Child;

use super::exec::Exec;
use super::files::{create_private_file, create_temporary_sibling};
use super::prepare::read_template_text;
use super::program::{self, expand_command};
use super::retries::WriteError;
use super::settings::TemplateSettings;
use super::writing::run_blocking;

const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long output is still read after the command has exited. A process that it has left behind keeps the pipe open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

const OUTPUT_BYTES_MAX: u64 = 64 << 10;
const SHOWN_LINES_MAX: usize = 5;
const SHOWN_CHARACTERS_PER_LINE_MAX: usize = 300;

/// Runs the template's check, if it has one, on the file `new`, which is to replace `path`.
pub(crate) async fn check_file(template: &TemplateSettings, new: &Path, path: &Path) -> Result<(), WriteError> {
    let Some(check) = &template.check else { return Ok(()) };
    let config = CheckConfig::write(&template.check_config, new, path).await?;
    let mut paths = vec![("src", new), ("dest", path)];
    paths.extend(config.as_ref().map(|config| ("config", &*config.0)));
    let command = expand_command(check, &paths).map_err(WriteError::rejected)?;
    let (Err(mut error), mut printed) = run_with_output(&command, CHECK_TIMEOUT).await else { return Ok(()) };

    // The temporary file is gone by the time someone reads the message.
    if let Some(config) = &config {
        printed = printed.replace(&*config.0.to_string_lossy(), "check_config");
    }
    printed = printed.replace(&*new.to_string_lossy(), &path.to_string_lossy());
    if template.options.hides_values || template.options.has_vault {
        printed = without_values(printed, template.clone(), new.to_owned()).await?;
    }
    error.reason += &last_lines(&printed);
    let check = quote(&command_without_credentials(check));
    Err(error.with_context(&format!("check command {check} failed for {}", path.display())))
}

/// A check often quotes the line that it rejects, which may contain a secret.
async fn without_values(printed: String, template: TemplateSettings, new: PathBuf) -> Result<String, WriteError> {
    run_blocking(move || {
        let known = [read_template_text(&template)?, template.config, template.destination].join("\n");
        let rendered = fs::read(&new).map_err(|error| format!("{}: {}", new.display(), format_io_error(&error)))?;
        Ok(hide_rendered_values(&printed, &known, &String::from_utf8_lossy(&rendered)))
    })
    .await
}

/// Returns the end of a command's output as one line, to be appended to its error.
pub(crate) fn last_lines(printed: &str) -> String {
    let lines: Vec<&str> = printed.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let printable = |line: &&str| -> String {
        let characters = line.chars().take(SHOWN_CHARACTERS_PER_LINE_MAX);
        characters.map(|character| if character.is_control() { ' ' } else { character }).collect()
    };
    let shown: Vec<String> = lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].iter().map(printable).collect();
    if shown.is_empty() { String::new() } else { format!(": {}", shown.join(" | ")) }
}

/// Runs a shell command line. Also returns what it has printed to standard output and standard error.
pub(crate) async fn run_with_output(line: &str, timeout: Duration) -> (Result<(), WriteError>, String) {
    let (child, mut output) = match start(line) {
        Ok(started) => started,
        Err(reason) => return (Err(WriteError::retried(reason)), String::new()),
    };
    let mut printed = Vec::new();
    let result = {
        let mut waiting = pin!(program::wait(child, timeout));
        let mut reading = pin!(async {
            (&mut output).take(OUTPUT_BYTES_MAX).read_to_end(&mut printed).await?;
            tokio::io::copy(&mut output, &mut tokio::io::sink()).await
        });
        tokio::select! {
            biased;
            _ = &mut reading => waiting.await,
            result = &mut waiting => {
                // The output only explains the result, so it may be incomplete.
                let _ = tokio::time::timeout(LAST_OUTPUT_TIMEOUT, reading).await;
                result
            }
        }
    };
    (result.map_err(|error| WriteError::rejected(error.reason)), String::from_utf8_lossy(&printed).into_owned())
}

fn start(line: &str) -> Result<(Child, pipe::Receiver), String> {
    let (sender, receiver) = pipe::pipe().map_err(|error| format_io_error(&error))?;
    let sender = sender.into_blocking_fd().map_err(|error| format_io_error(&error))?;
    let output = || sender.try_clone().map_or_else(|_| Stdio::null(), Stdio::from);
    let exec = Exec { command: vec![line.to_owned()], ..Exec::default() };
    let (child, _) = program::spawn(&exec, &Vec::new(), 1, |command, _| {
        command.stdin(Stdio::null()).stdout(output()).stderr(output()).process_group(0);
    })?;
    Ok((child, receiver))
}

/// The temporary file with the text of `check_config`. It is removed on drop.
struct CheckConfig(tempfile::TempPath);

impl CheckConfig {
    async fn write(text: &str, new: &Path, path: &Path) -> Result<Option<CheckConfig>, WriteError> {
        if text.is_empty() {
            return Ok(None);
        }
        // A program resolves a relative path in its configuration from some directory of its own.
        let absolute = std::path::absolute(new).map_err(|error| WriteError::retried(format_io_error(&error)))?;
        let text = expand_command(text, &[("src", &absolute), ("dest", path)])
            .map_err(|reason| WriteError::rejected(format!("check_config: {reason}")))?;
        run_blocking(move || {
            let failed = |error| format!("check_config: {}", format_io_error(&error));
            let mut file = create_temporary_sibling(&absolute, create_private_file).map_err(failed)?;
            file.as_file_mut().write_all(text.as_bytes()).map_err(failed)?;
            Ok(Some(CheckConfig(file.into_temp_path())))
        })
        .await
    }
}
