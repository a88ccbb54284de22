//! Scenario tests for the local state, with simulated time and a real catalog state to sync with.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::command::Register;
use agent_core::state::tables::{Check, Node, Service, State, Status};
use agent_core::state::{Command, Proposal, Reply, apply};

use super::anti_entropy::CatalogNodeRecords;
use super::*;
use crate::health::spec::{CheckKind, CheckOutcome, CheckSpec, ServiceSpec};
use Status::{Critical, Passing, Warning};

mod check_status;
mod denials;
mod discovering;
mod evidence;
mod hub;
mod log;
mod origins;
mod registering;
mod syncing;
mod tag_checks;

const SECOND: Duration = Duration::from_secs(1);

/// An agent with a catalog that responds immediately.
struct World {
    local: LocalState,
    now: Instant,
    catalog: State,
    /// Whether the catalog can be read and written.
    is_reachable: bool,
    /// The tokens whose writes ACLs deny. The empty token is the agent's.
    denied_tokens: Vec<&'static str>,
    writes: Vec<Command>,
    runs: Vec<(String, RunId)>,
    persisted: Vec<String>,
    cancelled: Vec<RunId>,
    watched: Vec<String>,
    introductions: u32,
    log: Vec<String>,
}

impl World {
    fn new() -> Self {
        World::with_settings(|_| {})
    }

    fn with_settings(change: impl FnOnce(&mut Settings)) -> Self {
        let node = Node { id: "id-1".into(), name: "n1".into(), address: "10.0.0.1".into(), ..Node::default() };
        let mut settings = Settings::new(node, 7);
        change(&mut settings);
        World {
            local: LocalState::new(settings),
            now: Instant::START,
            catalog: State::default(),
            is_reachable: true,
            denied_tokens: Vec::new(),
            writes: Vec::new(),
            runs: Vec::new(),
            persisted: Vec::new(),
            cancelled: Vec::new(),
            watched: Vec::new(),
            introductions: 0,
            log: Vec::new(),
        }
    }

    /// Steps the machine, performs its outputs, and returns the reply, if any.
    fn step(&mut self, input: Input) -> Option<Result<(), Refusal>> {
        let mut inputs = vec![input];
        let mut reply = None;
        while let Some(input) = inputs.pop() {
            for output in self.local.step(self.now, input) {
                match output {
                    Output::Run { spec, run } => self.runs.push((spec.id.clone(), run)),
                    Output::Cancel { run, .. } => self.cancelled.push(run),
                    Output::ReadRemote => inputs.push(Input::RemoteView(self.read_catalog())),
                    Output::Sync { id, commands, tokens } => {
                        let write = |(command, token): (_, String)| match self.denied_tokens.contains(&token.as_str()) {
                            true => SyncResult::Blocked("ACL not found".to_owned()),
                            false => self.write_catalog(command),
                        };
                        let results = commands.into_iter().zip(tokens).map(write).collect();
                        inputs.push(Input::SyncDone { id, results });
                    }
                    Output::Persist(record) => self.persisted.push(describe_persisted_record(&record)),
                    Output::ForgetService(id) => self.persisted.push(format!("-service {id}")),
                    Output::ForgetCheck(id) => self.persisted.push(format!("-check {id}")),
                    Output::WatchNodes(nodes) => self.watched = nodes,
                    Output::Introduce => self.introductions += 1,
                    Output::Reply(result) => reply = Some(result),
                    Output::StatusChanged(_) => {}
                    Output::Log(line) if line.severity == LogSeverity::Debug => {}
                    Output::Log(line) => self.log.push(format_log_line(&line)),
                }
            }
        }
        reply
    }

    fn read_catalog(&self) -> Result<Box<CatalogNodeRecords>, String> {
        let remote = || Box::new(CatalogNodeRecords::of(&self.catalog, "n1"));
        self.is_reachable.then(remote).ok_or_else(|| "No cluster leader".to_owned())
    }

    fn write_catalog(&mut self, command: Command) -> SyncResult {
        if !self.is_reachable {
            return SyncResult::Failed("No cluster leader".to_owned());
        }
        self.writes.push(command.clone());
        match self.apply(command) {
            Reply::Refused(refusal) => SyncResult::Failed(refusal.to_string()),
            _ => SyncResult::Done,
        }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let index = self.catalog.index + 1;
        apply(&mut self.catalog, index, &Proposal { id: index.into(), now_ms: 1, command }).reply
    }

    /// Advances time, ticking at every deadline.
    fn advance_time(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, _)) = self.local.deadline().filter(|(at, _)| *at <= end) {
            self.now = self.now.max(at);
            self.step(Input::Tick);
        }
        self.now = end;
    }

    fn finish_run(&mut self, status: Status, output: &str) {
        self.finish_run_with(CheckOutcome::new(status, output.into()));
    }

    fn finish_run_with(&mut self, outcome: CheckOutcome) {
        let (id, run) = self.runs.pop().expect("a run is in flight");
        self.step(Input::ProbeDone { id, run, outcome });
    }

    fn add_service(&mut self, id: &str, checks: Vec<CheckSpec>) {
        let added = self.step(add_service_input(id, &[], checks));
        assert_eq!(added, Some(Ok(())));
    }

    fn add_check(&mut self, spec: CheckSpec) -> Option<Result<(), Refusal>> {
        self.step(Input::AddCheck { spec: Box::new(spec), source: DefinitionSource::Api })
    }

    fn update_ttl_check(&mut self, id: &str, status: Status, output: &str) -> Option<Result<(), Refusal>> {
        self.step(Input::TtlUpdate { id: id.into(), status, output: output.into() })
    }

    fn status_and_output_of_check(&self, id: &str) -> (Status, String) {
        let check = &self.local.view().checks[id].check;
        (check.status, check.output.clone())
    }

    fn catalog_check(&self, id: &str) -> Option<(Status, String)> {
        let check = self.catalog.checks.get(&("n1".to_owned(), id.to_owned()))?;
        Some((check.status, check.output.clone()))
    }

    fn catalog_services(&self) -> Vec<&str> {
        self.catalog.services.values().map(|service| service.id.as_str()).collect()
    }
}

fn format_log_line(line: &LogLine) -> String {
    let LogLine { severity, message, service, check, status: _, error } = line;
    let fields = [("service", service), ("check", check), ("error", error)];
    let fields = fields.iter().filter_map(|(name, value)| Some(format!(" {name}={}", value.as_ref()?)));
    let fields: String = fields.collect();
    format!("{severity:?} {message}{}{fields}", if fields.is_empty() { "" } else { ":" })
}

fn describe_persisted_record(record: &PersistedRecord) -> String {
    match record {
        PersistedRecord::Service(spec) => format!("+service {}", spec.service.id),
        PersistedRecord::Check(spec) => format!("+check {}", spec.id),
        PersistedRecord::Ttl { id, .. } => format!("+ttl {id}"),
    }
}

fn service(id: &str, tags: &[&str]) -> Service {
    Service {
        id: id.into(),
        name: id.into(),
        tags: tags.iter().map(|t| (*t).to_owned()).collect(),
        ..Service::default()
    }
}

fn add_service_input(id: &str, tags: &[&str], checks: Vec<CheckSpec>) -> Input {
    let spec = Box::new(ServiceSpec::new(service(id, tags), checks));
    Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false }
}

fn ttl_check_spec(id: &str, seconds: u64) -> CheckSpec {
    CheckSpec::new(id, CheckKind::Ttl { ttl_ms: seconds * 1000 })
}

fn tcp_check_spec(id: &str) -> CheckSpec {
    let kind = CheckKind::Tcp { address: "a:1".into(), use_tls: false, tls: Default::default() };
    CheckSpec { interval_ms: 10_000, ..CheckSpec::new(id, kind) }
}

fn alias_check_spec(id: &str, node: &str, service: &str) -> CheckSpec {
    CheckSpec::new(id, CheckKind::Alias { node: node.into(), service: service.into() })
}
