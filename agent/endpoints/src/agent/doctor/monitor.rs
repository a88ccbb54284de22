//! Runs the doctor's checks without a caller, and publishes the problems that last as findings.
//!
//! A healthy agent sends nothing for this. It probes the servers once after its start, and reuses the results until it
//! has a reason to doubt them. It looks up the DNS token only after DNS has been used.

use std::path::PathBuf;
use std::sync::Arc;

use agent_core::state::tables::UnixMs;
use agent_monitor_rules::doctor::faults::FaultKind;
use agent_monitor_rules::doctor::findings::{
    FindingChange, FindingList, FindingTracker, ReportedFinding, SHORT_INTERVAL,
};
use agent_monitor_rules::doctor::rates::Rates;
use agent_monitor_rules::doctor::{Facts, Problem, Severity, UnknownDnsToken, all_check_names, diagnose};
use agent_runtime::telemetry::Timer;
use agent_runtime::telemetry::exposition::Gauge;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::findings_file::{FILE_NAME, load, save};
use super::servers::{ServerFingerprint, ServerProbes};
use super::{Viewer, collect_facts, dns_token};
use crate::Api;
use crate::agent::top::describe_busiest_writer;

/// A larger step of the wall clock may have caused or removed a skew.
const CLOCK_STEP_MAX_MS: u64 = 2_000;

/// The checks whose problems only another probe can show to have ended.
const PROBED_CHECKS: [&str; 4] = ["quorum", "rpc", "clock", "migration"];

/// The findings of an agent.
#[derive(Default)]
pub struct AgentFindings {
    pub(super) list: ArcSwap<FindingList>,
    /// What this node's status tells the leader.
    pub(crate) reported: watch::Sender<Vec<ReportedFinding>>,
    pub(super) rates: Mutex<Rates>,
}

impl AgentFindings {
    /// For each check, 0 without a finding, 1 for a warning, and 2 if one is critical. Empty while that is unknown.
    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let list = self.list.load();
        let gauge = |check: &str| {
            let severities = list.current.iter().filter(|it| it.problem.check == check).map(|it| it.problem.severity);
            let value = match severities.max() {
                None => 0.0,
                Some(Severity::Warning) => 1.0,
                Some(Severity::Critical) => 2.0,
            };
            Gauge { name: "agent.finding".into(), labels: vec![("check".into(), check.to_owned())], value }
        };
        all_check_names().into_iter().filter(|_| list.is_evaluated).map(gauge).collect()
    }
}

/// The facts that need the network, and the circumstances in which they were collected.
#[derive(Default)]
struct RemoteFacts {
    probes: ServerProbes,
    /// `None` if the probes must be repeated.
    circumstances: Option<Circumstances>,
    unknown_dns_token: Option<UnknownDnsToken>,
    dns_queries: u64,
}

struct Circumstances {
    servers: ServerFingerprint,
    /// The wall clock's lead over the monotonic one.
    clock_offset_ms: i64,
    /// A renewal is an occasion to notice a clock that drifts.
    certificate_ms: Option<UnixMs>,
}

impl RemoteFacts {
    async fn refresh(&mut self, api: &Api) {
        let current = Circumstances {
            servers: ServerFingerprint::of(api),
            clock_offset_ms: api.env.clock.wall_ms().wrapping_sub(api.env.monotonic_unix_ms()).cast_signed(),
            certificate_ms: api.agent_tls.expiry().certificate_ms,
        };
        let is_unchanged = self.circumstances.as_ref().is_some_and(|known| {
            (&known.servers, known.certificate_ms) == (&current.servers, current.certificate_ms)
                && known.clock_offset_ms.abs_diff(current.clock_offset_ms) <= CLOCK_STEP_MAX_MS
        });
        let is_failing =
            api.env.faults.lasting().iter().any(|it| matches!(it.kind, FaultKind::Rpc | FaultKind::ServerError));
        if !is_unchanged || is_failing {
            (self.probes, self.circumstances) = (ServerProbes::run(api).await, Some(current));
            // That changes without a sign, and each server reports its own notifiers.
            let statuses = self.probes.servers.iter_mut().filter_map(|server| server.status.as_mut().ok());
            statuses.for_each(|status| status.duties.has_failing_notifier = false);
        }
        let queries = api.metrics.count_of(Timer::DnsDomainQuery);
        if std::mem::replace(&mut self.dns_queries, queries) != queries || self.unknown_dns_token.is_some() {
            self.unknown_dns_token = dns_token::examine(api).await.unknown;
        }
    }

    /// Returns the current problems; `None` if the agent is stopping.
    async fn evaluate(&mut self, api: &Api) -> Option<Vec<Problem>> {
        self.refresh(api).await;
        let facts = collect_facts(api, Viewer::Host, self.probes.clone(), self.unknown_dns_token).await.ok()?;
        // A finding reaches the log, alerts and a hub, whose readers may have no permission for any key.
        let busiest_writer = facts.busiest_writer.as_ref().and_then(|_| describe_busiest_writer(api, false));
        let problems = diagnose(&Facts { is_unattended: true, busiest_writer, ..facts }).problems;
        if problems.iter().any(|it| PROBED_CHECKS.contains(&it.check.as_str())) || !self.probes.tcp_blocked.is_empty() {
            self.circumstances = None;
        }
        Some(problems)
    }
}

/// Keeps the findings current until `stopped` resolves.
pub async fn run(api: Arc<Api>, data_dir: Option<PathBuf>, stopped: impl Future<Output = ()>) {
    let file = data_dir.map(|directory| directory.join(FILE_NAME));
    let mut tracker = FindingTracker::resume(load(file.clone()).await.unwrap_or_default());
    api.findings.list.store(Arc::new(tracker.list()));
    tokio::select! {
        biased;
        () = stopped => {}
        () = evaluate_forever(&api, &mut tracker, file.as_ref()) => {}
    }
    if tracker.has_unsaved_change() {
        save(&mut tracker, file.as_ref()).await;
    }
}

async fn evaluate_forever(api: &Api, tracker: &mut FindingTracker, file: Option<&PathBuf>) {
    let mut remote = RemoteFacts::default();
    sleep(SHORT_INTERVAL).await;
    while let Some(problems) = Box::pin(remote.evaluate(api)).await {
        let now = api.env.now();
        api.load.advance(now);
        tracker.update(now, api.env.clock.wall_ms(), problems).iter().for_each(log_change);
        api.findings.list.store(Arc::new(tracker.list()));
        api.findings.reported.send_if_modified(|known| std::mem::replace(known, tracker.reported()) != *known);
        if tracker.is_save_due(now) {
            save(tracker, file).await;
        }
        sleep(tracker.interval()).await;
    }
}

fn log_change(change: &FindingChange) {
    match change {
        FindingChange::Began(Problem { check, severity: Severity::Warning, message, remedy, .. }) => {
            tracing::warn!(%check, remedy, "finding: {message}");
        }
        FindingChange::Began(Problem { check, message, remedy, .. }) => {
            tracing::error!(%check, remedy, "finding: {message}")
        }
        FindingChange::Ended(Problem { check, message, .. }) => tracing::info!(%check, "finding has ended: {message}"),
    }
}
