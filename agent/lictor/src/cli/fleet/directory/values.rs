//! Reads a `values` block.

use agent_compat::duration;
use agent_compat::hcl::outline::Node;
use agent_fleet_records::values::{RuleError, ValueRule};
use agent_fleet_rules::values::pacer::minimum_megabytes_per_month;
use serde_json::Value;

use super::syntax::{Block, LineError, error};

/// The default interval of a block whose budget cannot pay for the usual one.
const FRUGAL_INTERVAL_SECONDS: u32 = 300;

/// Decodes and validates a `values` block.
pub(super) fn decode_values_block(mut block: Block) -> Result<ValueRule, LineError> {
    let default = ValueRule::default();
    let megabytes_per_month = take_field(&mut block, "megabytes_per_month", decode_whole_number, RuleError::Budget)?
        .unwrap_or(default.megabytes_per_month);
    let is_affordable = minimum_megabytes_per_month(default.interval_seconds) <= megabytes_per_month.into();
    let rule = ValueRule {
        checks: take_field(&mut block, "checks", decode_patterns, RuleError::Patterns("checks"))?.unwrap_or_default(),
        metrics: take_field(&mut block, "metrics", decode_patterns, RuleError::Patterns("metrics"))?
            .unwrap_or_default(),
        interval_seconds: take_field(&mut block, "interval", decode_whole_seconds, RuleError::Interval)?
            .unwrap_or(if is_affordable { default.interval_seconds } else { FRUGAL_INTERVAL_SECONDS }),
        megabytes_per_month,
    };
    let line = block.line;
    block.reject_remaining_fields("checks, metrics, interval or megabytes_per_month")?;
    rule.validate().map_err(|reason| error(line, reason.to_string()))?;
    Ok(rule)
}

/// Warns if the budget of a block cannot pay for its interval.
pub(super) fn budget_warning(name: &str, rule: &ValueRule) -> Option<String> {
    let ValueRule { interval_seconds, megabytes_per_month, .. } = *rule;
    let needed = minimum_megabytes_per_month(interval_seconds);
    (needed > megabytes_per_month.into()).then(|| format!(
            "values {name:?}: an interval of {interval_seconds}s needs at least {needed} MB a month, so sites drop values \
             unless other blocks add to the budget: raise megabytes_per_month ({megabytes_per_month}) or the interval"
))
}

fn take_field<T>(
    block: &mut Block,
    name: &str,
    decode: fn(Value) -> Option<T>,
    invalid: RuleError,
) -> Result<Option<T>, LineError> {
    let decode_node = |node: Node| {
        let line = node.line;
        decode(node.into()).ok_or_else(|| error(line, invalid.to_string()))
    };
    block.take(name)?.map(decode_node).transpose()
}

/// Decodes the patterns of the `checks` or `metrics` field. Rejects `[]`, because it looks like "select nothing", while
/// `ValueRule` treats an empty list as "select everything".
fn decode_patterns(value: Value) -> Option<Vec<String>> {
    serde_json::from_value::<Vec<String>>(value).ok().filter(|patterns| !patterns.is_empty())
}

fn decode_whole_seconds(value: Value) -> Option<u32> {
    let nanoseconds = duration::parse(value.as_str()?).ok().filter(|time| time % duration::SECOND == 0)?;
    u32::try_from(nanoseconds / duration::SECOND).ok()
}

fn decode_whole_number(value: Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}
