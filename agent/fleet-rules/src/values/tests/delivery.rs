//! Tests of the way from the site's backlog to the receiver.

use super::*;
use crate::values::clock::HubClock;
use crate::values::remote_write::{AttemptOutcome, PendingWrites, SampleCounts};

const ONE: &[(&str, Option<f64>)] = &[("a", Some(1.0))];

#[test]
fn the_intervals_of_a_pause_count_as_dropped() {
    let readings = [reading("a", 1.0), reading("b", 1.0)];
    let (_, sampler) = sampler_for(ValueRule::default()).sample(&readings, at_second(0));
    assert_eq!([599, 1000].map(|second| sampler.sample(&readings, at_second(second)).0.dropped), [0, 4]);
}

#[test]
fn only_a_clear_error_changes_the_estimate_of_the_hubs_time() {
    let mut clock = HubClock::guess(5, at_second(10));
    clock.correct(NOW_MS, at_second(20), at_second(20));
    clock.correct(NOW_MS + 35_000, at_second(30), at_second(56));
    clock.correct(NOW_MS + 40_300, at_second(60), at_second(60));
    assert_eq!(clock.time_at(at_second(0)), NOW_MS - 20_000);
}

#[test]
fn a_slow_response_replaces_a_wrong_guess_only_at_the_fourth_try() {
    let tries = |mut clock: HubClock| [20; 4].map(|second| clock.try_correct(NOW_MS, at_second(0), at_second(second)));
    assert_eq!(tries(HubClock::guess(5, at_second(0))), [false, false, false, true]);
    assert_eq!(tries(HubClock::guess(NOW_MS, at_second(0))), [true; 4]);
    assert!(HubClock::guess(5, at_second(0)).try_correct(NOW_MS, at_second(0), at_second(3)));
}

#[test]
fn the_hub_ignores_repeated_values_and_counts_late_ones_and_gaps() {
    let mut values = RecentValues::default();
    for (instance, sequence, age_s, dropped) in
        [(7, 1, 3000, 5), (7, 1, 2999, 5), (8, 1, 3000, 0), (8, 2, 0, 0), (8, 3, 600, 1)]
    {
        receive(&mut values, instance, Batch { dropped, ..batch(sequence, age_s * 1000, ONE) }, NOW_MS);
    }
    let view = values.view(NOW_MS);
    assert_eq!((view.dropped, view.gap_seconds), (7, 2700));
    assert_eq!(
        (&*view.series[0].ages_seconds, &*view.series[0].values),
        (&[3000, 0, 0][..], &[Some(1.0), None, Some(1.0)][..])
    );
}

fn pending_of(sites: &[(&str, u64)]) -> PendingWrites {
    let mut pending = PendingWrites::default();
    for (site, age_ms) in sites {
        RecentValues::default().forward(
            site,
            &Labels::new(),
            &received(7, batch(1, *age_ms, ONE), NOW_MS),
            &mut pending,
        );
    }
    pending
}

#[test]
fn a_sample_that_the_receiver_does_not_take_harms_no_other_site() {
    for (status, age_ms, queued, dropped) in [(400, 1, 0, 1), (400, 7_200_000, 0, 1), (500, 1, 1, 0)] {
        let mut pending = pending_of(&[("a", 2), ("poison", age_ms), ("b", 0), ("c", 0)]);
        for _ in 0..1000 {
            let Some(request) = pending.start_request() else { break };
            let is_bad = String::from_utf8_lossy(&request.body).contains("poison");
            pending.finish_request(Some(if is_bad { status } else { 204 }), None, NOW_MS);
        }
        assert_eq!(pending.counts(), SampleCounts { queued, sent: 3, dropped }, "{status}");
    }
}

#[test]
fn a_remote_write_is_retried_unless_the_receiver_rejects_its_content() {
    let judge = |status, delay| {
        let mut pending = pending_of(&[("shop", 0)]);
        pending.start_request();
        pending.finish_request(status, delay, NOW_MS).0
    };
    assert_eq!([400, 413].map(|status| judge(Some(status), None)), [AttemptOutcome::Rejected; 2]);
    for status in [302, 401, 403, 404, 408, 429, 503].map(Some).into_iter().chain([None]) {
        assert_eq!(judge(status, None), AttemptOutcome::Retry(Duration::from_secs(1)), "{status:?}");
    }
    let delay = Duration::from_secs(90);
    assert_eq!(judge(Some(429), Some(delay)), AttemptOutcome::Retry(delay));
}

#[test]
fn the_samples_of_a_disconnected_site_are_not_retried() {
    let mut pending = pending_of(&[("in-flight", 7_200_000), ("waiting", 0)]);
    pending.start_request();
    ["in-flight", "waiting"].into_iter().for_each(|site| pending.abandon(site));
    pending.finish_request(None, None, NOW_MS);
    assert_eq!((pending.start_request(), pending.counts()), (None, SampleCounts::default()));
}

#[test]
fn a_full_hub_still_takes_one_sampling_of_each_site() {
    let mut pending = PendingWrites::default();
    let large = Labels::from([("x".into(), "x".repeat(1 << 20))]);
    let samplings = (1..=70).flat_map(|sequence| batch(sequence, 70 - sequence, ONE).samplings).collect();
    let received = received(7, Batch { samplings, dropped: 0 }, NOW_MS);
    for site in ["first", "second"] {
        RecentValues::default().forward(site, &large, &received, &mut pending);
    }
    assert_eq!(pending.counts().queued, 65);
}
