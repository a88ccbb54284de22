//! `plugin test`: runs a plugin against the responses that a file declares, and compares the results with the file's
//! expectations.
//!
//! The plugin runs in the same sandbox as in an agent, and has no access to the real network. [`http`] answers requests
//! in this process, [`sockets`] serves TCP and UDP on loopback, and [`catalog`] provides a renderer's data. Every host
//! name lookup fails.

mod case;
mod catalog;
mod http;
mod sockets;

use std::io;
use std::path::Path;
use std::sync::Arc;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_node_rules::plugin::notification::Notification;
use agent_wasm::{
    CheckOutcome, FailureKind, File, Grants, Limits, LookupFuture, NameResolver, Plugin, RenderRequest, RunReport,
    Status, WitWorld,
};
use tokio::task::LocalSet;

use super::run::{
    self, CPU_FLAG, FILES_FLAG, INPUT_FILE_BYTES_MAX, MEMORY_FLAG, OUTPUT_FLAG, PLUGIN_DIR_FLAG, SOCKETS_FLAG,
    WALL_TIME_FLAG,
};
use super::watch::{self, WatchedInputs};
use case::Case;
use http::HttpServers;
use sockets::MockPeers;

/// The flags of `plugin test`.
pub const FLAGS: &[FlagSpec] =
    &[MEMORY_FLAG, CPU_FLAG, WALL_TIME_FLAG, SOCKETS_FLAG, OUTPUT_FLAG, FILES_FLAG, PLUGIN_DIR_FLAG, watch::FLAG];

/// The test file that is used if the command line names no file.
const DEFAULT_FILE: &str = "tests.hcl";

/// The datacenter name that a test passes to notifiers and renderers. `NODE_NAME` is the node name that it passes.
const DATACENTER_NAME: &str = "dc1";
const NODE_NAME: &str = "example-node";

/// The time of the sample notification, in milliseconds since 1970. It is fixed, so that requests are repeatable.
const NOTIFICATION_TIME_MS: u64 = 1_700_000_000_000;

/// How much of a request is quoted in a message, in bytes.
const EXCERPT_BYTES_MAX: usize = 512;

/// Runs `plugin test`.
pub fn test(call: &mut Invocation) -> Result<(), Failure> {
    let (plugin, files) = match call.args() {
        [] => return Err(Failure::new("Missing FILE argument")),
        [plugin] => (plugin.clone(), vec![DEFAULT_FILE.to_owned()]),
        [plugin, files @ ..] => (plugin.clone(), files.to_vec()),
    };
    let mut runner = Runner { http: Arc::default(), limits: run::limits_from_flags(call)?, tests_started: 0 };
    watch::run_or_watch(call, |call, inputs| runner.run_files(call, inputs, &plugin, &files))
}

struct Runner {
    http: Arc<HttpServers>,
    limits: Limits,
    /// The number of tests started so far. The count also serves as each test's unique key for plugin state, so that no
    /// two tests share state.
    tests_started: u64,
}

impl Runner {
    fn run_files(
        &mut self,
        call: &mut Invocation,
        inputs: &mut WatchedInputs,
        path: &str,
        files: &[String],
    ) -> Result<(), Failure> {
        inputs.watch(path);
        let mut cases = Vec::new();
        for file in files {
            inputs.watch(file);
            cases.extend(read_cases(file)?);
        }
        for case in &mut cases {
            inputs.watch_script(&case.config_value(), &case.directories);
            case.config = super::script_file::add_to_config(path, std::mem::take(&mut case.config))?;
        }
        let plugin =
            inputs.load_plugin(super::read_file_or_bundled_plugin(call, path)?, |component| self.load(component));
        let plugin = plugin.map_err(|reason| Failure::new(format!("{path}: {reason}")))?;
        let mut failed = 0;
        for case in &cases {
            let problems = super::block_on(LocalSet::new().run_until(self.run_case(&plugin, case)));
            let problems = problems.unwrap_or_else(|reason| vec![reason]);
            failed += usize::from(!problems.is_empty());
            call.print_line(&format!("{} {}", if problems.is_empty() { "ok  " } else { "FAIL" }, case.name));
            problems.iter().flat_map(|text| text.lines()).for_each(|line| call.print_line(&format!("     {line}")));
        }
        call.print_line(&format!("{} passed, {failed} failed", cases.len() - failed));
        if failed == 0 { Ok(()) } else { Err(Failure::new("")) }
    }

    fn load(&self, component: Vec<u8>) -> Result<Plugin, String> {
        super::block_on(async {
            let host = super::start_host(Arc::new(EmptyResolver), &component).await?;
            host.set_http_responder(self.http.clone());
            super::load_trusted_plugin_into(&host, component).await
        })
    }

    /// Runs one test, and returns what went wrong. An error means that the test could not start.
    async fn run_case(&mut self, plugin: &Plugin, case: &Case) -> Result<Vec<String>, String> {
        let world = if case.kind.is_empty() {
            plugin.world_for(&case.config)
        } else {
            run::parse_plugin_kind("kind", &case.kind)?
        };
        let schema = plugin.description().schema.check(&case.config_value());
        schema.map_err(|violations| format!("config: {}", violations.messages.join("\n        ")))?;
        let peers = MockPeers::start(&case.tcp, &case.udp).await;
        let peers = peers.map_err(|error| format!("could not listen on loopback: {}", go::format_io_error(&error)))?;
        let network = peers.grants();
        let directories = case.directories.clone();
        self.http.start_test(&case.http);
        self.tests_started += 1;
        let attempt = ConfiguredPlugin {
            plugin,
            case,
            grants: Grants { network, directories, state: true, ..Grants::default() },
            limits: &self.limits,
            subject: self.tests_started.to_string(),
            config: peers.substitute_loopback_addresses(&case.config),
        };
        for _ in 1..case.runs {
            attempt.run(world).await?;
        }
        let (mut outcome, denied) = attempt.run(world).await?;
        outcome.output = peers.restore_declared_addresses(&outcome.output);
        let unfinished = peers.finish_test().await;
        let mut problems = [case.expect.differences(&outcome), self.http.finish_test(), unfinished].concat();
        problems
            .extend(denied.iter().map(|clause| format!("The plugin {}.", peers.restore_declared_addresses(clause))));
        if !problems.is_empty() {
            problems.push(format!("Output: {}", outcome.output));
        }
        Ok(problems)
    }
}

/// A plugin with the settings of one test.
struct ConfiguredPlugin<'a> {
    plugin: &'a Plugin,
    case: &'a Case,
    grants: Grants,
    limits: &'a Limits,
    subject: String,
    config: String,
}

impl ConfiguredPlugin<'_> {
    /// Runs the plugin once. Returns the result as a check outcome, and the operations that were denied during the run.
    async fn run(&self, world: WitWorld) -> Result<(CheckOutcome, Vec<String>), String> {
        let ConfiguredPlugin { plugin, case, grants, limits, subject, config } = self;
        match world {
            WitWorld::HealthCheck => {
                to_check_outcome(plugin.check(grants, limits, subject, config).await, |outcome| outcome)
            }
            WitWorld::Notifier => {
                let sample = Notification::sample(DATACENTER_NAME, NODE_NAME, NOTIFICATION_TIME_MS);
                let ran = plugin.notify(grants, limits, subject, config, &sample).await;
                to_check_outcome(ran, |_| outcome_without_metrics(Status::Passing, String::new()))
            }
            WitWorld::Discoverer => {
                to_check_outcome(plugin.discover(grants, limits, subject, config).await, |services| {
                    let lines: Vec<String> = services.into_iter().map(run::format_service).collect();
                    outcome_without_metrics(Status::Passing, lines.join("\n"))
                })
            }
            WitWorld::TemplateRenderer => {
                let config = config.clone();
                let template = case.template.clone();
                let request =
                    RenderRequest { config, template, node: NODE_NAME.into(), datacenter: DATACENTER_NAME.into() };
                let ran = plugin.render(grants, limits, subject, request, Arc::new(case.catalog.clone())).await;
                to_check_outcome(ran, |files| {
                    outcome_without_metrics(Status::Passing, files.iter().map(format_file).collect())
                })
            }
        }
    }
}

/// Converts a run's result to a check outcome. An error that the plugin itself reports becomes a critical outcome. A
/// crash or an exceeded limit is returned as `Err`, so that the test fails even if it expects a critical outcome.
fn to_check_outcome<T>(
    ran: RunReport<Result<T, agent_wasm::Failure>>,
    convert: impl FnOnce(T) -> CheckOutcome,
) -> Result<(CheckOutcome, Vec<String>), String> {
    match ran.result {
        Ok(value) => Ok((convert(value), ran.denied)),
        Err(failure) if matches!(failure.kind, FailureKind::Reported(..) | FailureKind::Renderer(_)) => {
            Ok((outcome_without_metrics(Status::Critical, failure.kind.to_string()), ran.denied))
        }
        Err(failure) => Err(failure.to_string()),
    }
}

fn outcome_without_metrics(status: Status, output: String) -> CheckOutcome {
    CheckOutcome { status, output, metrics: Vec::new(), metric_errors: Vec::new() }
}

fn format_file(file: &File) -> String {
    let heading = if file.path.is_empty() { String::new() } else { format!("==> {}\n", file.path) };
    format!("{heading}{}\n", String::from_utf8_lossy(&file.content))
}

fn read_cases(file: &str) -> Result<Vec<Case>, Failure> {
    let bytes = super::read_bounded_file(file, INPUT_FILE_BYTES_MAX)?;
    let parse = || -> case::ParseResult<Vec<Case>> {
        let path = std::path::absolute(file)?;
        case::parse_file(&agent_compat::text::decode(&bytes)?, path.parent().unwrap_or(Path::new("/")))
    };
    parse().map_err(|error| Failure::new(format!("{file}: {error}")))
}

/// Returns the start of a request as a quoted string, for use in an error message.
fn excerpt(bytes: &[u8]) -> String {
    let ellipsis = if bytes.len() > EXCERPT_BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{ellipsis}", bytes[..bytes.len().min(EXCERPT_BYTES_MAX)].escape_ascii())
}

/// A resolver that knows no names, so that a test sends no DNS query.
struct EmptyResolver;

impl NameResolver for EmptyResolver {
    fn lookup(&self, _: &str) -> LookupFuture {
        Box::pin(std::future::ready(Err(io::Error::other("host names do not resolve in a test"))))
    }
}
