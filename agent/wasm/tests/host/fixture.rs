//! Test fixtures: guests that are built once, a host with a captured log and a fake resolver, and an assertion that the
//! host still works.

use agent_wasm::{
    CheckOutcome, Failure, Grants, Host, HostSettings, Limits, LogLevel, LogLine, LookupFuture, NameResolver,
    NetworkGrant, Plugin, PluginLog, RunReport, UrlGrant,
};
use real::guests::{guest_component, guest_module};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The captured log lines, as plugin, subject, level and message.
#[derive(Default)]
pub struct Log(pub Mutex<Vec<(String, String, LogLevel, String)>>);

impl Log {
    pub fn messages(&self) -> Vec<String> {
        self.0.lock().unwrap().iter().map(|(.., message)| message.clone()).collect()
    }
}

impl PluginLog for Log {
    fn line(&self, line: &LogLine<'_>) {
        let LogLine { plugin, subject, level, message } = *line;
        self.0.lock().unwrap().push((plugin.to_owned(), subject.to_owned(), level, message.to_owned()));
    }
}

/// A fake resolver whose records a test can change.
#[derive(Default)]
pub struct FakeResolver(pub Mutex<BTreeMap<String, Vec<IpAddr>>>);

impl FakeResolver {
    pub fn set(&self, name: &str, ip: &str) {
        self.0.lock().unwrap().insert(name.to_owned(), vec![ip.parse().unwrap()]);
    }
}

impl NameResolver for FakeResolver {
    fn lookup(&self, name: &str) -> LookupFuture {
        let found = self.0.lock().unwrap().get(name).cloned();
        Box::pin(async move { found.ok_or_else(|| std::io::Error::other("no such name")) })
    }
}

pub struct Fixture {
    pub host: Host,
    pub log: Arc<Log>,
    pub names: Arc<FakeResolver>,
    /// Whether the hostile guest is the module instead of the component.
    pub uses_module: bool,
}

/// Returns the code cache directory that all tests share, so that each guest is compiled only once.
pub fn shared_cache() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("compiled-guests")
}

impl Fixture {
    pub fn new() -> Fixture {
        Fixture::with_settings(Some(shared_cache()), 64 << 20, rustls::RootCertStore::empty())
    }

    /// One fixture for the hostile component, and one for the hostile module.
    pub fn for_each_format() -> [Fixture; 2] {
        [false, true].map(|uses_module| Fixture { uses_module, ..Fixture::new() })
    }

    pub fn with_settings(cache: Option<PathBuf>, memory_bytes_max: u64, roots: rustls::RootCertStore) -> Fixture {
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(agent_tls::ring_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let log = Arc::new(Log::default());
        let names = Arc::new(FakeResolver::default());
        let host = Host::new(HostSettings {
            cache,
            memory_bytes_max: memory_bytes_max.max(2 << 20),
            http_tls: Arc::new(tls),
            log: log.clone(),
            lookup: names.clone(),
            lasting_states: Arc::default(),
        });
        Fixture { host: host.unwrap(), log, names, uses_module: false }
    }

    pub async fn load(&self, name: &str) -> Plugin {
        self.host.load(guest_component(name)).await.unwrap()
    }

    /// Runs the `hostile` test plugin once, which misbehaves on request. `what` names the action, and `with` is its
    /// argument.
    pub async fn run_hostile_guest(&self, what: &str, with: &str, grants: &Grants, limits: &Limits) -> CheckReport {
        let (plugin, config) = match self.uses_module {
            false => (self.load("hostile").await, serde_json::json!({"do": what, "with": with})),
            true => (self.host.load(guest_module()).await.unwrap(), serde_json::json!({"args": [what, with]})),
        };
        let limits = &Limits { program_cpu: limits.cpu, program_memory_bytes: limits.memory_bytes, ..limits.clone() };
        plugin.description().schema.check(&config).unwrap();
        let ran = plugin.check(grants, limits, "victim", &config.to_string()).await;
        self.assert_host_unharmed().await;
        ran
    }

    /// Asserts that no memory is still held and that another plugin runs normally.
    pub async fn assert_host_unharmed(&self) {
        assert_eq!(self.host.memory_in_use(), 0);
        let ran = self.load("trivial").await.check(&Grants::default(), &Limits::default(), "other", "{}").await;
        assert_eq!(ran.result.unwrap().output, "ok");
        assert_eq!(self.host.memory_in_use(), 0);
    }
}

pub type CheckReport = RunReport<Result<CheckOutcome, Failure>>;

/// Returns the failure message, or the guest's outcome together with the host's denials.
pub fn format_report(ran: &CheckReport) -> String {
    match &ran.result {
        Err(failure) => failure.to_string(),
        Ok(outcome) => format!("{:?}: {} [{}]", outcome.status, outcome.output, ran.denied.join("; ")),
    }
}

#[track_caller]
pub fn assert_report_contains(ran: &CheckReport, words: &[&str]) {
    let text = format_report(ran);
    for word in words {
        assert!(text.contains(word), "{text:?} does not say {word:?}");
    }
}

pub fn network_grants(grants: &[&str]) -> Grants {
    let network = grants.iter().map(|grant| NetworkGrant::parse(grant).unwrap()).collect();
    Grants { network, ..Grants::default() }
}

pub fn url_grants(grants: &[&str]) -> Grants {
    Grants { urls: grants.iter().map(|grant| UrlGrant::parse(grant).unwrap()).collect(), ..Grants::default() }
}
