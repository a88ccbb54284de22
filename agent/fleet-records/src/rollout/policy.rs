//! The stages and limits of a rollout, and their text formats.

use std::fmt;

use agent_compat::duration;
use agent_core::labels::{Labels, check_selector};
use serde::{Deserialize, Serialize};

const STAGES_MAX: usize = 20;
const STAGE_WAIT_DEFAULT_MS: u64 = 5 * 60 * 1000;
const SITE_TIMEOUT_DEFAULT_MS: u64 = 10 * 60 * 1000;
const POLICY_DURATION_MIN_MS: u64 = 1000;
const POLICY_DURATION_MAX_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// 100%, in the unit of [`CountOrPercent::BasisPoints`].
const HUNDRED_PERCENT_BASIS_POINTS: u32 = 10_000;

/// A number of sites, absolute or relative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CountOrPercent {
    /// A fixed number.
    Count(u32),
    /// Hundredths of a percent.
    BasisPoints(u32),
}

impl Default for CountOrPercent {
    fn default() -> CountOrPercent {
        CountOrPercent::Count(0)
    }
}

impl CountOrPercent {
    fn parse(text: &str) -> Option<CountOrPercent> {
        let Some(percent) = text.strip_suffix('%') else { return text.parse().ok().map(CountOrPercent::Count) };
        let (whole, fraction) = percent.split_once('.').unwrap_or((percent, ""));
        let points = format!("{whole}{fraction:0<2}").parse().ok();
        points
            .filter(|points| !whole.is_empty() && fraction.len() <= 2 && *points <= HUNDRED_PERCENT_BASIS_POINTS)
            .map(CountOrPercent::BasisPoints)
    }

    /// Converts the amount to a number of sites out of `total`, rounded up.
    pub fn count_rounded_up(self, total: usize) -> usize {
        match self {
            CountOrPercent::Count(count) => total.min(count as usize),
            CountOrPercent::BasisPoints(points) => {
                (total * points as usize).div_ceil(HUNDRED_PERCENT_BASIS_POINTS as usize)
            }
        }
    }

    /// Converts the amount to a number of sites out of `total`, rounded down.
    pub fn count_rounded_down(self, total: usize) -> usize {
        match self {
            CountOrPercent::Count(count) => count as usize,
            CountOrPercent::BasisPoints(points) => total * points as usize / HUNDRED_PERCENT_BASIS_POINTS as usize,
        }
    }
}

impl fmt::Display for CountOrPercent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CountOrPercent::Count(count) => write!(f, "{count}"),
            CountOrPercent::BasisPoints(points) => write!(f, "{}%", f64::from(*points) / 100.0),
        }
    }
}

/// The sites of a stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StageScope {
    /// The sites that match a selector.
    Labels(Labels),
    /// The stage adds sites until the rollout has this many sites in total, including those of earlier stages.
    Total(CountOrPercent),
}

impl StageScope {
    fn parse(text: &str) -> Result<StageScope, String> {
        let invalid = || {
            format!("invalid stage {text:?}: use a label such as ring=0, a number of sites such as 5, or a percentage")
        };
        if !text.contains('=') {
            let amount = CountOrPercent::parse(text).filter(|amount| amount.count_rounded_up(1) > 0);
            return amount.map(StageScope::Total).ok_or_else(invalid);
        }
        let mut selector = Labels::new();
        for pair in text.split('+') {
            let (key, value) = pair.split_once('=').ok_or_else(invalid)?;
            if selector.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(format!("invalid stage {text:?}: a site has only one value for the label {key:?}"));
            }
        }
        check_selector(&selector).map_err(|error| format!("invalid stage {text:?}: {error}"))?;
        Ok(StageScope::Labels(selector))
    }
}

impl fmt::Display for StageScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StageScope::Labels(selector) => {
                let pairs: Vec<String> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
                f.write_str(&pairs.join("+"))
            }
            StageScope::Total(amount) => amount.fmt(f),
        }
    }
}

/// The action to take when too many sites fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// The updated sites return to the previous revision.
    #[default]
    Undo,
    /// The updated sites keep the new revision until an operator decides.
    Halt,
}

impl OnFailure {
    /// The name in flags and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            OnFailure::Undo => "undo",
            OnFailure::Halt => "halt",
        }
    }
}

/// The limits that every gate of a rollout enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    /// How long the sites of a stage must run the revision before the gate checks their health.
    pub wait_ms: u64,
    /// How long a site may take to apply the revision.
    pub timeout_ms: u64,
    /// How many members may fail.
    pub failures: CountOrPercent,
    /// The action to take when more members fail than `failures` allows.
    pub on_failure: OnFailure,
}

/// The options of a rollout as the operator writes them. An empty string selects the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct PolicyText<'a> {
    /// The sites of each stage, as a label selector, a number or a percentage.
    pub stages: &'a [String],
    /// The wait time of each stage, as a duration string. See [`Policy::wait_ms`].
    pub wait: &'a str,
    /// How long a site may take to apply the revision, as a duration string. See [`Policy::timeout_ms`].
    pub timeout: &'a str,
    /// The number or percentage of members that may fail. See [`Policy::failures`].
    pub failures: &'a str,
    /// The action when too many members fail: `undo` or `halt`. See [`Policy::on_failure`].
    pub on_failure: &'a str,
}

impl PolicyText<'_> {
    /// Validates the options. If there are stages, the last returned stage always covers 100% of the sites.
    ///
    /// # Errors
    /// Returns a message that describes the first invalid option.
    pub fn parse(&self) -> Result<(Vec<StageScope>, Policy), String> {
        let gate_options = [self.wait, self.timeout, self.failures, self.on_failure];
        if self.stages.is_empty() && gate_options.iter().any(|option| !option.is_empty()) {
            return Err("wait, timeout, failures and on-failure need stages: add -stages, such as -stages=10%".into());
        }
        let failures = match self.failures {
            "" => CountOrPercent::default(),
            text => CountOrPercent::parse(text).ok_or_else(|| {
                format!("invalid failures {text:?}: use a number of sites, or a percentage such as 2%")
            })?,
        };
        let on_failure = match self.on_failure {
            "" | "undo" => OnFailure::Undo,
            "halt" => OnFailure::Halt,
            other => return Err(format!("invalid on-failure {other:?}: use undo or halt")),
        };
        let wait_ms = parse_duration("wait", self.wait, STAGE_WAIT_DEFAULT_MS)?;
        let timeout_ms = parse_duration("timeout", self.timeout, SITE_TIMEOUT_DEFAULT_MS)?;
        Ok((parse_stages(self.stages)?, Policy { wait_ms, timeout_ms, failures, on_failure }))
    }
}

fn parse_stages(texts: &[String]) -> Result<Vec<StageScope>, String> {
    if texts.len() > STAGES_MAX {
        return Err(format!("a rollout can have at most {STAGES_MAX} stages"));
    }
    let mut stages = texts.iter().map(|text| StageScope::parse(text.trim())).collect::<Result<Vec<_>, _>>()?;
    let all = StageScope::Total(CountOrPercent::BasisPoints(HUNDRED_PERCENT_BASIS_POINTS));
    for (position, stage) in stages.iter().enumerate() {
        if let Some(earlier) =
            stages[..position].iter().find(|earlier| **earlier == all || earlier_scope_covers_later(earlier, stage))
        {
            return Err(format!(
                "stage {stage} adds no sites after stage {earlier}: numbers and percentages include the earlier stages"
            ));
        }
    }
    if stages.last().is_some_and(|last| *last != all) {
        stages.push(all);
    }
    Ok(stages)
}

fn earlier_scope_covers_later(earlier: &StageScope, later: &StageScope) -> bool {
    match (earlier, later) {
        (StageScope::Total(CountOrPercent::Count(earlier)), StageScope::Total(CountOrPercent::Count(later)))
        | (
            StageScope::Total(CountOrPercent::BasisPoints(earlier)),
            StageScope::Total(CountOrPercent::BasisPoints(later)),
        ) => earlier >= later,
        _ => earlier == later,
    }
}

fn parse_duration(option: &str, text: &str, default_ms: u64) -> Result<u64, String> {
    let parsed = if text.is_empty() { Some(default_ms) } else { duration::parse_ms(text).ok() };
    parsed
        .filter(|ms| (POLICY_DURATION_MIN_MS..=POLICY_DURATION_MAX_MS).contains(ms))
        .ok_or_else(|| format!("invalid {option} {text:?}: use a duration from 1s to 720h, such as 10m"))
}
