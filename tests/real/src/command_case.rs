//! CLI test cases: files of commands and their expected output, run against an agent.
//!
//! This module parses, runs, compares and re-records the format described in `tests/cases/cli/README.md`. It has no
//! knowledge of specific commands. Where lictor and Consul differ, it does not decide which output is correct.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use regex::Regex;

use crate::agent::Binary;
use crate::http::Connection;

/// A step in a case file, or a comment between steps.
enum Step {
    Remark(String),
    File { name: String, text: Vec<String> },
    Request { line: String },
    Run(CommandStep),
}

/// A command line and its expected output.
struct CommandStep {
    line: String,
    /// Whether the command runs only against lictor, and is skipped for Consul.
    is_lictor_only: bool,
    /// The output expected from Consul, and from lictor unless `ours` is set.
    expected: Vec<String>,
    /// The reason that lictor's output differs from Consul's, and the output expected from lictor.
    ours: Option<(String, Vec<String>)>,
}

/// The environment that cases run in: a binary named `consul`, an agent and a private directory.
pub struct CliHarness {
    /// The agent that commands talk to.
    pub address: Ipv4Addr,
    /// The working directory of commands, which also holds the files that cases create.
    pub folder: PathBuf,
    binary: Binary,
    variables: Vec<(String, String)>,
}

impl CliHarness {
    /// Sets up the environment in `folder`, which must be empty and writable.
    pub fn new(binary: Binary, address: Ipv4Addr, folder: &Path) -> CliHarness {
        let tools = folder.join("bin");
        fs::create_dir(&tools).expect("the folder is empty and writable");
        symlink(binary.path(), tools.join("consul")).expect("the folder is writable");
        let path = format!("{}:/usr/bin:/bin", tools.display());
        let variables = [
            ("PATH", path),
            ("HOME", folder.display().to_string()),
            ("CONSUL_HTTP_ADDR", format!("{address}:8500")),
            ("address", address.to_string()),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value)).into();
        CliHarness { address, folder: folder.to_owned(), binary, variables }
    }

    /// Adds an environment variable for the commands.
    pub fn with_variable(mut self, name: &str, value: &str) -> CliHarness {
        self.variables.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Runs every case of a file. Returns the differences, and a new text for the file. In the new text, this agent's
    /// output replaces the expected output.
    pub fn replay(&mut self, text: &str) -> (Vec<String>, String) {
        let mut differences = Vec::new();
        let mut recorded = String::new();
        for mut step in parse_steps(text) {
            match &mut step {
                Step::Remark(_) => {}
                Step::File { name, text } => {
                    let text: String = text.iter().map(|line| format!("{line}\n")).collect();
                    fs::write(self.folder.join(name), text).expect("the folder is writable");
                }
                Step::Request { line } => self.send_http_request(line),
                Step::Run(run) => differences.extend(self.run_and_compare(run)),
            }
            step.write(&mut recorded);
        }
        (differences, recorded)
    }

    fn send_http_request(&mut self, line: &str) {
        let (line, variable) = match line.split_once(" -> ") {
            Some((line, variable)) => (line, Some(variable)),
            None => (line, None),
        };
        let mut words = line.splitn(3, ' ');
        let method = words.next();
        let path = words.next();
        let body = words.next().unwrap_or_default();
        let (method, path) = method.zip(path).expect("a request has a method and a path");
        let mut connection = Connection::open(self.address).expect("the agent listens");
        let response = connection.request(method, path, body.as_bytes()).expect("the agent answers");
        assert_eq!(response.status, 200, "{line}: {}", response.text());
        if let Some(name) = variable {
            let answer: serde_json::Value = serde_json::from_slice(&response.body).expect("the answer is JSON");
            let id = answer["ID"].as_str().expect("the answer has an ID").to_owned();
            self.variables.push((name.to_owned(), id));
        }
    }

    /// Runs the command line of the step `run`. On a mismatch, returns the difference and replaces the step's expected
    /// output with the actual output.
    fn run_and_compare(&self, run: &mut CommandStep) -> Option<String> {
        if run.is_lictor_only && self.binary == Binary::Consul {
            return None;
        }
        let mut got = self.run(&run.line);
        if run.ours.is_none() && !run.is_lictor_only {
            got.retain(|line| !line.starts_with("! Hint: "));
        }
        let expected = match (&mut run.ours, self.binary) {
            (Some((_, ours)), Binary::Lictor | Binary::Peer) => ours,
            (Some(_), Binary::Consul) | (None, _) => &mut run.expected,
        };
        if self.matches(expected, &got) {
            return None;
        }
        let wanted = expected.join("\n");
        let shown = got.join("\n");
        *expected = got.iter().map(|line| self.mask_varying_parts(line)).collect();
        Some(format!("$ {}\n--- expected\n{wanted}\n--- got\n{shown}\n", run.line))
    }

    /// Runs a line in a shell and returns its output in the case file notation.
    fn run(&self, line: &str) -> Vec<String> {
        let output = Command::new("sh")
            .args(["-c", line])
            .current_dir(&self.folder)
            .env_clear()
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .output()
            .expect("there is a shell");
        let mut lines = format_output_lines("  ", &output.stdout);
        lines.extend(format_output_lines("! ", &output.stderr));
        match output.status.code() {
            Some(0) => {}
            Some(code) => lines.push(format!("= {code}")),
            None => lines.push("= signal".to_owned()),
        }
        lines
    }

    fn matches(&self, expected: &[String], got: &[String]) -> bool {
        let patterns: Vec<String> = expected.iter().map(|line| self.expected_line_regex(line)).collect();
        let pattern = Regex::new(&format!(r"\A{}\z", patterns.concat())).expect("patterns are escaped");
        let text: String = got.iter().map(|line| format!("{line}\n")).collect();
        pattern.is_match(&text)
    }

    fn expected_line_regex(&self, line: &str) -> String {
        let marker = &line[..line.len().min(2)];
        if line[marker.len()..] == *"«lines»" {
            return format!("(?:{}.*\n)*", regex::escape(marker));
        }
        let mut pattern = String::new();
        let mut rest = line;
        while let Some((before, after)) = rest.split_once('«') {
            let (name, after) = after.split_once('»').expect("« ends with »");
            pattern.push_str(&regex::escape(before));
            pattern.push_str(&match name {
                "" => String::new(),
                "any" => ".*".to_owned(),
                "number" => "[0-9]+".to_owned(),
                "uuid" => UUID_REGEX.to_owned(),
                "time" => format!("(?:{TIMESTAMP_REGEX})"),
                "address" => regex::escape(&self.address.to_string()),
                "folder" => regex::escape(&self.folder.display().to_string()),
                other => panic!("there is no «{other}»: {line}"),
            });
            rest = after;
        }
        format!("{pattern}{}\n", regex::escape(rest))
    }

    /// Replaces the parts of an output line that vary between runs with placeholders.
    fn mask_varying_parts(&self, line: &str) -> String {
        let line = line.replace(&self.folder.display().to_string(), "«folder»");
        let line = line.replace(&self.address.to_string(), "«address»");
        let replaced = |line: String, pattern: &str, mark: &str| {
            Regex::new(pattern).expect("the pattern is well formed").replace_all(&line, mark).into_owned()
        };
        replaced(replaced(line, TIMESTAMP_REGEX, "«time»"), UUID_REGEX, "«uuid»")
    }
}

/// Matches a timestamp in Go's default format or in JSON format.
const TIMESTAMP_REGEX: &str = r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?: [0-9:.]+ \+0000 UTC|T[0-9:.]+Z)";

const UUID_REGEX: &str = "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}";

fn format_output_lines(marker: &str, output: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(output);
    let mut lines: Vec<String> = text.lines().map(|line| format!("{marker}{line}")).collect();
    if let (Some(last), false) = (lines.last_mut(), text.ends_with('\n')) {
        last.push('\\');
    }
    lines
}

fn parse_steps(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in text.lines() {
        let (marker, rest) = line.split_at_checked(2).unwrap_or((line, ""));
        match (marker, steps.last_mut()) {
            ("$ " | "% ", _) => {
                let line = rest.to_owned();
                let is_lictor_only = marker == "% ";
                steps.push(Step::Run(CommandStep { line, is_lictor_only, expected: Vec::new(), ours: None }));
            }
            ("~ ", Some(Step::Run(run))) => run.ours = Some((rest.to_owned(), Vec::new())),
            ("> ", _) => steps.push(Step::Request { line: rest.to_owned() }),
            ("@ ", _) => steps.push(Step::File { name: rest.to_owned(), text: Vec::new() }),
            ("< " | "<", Some(Step::File { text, .. })) => text.push(rest.to_owned()),
            ("  " | "! " | "= ", Some(Step::Run(run))) => {
                run.ours.as_mut().map_or(&mut run.expected, |(_, lines)| lines).push(line.to_owned());
            }
            ("# " | "#" | "", _) => steps.push(Step::Remark(line.to_owned())),
            _ => panic!("not a line of a case: {line:?}"),
        }
    }
    steps
}

impl Step {
    fn write(&self, text: &mut String) {
        match self {
            Step::Remark(line) => text.push_str(&format!("{line}\n")),
            Step::Request { line } => text.push_str(&format!("> {line}\n")),
            Step::File { name, text: lines } => {
                text.push_str(&format!("@ {name}\n"));
                lines.iter().for_each(|line| text.push_str(&format!("< {line}\n")));
            }
            Step::Run(CommandStep { line, is_lictor_only, expected, ours }) => {
                text.push_str(&format!("{} {line}\n", if *is_lictor_only { '%' } else { '$' }));
                expected.iter().for_each(|line| text.push_str(&mark_trailing_whitespace(line)));
                if let Some((reason, lines)) = ours {
                    text.push_str(&format!("~ {reason}\n"));
                    lines.iter().for_each(|line| text.push_str(&mark_trailing_whitespace(line)));
                }
            }
        }
    }
}

/// Formats an output line, marking its end if it has trailing whitespace.
fn mark_trailing_whitespace(line: &str) -> String {
    format!("{line}{}\n", if line.ends_with([' ', '\t']) { "«»" } else { "" })
}
