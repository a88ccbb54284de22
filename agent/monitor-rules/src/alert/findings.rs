//! The alert source for the findings of a datacenter's agents. Nodes that have the same finding share one alert.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::Instant;
use agent_node_rules::plugin::notification::{AffectedCheck, Severity};

use super::queue::Queue;
use super::tracker::{AlertCondition, AlertObservation};
use crate::doctor::{self, Problem};
use crate::node_status::SharedFinding;

const KEY_PREFIX: &str = "finding/";

const ALERTS_MAX: usize = 100;

/// How long a new leader waits for the nodes' findings before it ends the alerts of earlier leaders.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells the alert tracker about the findings.
pub(super) struct FindingAlertSource {
    datacenter: String,
    /// Whether the notifier has this source.
    is_watching: bool,
    /// The findings, if they have not been observed yet.
    pub pending: Option<Vec<SharedFinding>>,
    /// The keys of the last observed findings.
    active: BTreeSet<String>,
    started: Option<Instant>,
}

impl FindingAlertSource {
    pub fn new(datacenter: &str, is_watching: bool) -> FindingAlertSource {
        let (pending, active, started) = Default::default();
        FindingAlertSource { datacenter: datacenter.to_owned(), is_watching, pending, active, started }
    }

    /// Turns the source on, or turns it off and ends its alerts.
    pub fn configure(&mut self, is_watching: bool) {
        self.is_watching = is_watching;
        if !is_watching {
            self.pending = Some(Vec::new());
        }
    }

    /// Calls `report` with the key and the state of each alert that is open or should be.
    pub fn observe(&mut self, now: Instant, queue: &Queue<'_>, mut report: impl FnMut(String, AlertObservation)) {
        let is_complete = now >= *self.started.get_or_insert(now) + REPORT_TIMEOUT || !self.is_watching;
        let Some(findings) = self.pending.take() else { return };
        let mut ended = std::mem::take(&mut self.active);
        let inherited = Vec::from_iter(queue.alert_keys(KEY_PREFIX).filter(|key| !ended.contains(*key)));
        for shared in findings {
            let key = format!("{KEY_PREFIX}{}", shared.finding.id);
            if ended.remove(&key) || queue.has_alert(&key) || self.active.len() < ALERTS_MAX {
                report(key.clone(), self.describe(shared));
                self.active.insert(key);
            }
        }
        let absent = |condition| AlertObservation { condition, remark: None, ..AlertObservation::for_removed_item() };
        for key in inherited.into_iter().filter(|key| !self.active.contains(*key)) {
            report(key.to_owned(), absent(if is_complete { AlertCondition::Clear } else { AlertCondition::Silenced }));
        }
        ended.into_iter().for_each(|key| report(key, absent(AlertCondition::Clear)));
    }

    fn describe(&self, SharedFinding { finding, node, other_nodes }: SharedFinding) -> AlertObservation {
        let Problem { check, severity, message, remedy, .. } = finding.problem;
        let others = if other_nodes == 0 { String::new() } else { format!(" and {other_nodes} more") };
        // The nodes can change, so no label names one.
        let labels =
            [("datacenter", &*self.datacenter), ("source", "findings"), ("check", &check), ("finding", &finding.id)];
        AlertObservation {
            condition: AlertCondition::Failing(match severity {
                doctor::Severity::Warning => Severity::Warning,
                doctor::Severity::Critical => Severity::Critical,
            }),
            subject: format!("node {node}{others}: {message}"),
            remark: None,
            labels: labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into(),
            checks: vec![AffectedCheck {
                id: check.clone(),
                name: check,
                service: String::new(),
                status: severity.as_str().to_owned(),
                output: format!("{message}\nRemedy: {remedy}"),
            }],
        }
    }
}
