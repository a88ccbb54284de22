//! Groups failures by cause. An unreachable node is one cause for all its services, and so is one failure on many
//! nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::condition::Condition;
use crate::state::catalog::SERF_HEALTH;
use crate::state::tables::{Check, UnixMs};

/// How many causes are told; the others are only counted.
pub(super) const TOLD_MAX: usize = 6;

/// How many nodes or services are named.
const NAMED_MAX: usize = 3;

/// As much of an output as fits into three lines, in characters.
const OUTPUT_CHARACTERS_MAX: usize = 500;

/// A check that somebody should look at.
pub(super) struct FailingCheck<'a> {
    pub(super) check: &'a Check,
    pub(super) condition: Condition,
    /// Since when, if that is recorded.
    pub(super) since_ms: Option<UnixMs>,
    /// The services on its node, for a check of the node itself.
    pub(super) services: BTreeSet<&'a str>,
}

/// A failure cause that needs an operator's attention.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Cause {
    /// How bad it is.
    pub condition: Condition,
    /// The service that has it; empty for a node.
    pub service: String,
    /// Whether it is a node that nobody reaches.
    pub is_away: bool,
    /// The name of the check that says so.
    pub check: String,
    /// What that one says.
    pub output: String,
    /// Since when; zero for unknown.
    pub since: UnixMs,
    /// The first nodes that have it.
    pub nodes: Vec<String>,
    /// How many there are.
    pub node_count: usize,
    /// The first services that a node takes along.
    pub services: Vec<String>,
    /// How many there are.
    pub service_count: usize,
}

/// An output without its figures: those of forty nodes differ in addresses and times.
fn without_figures(output: &str) -> String {
    let mut text = String::with_capacity(output.len());
    for letter in output.trim().chars() {
        let letter = if letter.is_ascii_digit() { '0' } else { letter };
        if letter != '0' || !text.ends_with('0') {
            text.push(letter);
        }
    }
    text
}

/// The causes of all that is in trouble, the worst first.
pub(super) fn of(troubles: &[FailingCheck<'_>]) -> Vec<Cause> {
    let mut groups: BTreeMap<_, Vec<&FailingCheck<'_>>> = BTreeMap::new();
    for trouble in troubles {
        let Check { node, id, service_id, service_name, output, .. } = trouble.check;
        let same = match service_id.is_empty() {
            true => (trouble.condition, node.as_str(), id.clone()),
            false => (trouble.condition, service_name.as_str(), without_figures(output)),
        };
        groups.entry((service_id.is_empty(), same)).or_default().push(trouble);
    }
    let mut causes: Vec<Cause> = groups.values().map(|group| cause(group)).collect();
    causes.sort_by(|one, other| {
        let reach = |cause: &Cause| cause.node_count.max(cause.service_count);
        one.condition.cmp(&other.condition).then(reach(other).cmp(&reach(one)))
    });
    causes
}

fn cause(same: &[&FailingCheck<'_>]) -> Cause {
    let FailingCheck { check, condition, services, .. } = same[0];
    let nodes: BTreeSet<&str> = same.iter().map(|trouble| trouble.check.node.as_str()).collect();
    let named = |all: &BTreeSet<&str>| all.iter().take(NAMED_MAX).map(|name| (*name).to_owned()).collect();
    Cause {
        condition: *condition,
        service: check.service_name.clone(),
        is_away: check.id == SERF_HEALTH && *condition == Condition::Failing,
        check: check.name.clone(),
        output: check.output.trim().chars().take(OUTPUT_CHARACTERS_MAX).collect(),
        since: same.iter().filter_map(|trouble| trouble.since_ms).min().unwrap_or(0),
        nodes: named(&nodes),
        node_count: nodes.len(),
        services: named(services),
        service_count: services.len(),
    }
}
