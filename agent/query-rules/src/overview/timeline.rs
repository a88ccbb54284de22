//! Builds health timelines from the histories of individual checks.

use agent_compat::sort::CompactSort;
use agent_core::history::CheckHistory;
use agent_core::state::tables::{Check, UnixMs};

use super::condition::{HealthCondition, HealthCounts};

/// A timeline of conditions, each with its start time. The last entry is the current condition.
pub type Timeline<T> = Vec<(UnixMs, T)>;

/// The time span of a chart, in milliseconds.
const CHART_SPAN_MS: u64 = 3_600_000;

/// A timeline with more entries than this is reduced to one entry per minute.
const ENTRIES_BEFORE_DOWNSAMPLING: usize = 60;

/// Returns a check's timeline.
pub(super) fn timeline_of_check(history: &CheckHistory, check: &Check) -> Timeline<HealthCondition> {
    history.timeline_of(check).into_iter().map(|(at, status)| (at, HealthCondition::of_check(check, status))).collect()
}

/// Merges several health timelines into one. Whenever any of the `parts` changes, `combine` computes the merged value
/// from the current values of all parts.
pub(super) fn merge_timelines<T: PartialEq>(
    parts: &[Timeline<HealthCondition>],
    since_ms: UnixMs,
    combine: impl Fn(&[HealthCondition]) -> T,
) -> Timeline<T> {
    let mut steps = Vec::new();
    for (place, part) in parts.iter().enumerate() {
        steps.extend(part.iter().map(|(at, condition)| (*at, place, *condition)));
    }
    steps.compact_sort_by_key(|(at, ..)| *at);
    let mut now = vec![HealthCondition::Unknown; parts.len()];
    let mut story: Timeline<T> = Vec::new();
    for at_once in steps.chunk_by(|(one, ..), (other, ..)| one == other) {
        at_once.iter().for_each(|(_, place, condition)| now[*place] = *condition);
        let together = combine(&now);
        if story.last().is_none_or(|(_, last)| *last != together) {
            story.push((at_once[0].0, together));
        }
    }
    if story.is_empty() {
        story.push((since_ms, combine(&[])));
    }
    story
}

/// Trims a timeline to a chart's time span. If the timeline has too many entries, keeps the worst entry of each minute.
pub(super) fn trim_for_chart(mut story: Timeline<HealthCounts>, latest_ms: UnixMs) -> Timeline<HealthCounts> {
    let from = latest_ms.saturating_sub(CHART_SPAN_MS);
    let begins = story.iter().rposition(|(at, _)| *at <= from).unwrap_or(0);
    story.drain(..begins);
    if story.len() > ENTRIES_BEFORE_DOWNSAMPLING {
        let now = story.last().copied();
        story.dedup_by(|later, kept| {
            let is_same_minute = later.0 / 60_000 == kept.0 / 60_000;
            if is_same_minute {
                kept.1 = kept.1.max(later.1);
            }
            is_same_minute
        });
        story.extend(now);
    }
    story
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthCondition::{Failing, Passing, Unchecked, Unknown};

    #[test]
    fn merging_timelines_combines_their_health_states_at_each_point_in_time() {
        let parts = [vec![(10, Passing), (30, Failing), (50, Passing)], vec![(20, Passing), (30, Failing)]];
        let whole = merge_timelines(&parts, 1, HealthCondition::worst);
        assert_eq!(whole, [(10, Passing), (30, Failing)]);
        let counted = merge_timelines(&parts, 1, HealthCounts::of);
        let both = |one, other| HealthCounts::of(&[one, other]);
        let expected = [
            (10, both(Passing, Unknown)),
            (20, both(Passing, Passing)),
            (30, both(Failing, Failing)),
            (50, both(Passing, Failing)),
        ];
        assert_eq!(counted, expected);
        assert_eq!(merge_timelines(&[], 7, HealthCondition::worst), [(7, Unchecked)]);
    }

    #[test]
    fn a_downsampled_chart_of_the_last_hour_still_shows_a_brief_failure() {
        let failing = HealthCounts::of(&[Failing]);
        let passing = HealthCounts::of(&[Passing]);
        let step = |number: u64| (number * 10_000, if number == 1_001 { failing } else { passing });
        let all = trim_for_chart((0..=1_200).map(step).collect(), 12_000_000);
        assert!(all.len() <= ENTRIES_BEFORE_DOWNSAMPLING + 2, "{}", all.len());
        assert_eq!(all[0].0, 8_400_000);
        assert_eq!(all.iter().filter(|(_, counts)| *counts == failing).count(), 1);
        assert_eq!(all.last(), Some(&(12_000_000, passing)));
        let short = vec![(1, passing), (9_000_000, failing)];
        assert_eq!(trim_for_chart(short.clone(), 10_000_000), short);
    }
}
