//! Groups failures by cause. An unreachable node is a single cause for the failures of all its services. The same check
//! failure on many nodes is also a single cause.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::sort::CompactSort;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Check, UnixMs};
use serde::Serialize;

use super::condition::HealthCondition;

/// The maximum number of causes listed. Further causes are only counted.
pub(super) const LISTED_CAUSES_MAX: usize = 6;

/// The maximum number of nodes or services listed per cause.
const NAMES_PER_CAUSE_MAX: usize = 3;

/// The maximum length of the check output shown for a cause, in characters. This is about 3 lines of text.
const OUTPUT_CHARACTERS_MAX: usize = 500;

/// A check that needs an operator's attention.
pub(super) struct FailingCheck<'a> {
    pub(super) check: &'a Check,
    pub(super) condition: HealthCondition,
    /// When the check entered this condition, if recorded.
    pub(super) since_ms: Option<UnixMs>,
    /// For a node check, the services on the node.
    pub(super) services: BTreeSet<&'a str>,
}

/// A failure cause that needs an operator's attention.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct HealthFailureCause {
    /// The severity.
    pub condition: HealthCondition,
    /// The affected service; empty for a node check.
    pub service: String,
    /// Whether the cause is an unreachable node.
    pub is_away: bool,
    /// The name of the failing check.
    pub check: String,
    /// The check's output.
    pub output: String,
    /// When the failure started; zero if unknown.
    pub since: UnixMs,
    /// The first few affected nodes.
    pub nodes: Vec<String>,
    /// The total number of affected nodes.
    pub node_count: usize,
    /// For a node check, the first few services on the node.
    pub services: Vec<String>,
    /// For a node check, the total number of services on the node.
    pub service_count: usize,
}

/// Replaces each number in a check's output with `0`, so that outputs that differ only in addresses and times count as
/// the same failure.
fn mask_numbers(output: &str) -> String {
    let mut text = String::with_capacity(output.len());
    for letter in output.trim().chars() {
        let letter = if letter.is_ascii_digit() { '0' } else { letter };
        if letter != '0' || !text.ends_with('0') {
            text.push(letter);
        }
    }
    text
}

/// Groups failing checks into causes, most severe first.
pub(super) fn group_by_cause(troubles: &[FailingCheck<'_>]) -> Vec<HealthFailureCause> {
    let mut groups: BTreeMap<_, Vec<&FailingCheck<'_>>> = BTreeMap::new();
    for trouble in troubles {
        let Check { node, id, service_id, service_name, output, .. } = trouble.check;
        let same = match service_id.is_empty() {
            true => (trouble.condition, node.as_str(), id.clone()),
            false => (trouble.condition, service_name.as_str(), mask_numbers(output)),
        };
        groups.entry((service_id.is_empty(), same)).or_default().push(trouble);
    }
    let mut causes: Vec<HealthFailureCause> = groups.values().map(|group| summarize_failing_checks(group)).collect();
    causes.compact_sort_by(|one, other| {
        let reach = |cause: &HealthFailureCause| cause.node_count.max(cause.service_count);
        one.condition.cmp(&other.condition).then(reach(other).cmp(&reach(one)))
    });
    causes
}

fn summarize_failing_checks(same: &[&FailingCheck<'_>]) -> HealthFailureCause {
    let FailingCheck { check, condition, services, .. } = same[0];
    let nodes: BTreeSet<&str> = same.iter().map(|trouble| trouble.check.node.as_str()).collect();
    let named = |all: &BTreeSet<&str>| all.iter().take(NAMES_PER_CAUSE_MAX).map(|name| (*name).to_owned()).collect();
    HealthFailureCause {
        condition: *condition,
        service: check.service_name.clone(),
        is_away: check.id == SERF_HEALTH && *condition == HealthCondition::Failing,
        check: check.name.clone(),
        output: check.output.trim().chars().take(OUTPUT_CHARACTERS_MAX).collect(),
        since: same.iter().filter_map(|trouble| trouble.since_ms).min().unwrap_or(0),
        nodes: named(&nodes),
        node_count: nodes.len(),
        services: named(services),
        service_count: services.len(),
    }
}
