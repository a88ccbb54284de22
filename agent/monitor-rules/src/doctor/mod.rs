//! The rules of `lictor doctor`, which turn [`Facts`] about one agent into a [`Report`] of problems and their remedies.
//!
//! The agent collects the facts itself, because reachability, clocks and disks must be measured on the agent's host,
//! even if the command runs on another host. The rules use only the current state and recent [`faults`] and [`rates`],
//! so a problem disappears from the report once it is fixed. The agent also runs them by itself, and the problems that
//! last become [`findings`].

mod addresses;
mod alerts;
mod cluster;
mod facts;
pub mod faults;
pub mod findings;
mod host;
mod kind;
mod load;
pub mod rates;
mod security;
mod server_loss;
#[cfg(test)]
mod tests;
mod traffic;
mod visibility;

use agent_compat::sort::CompactSort;
use serde::{Deserialize, Serialize};

use kind::FindingKind;

pub use facts::{
    AclState, BackupFacts, Certificate, CertificateSource, ComponentFailure, ConfigSummary, ConfiguredPath,
    DiscovererFacts, Disk, Facts, FederationFacts, GossipFacts, HubAddresses, JoinRejection, PluginFacts, ServerDuties,
    ServerProbeResult, ServerStatus, TemplateReadFailure, UnknownDnsToken, UnrenderedTemplate,
};
pub use kind::ProblemIdentity;
pub use load::write_rate_max;

/// The maximum number of names that one message lists.
const LISTED_NAMES_MAX: usize = 10;

type CheckFn = fn(&Facts, &mut Findings<'_>);

/// All checks, each with the name that identifies it in reports and in the `-skip` flag.
const CHECKS: [(&str, CheckFn); 29] = [
    ("quorum", cluster::check_quorum),
    ("failure-tolerance", cluster::check_failure_tolerance),
    ("server-loss", server_loss::check_server_loss),
    ("rpc", cluster::check_rpc),
    ("gossip", cluster::check_gossip),
    ("addresses", addresses::check_addresses),
    ("flapping", traffic::check_flapping),
    ("wan", cluster::check_wan),
    ("replication", cluster::check_replication),
    ("migration", cluster::check_migration),
    ("clock", cluster::check_clock),
    ("certificates", security::check_certificates),
    ("acl", security::check_acls),
    ("encryption", security::check_encryption),
    ("settings", host::check_settings),
    ("sandbox", host::check_sandbox),
    ("disk", host::check_disks),
    ("shortages", host::check_shortages),
    ("slowness", load::check_slowness),
    ("wear", load::check_wear),
    ("dns", traffic::check_dns),
    ("requests", traffic::check_requests),
    ("connections", traffic::check_connections),
    ("backups", host::check_backups),
    ("discovery", host::check_discovery),
    ("templates", host::check_templates),
    ("watches", traffic::check_watches),
    ("plugins", host::check_plugins),
    ("notifiers", alerts::check_notifiers),
];

/// The result of all checks on one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    /// The agent's node name.
    pub node: String,
    /// The problems found. Critical problems come first.
    pub problems: Vec<Problem>,
    /// The checks that did not run, or ran only in part.
    pub skipped: Vec<SkippedCheck>,
}

/// The response of `/v1/agent/doctor`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReportWithNotes {
    /// The current findings.
    #[serde(flatten)]
    pub report: Report,
    /// Advice about ACL settings that may be intended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The recent findings that have ended, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<findings::Finding>,
}

/// Explains that DNS needs a token, and lists the commands that provide one. `site_policy` is `fleet.dns_policy`.
#[must_use]
pub fn dns_token_commands(site_policy: &str) -> (String, Vec<String>) {
    let remedy = match site_policy {
        "" => {
            "For all agents, set acl.enable_dns_token = true on a server of the primary datacenter, and restart it.\n\
               For only this agent, run here with a management token:"
                .to_owned()
        }
        name => format!("Assign a policy named {name:?} at the hub, or run here with the site's management token:"),
    };
    let commands = [
        "token=$(lictor acl token create -templated-policy=builtin/dns | awk '/^SecretID/ { print $2 }')",
        "lictor acl set-agent-token dns \"$token\"",
    ];
    (
        format!("DNS refuses lookups until it has a token that can read services and nodes.\n{remedy}"),
        commands.map(str::to_owned).into(),
    )
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// The check that found the problem. A newer agent may have checks that are not in [`all_check_names`].
    pub check: String,
    /// How urgent the problem is.
    pub severity: Severity,
    /// A description of the problem.
    pub message: String,
    /// What the operator should do.
    pub remedy: String,
    /// What tells this problem from all others.
    #[serde(skip)]
    pub identity: ProblemIdentity,
}

impl Problem {
    /// Identifies a problem over time and across nodes.
    pub fn finding_id(&self) -> String {
        self.identity.finding_id()
    }

    /// Returns the part of a problem with a list that concerns only `names`.
    fn listing_only(&self, names: Vec<String>) -> Problem {
        let all = format_truncated_list(&self.identity.listed);
        let message = match self.message.rsplit_once(&all) {
            Some((before, after)) => format!("{before}{}{after}", format_truncated_list(&names)),
            None => self.message.clone(),
        };
        Problem { message, identity: ProblemIdentity { listed: names, ..self.identity.clone() }, ..self.clone() }
    }
}

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The agent works, but is degraded or at risk.
    Warning,
    /// A feature of the agent or the cluster does not work, or the API is unprotected.
    Critical,
}

impl Severity {
    /// Returns `warning` or `critical`.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// A check that did not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SkippedCheck {
    /// The name of the check.
    pub check: String,
    /// Why the check did not run.
    pub reason: String,
}

/// The names of all checks.
pub fn all_check_names() -> Vec<&'static str> {
    CHECKS.iter().map(|(name, _)| *name).collect()
}

/// Runs every check.
pub fn diagnose(facts: &Facts) -> Report {
    let mut report = Report { node: facts.node.clone(), ..Report::default() };
    for (check, rule) in CHECKS {
        rule(facts, &mut Findings { check, report: &mut report });
    }
    report.problems.compact_sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    report
}

/// Adds the results of one check to a report.
struct Findings<'a> {
    check: &'static str,
    report: &'a mut Report,
}

/// A problem that [`NewProblem::add`] adds to the report.
#[must_use]
struct NewProblem<'a> {
    check: &'static str,
    identity: ProblemIdentity,
    report: &'a mut Report,
}

impl NewProblem<'_> {
    /// Names the subject, where a check can find several problems of one kind.
    fn about(mut self, subject: &str) -> Self {
        subject.clone_into(&mut self.identity.subject);
        self
    }

    /// Gives the names that the message lists with [`format_truncated_list`]. A further name is a new finding.
    fn listing(mut self, names: &[String]) -> Self {
        names.clone_into(&mut self.identity.listed);
        self
    }

    fn add(self, severity: Severity, message: impl Into<String>, remedy: impl Into<String>) {
        let NewProblem { check, identity, report } = self;
        let check = check.to_owned();
        report.problems.push(Problem { check, severity, message: message.into(), remedy: remedy.into(), identity });
    }
}

impl Findings<'_> {
    fn of(&mut self, kind: FindingKind) -> NewProblem<'_> {
        let identity = ProblemIdentity { kind: Some(kind), ..ProblemIdentity::default() };
        NewProblem { check: self.check, identity, report: self.report }
    }

    fn skip(&mut self, reason: impl Into<String>) {
        self.report.skipped.push(SkippedCheck { check: self.check.to_owned(), reason: reason.into() });
    }
}

/// Joins the first few names, and appends the number of omitted names.
fn format_truncated_list(names: &[String]) -> String {
    match names.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..LISTED_NAMES_MAX].join(", ")),
    }
}

/// Formats a duration in the largest unit that gives a value of at least 2.
fn format_rounded_duration(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1000, "seconds")];
    let (unit, name) = units.into_iter().find(|(unit, _)| ms >= 2 * unit).unwrap_or((1, "ms"));
    format!("{} {name}", ms.saturating_add(unit / 2) / unit)
}
