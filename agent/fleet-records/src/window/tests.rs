//! Tests of maintenance windows.

use std::collections::BTreeSet;

use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Document, DocumentOp, UnixMs};
use agent_core::state::{Command, Proposal, Reply, State, apply};
use jiff::Timestamp;

use super::*;
use crate::applied::transfer::ops_to_delete_unused_blobs;
use crate::desired::{Bundle, ItemKind, Items};
use crate::registry::Site;
use crate::rollout::{CountOrPercent, Counts, Phase, Rollout, Stage, StageScope};

fn parse_unix_ms(time: &str) -> UnixMs {
    time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
}

fn labels(key: &str, value: &str) -> Labels {
    Labels::from([(key.to_owned(), value.to_owned())])
}

/// A window that takes its time zone from the label `tz`.
fn window(days: &str, start: &str, end: &str) -> Window {
    let days = days.split_terminator(',').map(String::from).collect();
    Window { days, start: start.into(), end: end.into(), time_zone_label: "tz".into(), ..Window::default() }
}

fn commit(state: &mut State, op: DocumentOp) {
    let index = state.index + 1;
    let command = Command::Documents(vec![op]);
    assert_eq!(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply, Reply::Bool(true));
}

fn calendar(windows: &[Window]) -> WindowCalendar {
    let mut state = State::default();
    for (number, window) in windows.iter().enumerate() {
        let op = write_window_op(&state, &format!("w{number}"), window.clone()).unwrap();
        commit(&mut state, op);
    }
    WindowCalendar::load(&state)
}

fn window_state_in_zone(calendar: &WindowCalendar, zone: &str, now: &str) -> WindowState {
    calendar.status("shop", &labels("tz", zone), parse_unix_ms(now)).unwrap().state
}

fn closed_until(time: &str) -> WindowState {
    WindowState::ClosedUntil(parse_unix_ms(time))
}

#[test]
fn a_window_opens_in_the_time_zone_of_each_site() {
    let nightly = calendar(&[window("", "02:00", "04:00")]);
    let now = "2026-01-05T01:00Z";
    assert_eq!(window_state_in_zone(&nightly, "Europe/Zurich", now), WindowState::Open);
    assert_eq!(window_state_in_zone(&nightly, "America/New_York", now), closed_until("2026-01-05T07:00Z"));
    assert_eq!(window_state_in_zone(&nightly, "asia/kathmandu", now), closed_until("2026-01-05T20:15Z"));
}

#[test]
fn a_window_over_midnight_belongs_to_the_day_on_which_it_opens() {
    let fridays = calendar(&[window("fri", "22:00", "03:00")]);
    for (now, expected) in [
        ("2026-01-09T01:00Z", closed_until("2026-01-09T22:00Z")),
        ("2026-01-09T22:00Z", WindowState::Open),
        ("2026-01-10T02:59:59Z", WindowState::Open),
        ("2026-01-10T03:00Z", closed_until("2026-01-16T22:00Z")),
        ("2026-01-10T23:00Z", closed_until("2026-01-16T22:00Z")),
    ] {
        assert_eq!(window_state_in_zone(&fridays, "UTC", now), expected, "{now}");
    }
}

#[test]
fn a_range_of_days_can_span_the_weekend() {
    let weekend = calendar(&[window("sat-mon", "00:00", "24:00")]);
    let is_open = |day| window_state_in_zone(&weekend, "UTC", &format!("2026-01-{day}T23:59Z")) == WindowState::Open;
    assert_eq!(["09", "10", "11", "12", "13"].map(is_open), [false, true, true, true, false]);
}

#[test]
fn a_window_is_shortened_or_skipped_when_the_clocks_go_forward() {
    let state =
        |end| window_state_in_zone(&calendar(&[window("sun", "02:30", end)]), "Europe/Zurich", "2026-03-28T12:00Z");
    assert_eq!(state("05:00"), closed_until("2026-03-29T03:00+02:00"));
    assert_eq!(state("03:00"), closed_until("2026-04-05T02:30+02:00"));
}

#[test]
fn a_window_opens_twice_if_daylight_saving_time_repeats_its_hour() {
    let state = |now| window_state_in_zone(&calendar(&[window("sun", "02:15", "02:45")]), "Europe/Zurich", now);
    assert_eq!(state("2026-10-25T02:00+02:00"), closed_until("2026-10-25T02:15+02:00"));
    assert_eq!(state("2026-10-25T02:50+02:00"), closed_until("2026-10-25T02:15+01:00"));
}

#[test]
fn a_window_stays_closed_for_a_site_with_a_missing_or_unknown_time_zone() {
    let always = calendar(&[window("", "00:00", "24:00")]);
    for (labels, problem) in [(Labels::new(), "needs the label tz"), (labels("tz", "Zurich"), "\"Zurich\" is unknown")]
    {
        let state = always.status("shop", &labels, 0).unwrap().state;
        assert!(matches!(&state, WindowState::Invalid(text) if text.contains(problem)), "{state:?}");
    }
}

#[test]
fn a_site_with_several_windows_uses_the_one_that_opens_first() {
    let others = Window { sites: labels("ring", "0"), ..window("", "00:00", "24:00") };
    let all = calendar(&[window("", "22:00", "23:00"), window("", "13:00", "14:00"), others]);
    let status = all.status("shop", &labels("tz", "UTC"), parse_unix_ms("2026-01-05T12:00Z"));
    assert_eq!(status, Some(WindowStatus { name: "w1".into(), state: closed_until("2026-01-05T13:00Z") }));
}

#[test]
fn a_maintenance_window_for_other_sites_is_ignored() {
    let others = calendar(&[Window { sites: labels("name", "depot-*"), ..window("", "02:00", "04:00") }]);
    assert_eq!(others.status("shop", &Labels::new(), 0), None);
}

#[test]
fn maintenance_windows_are_treated_as_closed_if_they_cannot_be_parsed() {
    let mut state = State::default();
    let text = r#"{"Windows":{"w":{"Except":["2026-12-24"]}}}"#;
    let document = Box::new(Document::new(Collection::Site, "windows", text.into()));
    commit(&mut state, DocumentOp::Put { document, cas: None });
    assert!(WindowCalendar::load(&state).status("shop", &Labels::new(), 0).unwrap().is_closed());
}

#[test]
fn the_opening_or_closing_of_a_window_between_two_times_is_detected() {
    let nightly = calendar(&[window("", "02:00", "04:00")]);
    window_state_in_zone(&nightly, "Asia/Tokyo", "2026-01-05T00:00+09:00");
    let at = |time| parse_unix_ms(&format!("2026-01-05T{time}+09:00"));
    let periods = [("01:58", "01:59"), ("01:59", "02:00"), ("02:00", "03:59"), ("03:59", "04:00"), ("02:00", "01:00")];
    assert_eq!(
        periods.map(|(one, other)| nightly.can_status_differ_between(at(one), at(other))),
        [false, true, false, true, true]
    );
}

#[test]
fn an_invalid_window_is_rejected() {
    let valid = || window("mon", "02:00", "04:00");
    let fixed = |zone: &str| Window { time_zone: zone.into(), time_zone_label: String::new(), ..valid() };
    for (window, expected) in [
        (window("monday", "02:00", "04:00"), WindowError::InvalidDays),
        (window("", "24:00", "04:00"), WindowError::InvalidTime { field: "Start" }),
        (window("", "-1:00", "04:00"), WindowError::InvalidTime { field: "Start" }),
        (window("", "02:00", "04:60"), WindowError::InvalidTime { field: "End" }),
        (window("", "02:00", "24:01"), WindowError::InvalidTime { field: "End" }),
        (window("", "02:00", "2:00"), WindowError::Empty),
        (fixed(""), WindowError::ZoneSource),
        (Window { time_zone: "UTC".into(), ..valid() }, WindowError::ZoneSource),
        (fixed("Europe/Bern"), WindowError::UnknownZone),
        (Window { time_zone_label: "Time Zone".into(), ..valid() }, WindowError::InvalidZoneLabel),
    ] {
        assert_eq!(write_window_op(&State::default(), "w", window).err(), Some(expected));
    }
}

/// The rollout of revision `to` after `previous`.
fn next_rollout(previous: &Rollout, to: RevisionId, is_emergency: bool, phase: Phase) -> Rollout {
    let from = if previous.phase == Phase::Undone { previous.from } else { previous.to };
    Rollout {
        from,
        to,
        phase,
        exemptions: previous.exemptions_for_next_rollout(to, is_emergency),
        ..Rollout::default()
    }
}

fn first_rollout() -> Rollout {
    next_rollout(&Rollout::default(), 1, false, Phase::Complete)
}

fn is_exempt_from_windows(rollout: &Rollout, running: RevisionId, next: RevisionId) -> bool {
    rollout.is_exempt_from_windows(&Site::default(), running, next)
}

#[test]
fn a_site_is_updated_outside_its_maintenance_window_if_its_revision_was_undone() {
    let undone = next_rollout(&first_rollout(), 2, false, Phase::Undone);
    let later = next_rollout(&undone, 3, false, Phase::Complete);
    assert_eq!(
        [
            is_exempt_from_windows(&undone, 2, 1),
            is_exempt_from_windows(&later, 2, 3),
            is_exempt_from_windows(&later, 1, 3)
        ],
        [true, true, false]
    );
}

#[test]
fn a_revision_no_longer_counts_as_undone_after_it_is_rolled_out_again() {
    let undone = next_rollout(&first_rollout(), 2, false, Phase::Undone);
    let again = next_rollout(&undone, 2, false, Phase::Complete);
    assert!(!is_exempt_from_windows(&next_rollout(&again, 3, false, Phase::Complete), 2, 3));
}

#[test]
fn an_emergency_rollout_does_not_exempt_later_updates_from_maintenance_windows() {
    let emergency = next_rollout(&first_rollout(), 2, true, Phase::Complete);
    let later = next_rollout(&emergency, 3, false, Phase::Running);
    assert_eq!([is_exempt_from_windows(&emergency, 1, 2), is_exempt_from_windows(&emergency, 2, 2)], [true, false]);
    assert_eq!([is_exempt_from_windows(&later, 1, 2), is_exempt_from_windows(&later, 2, 3)], [true, false]);
}

#[test]
fn an_emergency_label_change_does_not_exempt_later_rollouts_from_maintenance_windows() {
    let site = Site { emergency_relabeling: Some(EmergencyLabelChange { rollout: 2, revision: 2 }), ..Site::default() };
    let is_exempt =
        |(id, running, next)| Rollout { id, ..Rollout::default() }.is_exempt_from_windows(&site, running, next);
    assert_eq!([(2, 2, 2), (2, 1, 2), (3, 2, 2)].map(is_exempt), [true; 3]);
    assert_eq!([(3, 2, 3), (4, 3, 2)].map(is_exempt), [false; 2]);
}

#[test]
fn a_new_site_in_an_existing_fleet_gets_its_first_revision_outside_its_window() {
    let second = next_rollout(&first_rollout(), 2, false, Phase::Complete);
    assert_eq!([is_exempt_from_windows(&first_rollout(), 0, 1), is_exempt_from_windows(&second, 0, 2)], [false, true]);
}

fn blob(size: u64) -> BlobRef {
    BlobRef { size, ..BlobRef::of(&size.to_be_bytes()) }
}

fn items_with_sizes(sizes: impl IntoIterator<Item = u64>) -> Items {
    sizes.into_iter().map(|size| ((ItemKind::Key, size.to_string()), blob(size))).collect()
}

#[test]
fn a_site_prefetches_the_large_blobs_that_it_lacks() {
    let present = BTreeSet::from([blob(7000).digest]);
    assert_eq!(
        prefetch::select_blobs(&items_with_sizes([10, 5000, 7000, 9000]), Some(&present)),
        [blob(9000), blob(5000)]
    );
}

#[test]
fn the_prefetched_blobs_are_limited_in_number_and_size() {
    assert_eq!(prefetch::select_blobs(&items_with_sizes(5000..6000), None).len(), 64);
    let sizes = [u64::MAX, 15 << 20, 14 << 20, 13 << 20];
    assert_eq!(prefetch::truncate_to_limits(sizes.map(blob)).collect::<Vec<_>>(), [blob(15 << 20), blob(14 << 20)]);
}

#[test]
fn sites_outside_the_current_stage_do_not_prefetch_an_untested_revision() {
    let stage = |scope, healthy| Stage { scope, expected: 1, counts: Counts { healthy, ..Counts::default() } };
    let prefetching_rings = |position, healthy| {
        let stages = vec![
            stage(StageScope::Labels(labels("ring", "0")), healthy),
            stage(StageScope::Total(CountOrPercent::Count(9)), 0),
        ];
        let rollout = Rollout { phase: Phase::Running, stage: position, stages, ..Rollout::default() };
        ["0", "1"].map(|ring| rollout.should_site_prefetch("shop", &labels("ring", ring)))
    };
    assert_eq!(prefetching_rings(0, 0), [true, false]);
    assert_eq!(prefetching_rings(1, 0), [false, false]);
    assert_eq!(prefetching_rings(1, 1), [true, true]);
}

#[test]
fn a_site_keeps_an_unused_blob_while_the_blob_is_on_the_prefetch_list() {
    let mut state = State::default();
    agent_core::state::blob::ops_to_put_single_chunk_blob(b"next", 0).into_iter().for_each(|op| commit(&mut state, op));
    let deletes = |upcoming: &[BlobRef]| !ops_to_delete_unused_blobs(&state, &Bundle::default(), upcoming).is_empty();
    assert_eq!([deletes(&[BlobRef::of(b"next")]), deletes(&[])], [false, true]);
}
