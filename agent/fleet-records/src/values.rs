//! The `values` blocks of a fleet directory, which select the values that a site sends.
//!
//! A block is delivered as an ordinary key under [`KEY_PREFIX`]. Plans, rollouts and permissions treat it like any
//! other key.

use std::ops::RangeInclusive;

use agent_compat::go::matches;
use agent_core::state::State;
use serde::{Deserialize, Serialize};

use crate::applied::AppliedRecords;
use crate::desired::ItemKind;

/// The prefix of the KV keys in which `values` blocks are delivered to a site.
pub const KEY_PREFIX: &str = "lictor-values/";

/// The intervals that a `values` block may have.
pub const SAMPLING_INTERVAL_RANGE_SECONDS: RangeInclusive<u32> = 1..=3600;
const MONTHLY_BUDGET_RANGE_MEGABYTES: RangeInclusive<u32> = 1..=100_000;
const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 128;

/// A `values` block whose JSON is larger than this is ignored without being loaded. A valid block never reaches this
/// size.
const RULE_BYTES_MAX: u64 = 64 << 10;

/// One `values` block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct ValueRule {
    /// Glob patterns for the IDs of checks. Empty selects all checks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<String>,
    /// Glob patterns for the names of metrics. Empty selects all metrics.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<String>,
    /// The time between two samplings.
    pub interval_seconds: u32,
    /// The amount that this rule adds to the site's monthly traffic budget for sending values.
    pub megabytes_per_month: u32,
}

impl Default for ValueRule {
    fn default() -> Self {
        // A value may wait for one more interval until its batch is sent. Both together must stay below the 5 minutes
        // for which Prometheus looks back.
        ValueRule { checks: Vec::new(), metrics: Vec::new(), interval_seconds: 120, megabytes_per_month: 10 }
    }
}

/// Why a `values` block is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The interval is out of range.
    #[error("interval must be a whole number of seconds from 1s to 1h, such as \"5m\"")]
    Interval,
    /// `megabytes_per_month` is out of range.
    #[error("megabytes_per_month must be a whole number from 1 to 100000")]
    Budget,
    /// A list of patterns is invalid. Contains the name of the field: `checks` or `metrics`.
    #[error("{0} must be a list of 1 to {PATTERNS_MAX} patterns, each with 1 to {PATTERN_BYTES_MAX} bytes")]
    Patterns(&'static str),
}

impl ValueRule {
    /// Validates the rule.
    ///
    /// # Errors
    /// Returns an error for the first invalid field.
    pub fn validate(&self) -> Result<(), RuleError> {
        for (field, patterns) in [("checks", &self.checks), ("metrics", &self.metrics)] {
            let is_valid = |pattern: &String| (1..=PATTERN_BYTES_MAX).contains(&pattern.len());
            if patterns.len() > PATTERNS_MAX || !patterns.iter().all(is_valid) {
                return Err(RuleError::Patterns(field));
            }
        }
        if !SAMPLING_INTERVAL_RANGE_SECONDS.contains(&self.interval_seconds) {
            return Err(RuleError::Interval);
        }
        if MONTHLY_BUDGET_RANGE_MEGABYTES.contains(&self.megabytes_per_month) { Ok(()) } else { Err(RuleError::Budget) }
    }

    fn selects(&self, check: &str, metric: &str) -> bool {
        let has_match = |patterns: &[String], text: &str| {
            patterns.is_empty() || patterns.iter().any(|pattern| matches(pattern, text))
        };
        has_match(&self.checks, check) && has_match(&self.metrics, metric)
    }
}

/// All `values` blocks of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ValueSelection(pub Vec<ValueRule>);

impl ValueSelection {
    /// Whether nothing is selected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The shortest sampling interval, in seconds, among the rules that select `metric` of `check`.
    pub fn interval_of(&self, check: &str, metric: &str) -> Option<u32> {
        self.0.iter().filter(|rule| rule.selects(check, metric)).map(|rule| rule.interval_seconds).min()
    }
}

/// Reads the rules that select measured values from the [`State`].
pub trait ValueRules {
    /// Returns the `values` blocks of the applied bundle. Each block is stored as a key under `KEY_PREFIX`. Invalid
    /// blocks are ignored. To watch for changes, use [`crate::applied::applied_bundle_topic`].
    fn applied_value_rules(&self) -> ValueSelection;
}

impl ValueRules for State {
    fn applied_value_rules(&self) -> ValueSelection {
        let items = self.applied_items(crate::applied::item_id(ItemKind::Key, KEY_PREFIX));
        let rules = items.filter(|item| item.content.size <= RULE_BYTES_MAX).filter_map(|item| {
            serde_json::from_slice::<ValueRule>(&self.blob(&item.content)?).ok().filter(|rule| rule.validate().is_ok())
        });
        ValueSelection(rules.collect())
    }
}
