//! Tests of how measured values travel from a site's nodes to the hub, and on to Prometheus.

mod delivery;
mod node_backlog;

use std::time::Duration;

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{DefaultPolicy, Permissions};
use agent_core::labels::Labels;
use agent_core::{Instant, trailer};
use agent_fleet_records::values::{ValueRule, ValueSelection};
use proptest::prelude::*;

use super::backlog::{QueuedSampling, ValueBacklog};
use super::exposition::Exposition;
use super::node_backlog::NodeOffer;
use super::pacer::BatchPacer;
use super::recent::{RecentValues, memory_limit_per_site_bytes};
use super::sampler::{MetricReading, Sampler};
use super::wire::BatchPurpose::Delivery;
use super::wire::{
    BATCH_BYTES_MAX, BatchDecoder, BatchEncoder, BatchError, BatchHead, ValueStreamRequest, ValueStreamResponse,
};
use super::*;

/// 2027-01-01T00:00:00Z.
const NOW_MS: u64 = 1_798_761_600_000;

fn at_second(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn series(name: &str) -> Series {
    Series::new(name, [("node", "box"), ("check", "freezer")]).unwrap()
}

fn sampling(values: &[(&str, Option<f64>)]) -> Sampling {
    Sampling { interval_s: 300, values: values.iter().map(|(name, value)| (series(name), *value)).collect() }
}

fn node_values(values: &[(&str, Option<f64>)]) -> NodeValues {
    NodeValues { samplings: vec![sampling(values)], dropped: 0 }
}

fn sampling_with_numbered_series(prefix: &str, count: usize) -> Sampling {
    Sampling { interval_s: 300, values: (0..count).map(|n| (series(&format!("{prefix}{n}")), Some(1.0))).collect() }
}

fn batch(sequence: u64, age_ms: u64, values: &[(&str, Option<f64>)]) -> Batch {
    Batch { samplings: vec![SamplingWithAge { sequence, age_ms, sampling: sampling(values) }], dropped: 0 }
}

fn received(values_instance: u64, batch: Batch, sent_ms: u64) -> ReceivedBatch {
    ReceivedBatch { stream: ValueStreamRequest::new(values_instance, 0), sent_ms, batch }
}

/// A node's first offer.
fn offer_of(sampling: Sampling) -> NodeOffer {
    let end = sampling.values.len() as u64;
    NodeOffer { hub: "hub".into(), end, samplings: vec![(sampling, 0, end)], ..NodeOffer::default() }
}

/// Queues a sampling that was taken at `now`.
fn enqueue(backlog: &mut ValueBacklog, Sampling { interval_s, values }: Sampling, now: Instant) {
    let time_ms = backlog.clock.time_at(now);
    let values = values.into_iter().collect();
    backlog.append(QueuedSampling { sequence: 0, received: now, time_ms, end: 0, interval_s, values });
}

fn receive(values: &mut RecentValues, instance: u64, batch: Batch, now_ms: u64) {
    let received = received(instance, batch, now_ms);
    values.add_batch(&received, now_ms);
    values.deliver_locally(&received);
}

fn reading(metric: &str, value: f64) -> MetricReading<'_> {
    MetricReading { check: "freezer", metric, labels: vec![("node", "box"), ("check", "freezer")], value }
}

fn sampler_for(rule: ValueRule) -> Sampler {
    let mut sampler = Sampler::default();
    sampler.set_selection(ValueSelection(vec![ValueRule { interval_seconds: 300, ..rule }]), at_second(0));
    sampler
}

fn current_series_names(values: &RecentValues, now_ms: u64) -> Vec<&str> {
    values.current(now_ms).map(|(series, _)| series.name()).collect()
}

#[test]
fn reserved_and_repeated_labels_are_renamed() {
    let labels = [("node", "box"), ("service", ""), ("node", "a"), ("service", "b"), ("site", "c"), ("site-ring", "d")];
    let built = Series::new("door.open", labels).unwrap();
    let names: Vec<_> = built.labels().map(|(label, _)| label).collect();
    assert_eq!(names, ["exported_node", "exported_service", "exported_site", "exported_site_ring", "node"]);
    assert_eq!((built.name(), built.label("node")), ("door_open", Some("box")));
}

#[test]
fn a_received_series_is_rejected_if_a_label_is_reserved_or_repeated_or_malformed() {
    let too_long = "a".repeat(513);
    let texts = ["", "a b", "a\0site\0x", "a\0site_ring\0x", "a\0__name__\0up", "a\0b\0x\0b\0y", "a\0b", "a\0b\0x\ny"];
    for text in texts.into_iter().chain([too_long.as_str()]) {
        let encoded = postcard::to_vec(text).unwrap();
        assert!(postcard::from_bytes::<Series>(&encoded).is_err(), "{text:?}");
    }
}

#[test]
fn a_node_cannot_send_the_series_of_another_node() {
    let offer = offer_of(sampling(&[("celsius", Some(1.0))]));
    assert_eq!(["box", "till"].map(|node| offer.is_valid_for(node)), [true, false]);
}

#[test]
fn a_node_samples_the_selected_values_once_per_interval() {
    let mut sampler = sampler_for(ValueRule { metrics: vec!["cel*".into()], ..ValueRule::default() });
    let mut now = at_second(0);
    let mut taken = Vec::new();
    while now < at_second(1000) {
        let (values, next) = sampler.sample(&[reading("celsius", 4.0), reading("volts", 230.0)], now);
        taken.extend(values.samplings.into_iter().map(|sampling| (now, sampling)));
        (now, sampler) = (next.next_sample_time(now).unwrap(), next);
    }
    assert_eq!(taken, [0, 300, 600, 900].map(|seconds| (at_second(seconds), sampling(&[("celsius", Some(4.0))]))));
}

#[test]
fn the_first_value_of_a_new_check_is_sent_before_the_sampling_interval_elapses() {
    let (_, sampler) = sampler_for(ValueRule::default()).sample(&[], at_second(0));
    assert_eq!(sampler.next_sample_time(at_second(8)), Some(at_second(16)));
    assert_eq!(sampler.sample(&[reading("celsius", 4.0)], at_second(16)).0, node_values(&[("celsius", Some(4.0))]));
}

#[test]
fn a_node_marks_a_metric_as_ended_when_it_stops_collecting_metrics() {
    let readings = [reading("celsius", 4.0)];
    let (_, mut sampler) = sampler_for(ValueRule::default()).sample(&readings, at_second(0));
    sampler.set_selection(ValueSelection::default(), at_second(5));
    let (values, sampler) = sampler.sample(&readings, at_second(5));
    assert_eq!(values, node_values(&[("celsius", None)]));
    assert!(sampler.is_idle() && sampler.next_sample_time(at_second(5)).is_none());
}

#[test]
fn values_beyond_the_per_node_size_limit_are_counted_as_dropped() {
    let names: Vec<String> = (0..2000).map(|number| format!("m{number}")).collect();
    let readings: Vec<_> = names.iter().map(|name| reading(name, 1.0)).collect();
    let (values, _) = sampler_for(ValueRule::default()).sample(&readings, at_second(0));
    assert!(offer_of(values.samplings[0].clone()).is_valid_for("box") && values.dropped > 0);
    assert_eq!(values.samplings[0].values.len() + values.dropped as usize, 2000);
}

#[test]
fn a_full_backlog_drops_its_oldest_values_and_sends_the_rest_in_order() {
    let mut backlog = ValueBacklog::default();
    (0..20_000).for_each(|second| enqueue(&mut backlog, sampling(&[("a", Some(second as f64))]), at_second(second)));
    let mut sent = Vec::new();
    let dropped = backlog.peek_batch(Delivery, at_second(20_000)).0.dropped;
    while backlog.oldest_received_at(Delivery).is_some() {
        let (batch, _) = backlog.peek_batch(Delivery, at_second(20_000));
        sent.extend(batch.samplings.iter().map(|aged| 20_000 - aged.age_ms / 1000));
        backlog.acknowledge(batch.samplings.last().unwrap().sequence);
    }
    assert!(dropped > 0);
    assert_eq!(sent, (dropped..20_000).collect::<Vec<_>>());
}

#[test]
fn the_latest_values_are_resent_with_their_ages_to_a_restarted_hub() {
    let mut backlog = ValueBacklog::default();
    enqueue(&mut backlog, sampling(&[("stale", Some(1.0))]), at_second(0));
    enqueue(&mut backlog, sampling(&[("a", Some(1.0)), ("b", Some(1.0)), ("ended", Some(1.0))]), at_second(700));
    enqueue(&mut backlog, sampling(&[("a", Some(2.0)), ("ended", None)]), at_second(1000));
    backlog.acknowledge(3);
    enqueue(&mut backlog, sampling(&[("new", Some(3.0))]), at_second(1010));

    backlog.requeue_for_resend();
    let (repeated, _) = backlog.peek_batch(Delivery, at_second(1010));

    let expected = [
        batch(2, 310_000, &[("b", Some(1.0))]),
        batch(3, 10_000, &[("a", Some(2.0))]),
        batch(4, 0, &[("new", Some(3.0))]),
    ];
    assert_eq!(repeated.samplings, expected.map(|batch| batch.samplings).concat());
    assert_eq!(backlog.acknowledged_sequence(), 3);

    backlog.acknowledge(4);
    assert!(backlog.oldest_received_at(Delivery).is_none() && backlog.has_values_to_resend());
    backlog.clear();
    assert!(!backlog.has_values_to_resend(), "another hub does not get the values");
}

#[test]
fn a_site_sends_only_values_whose_node_and_service_the_hub_may_read() {
    let rules = parse(r#"node "box" { policy = "read" } service "till" { policy = "read" }"#, RuleSyntax::Current);
    let policy = Permissions::new(rules.unwrap(), DefaultPolicy::Deny);
    let owners = [("a", "box", ""), ("b", "box", "till"), ("c", "box", "safe"), ("d", "office", "till")];
    let values =
        owners.map(|(name, node, service)| (Series::new(name, [("node", node), ("service", service)]), Some(1.0)));
    let values = values.into_iter().map(|(series, value)| (series.unwrap(), value)).collect();
    let mut backlog = ValueBacklog::default();
    backlog.accept(("hub", "box"), offer_of(Sampling { interval_s: 1, values }), Some(&policy), at_second(0));
    let (batch, _) = backlog.peek_batch(Delivery, at_second(0));
    assert_eq!(batch.samplings[0].sampling.values.keys().map(Series::name).collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn compacting_the_backlog_drops_values_that_newer_ones_have_replaced() {
    let mut backlog = ValueBacklog::default();
    enqueue(&mut backlog, sampling(&[("a", Some(1.0)), ("b", Some(1.0))]), at_second(1));
    (2..=4).for_each(|second| enqueue(&mut backlog, sampling(&[("a", Some(second as f64))]), at_second(second)));
    backlog.drop_superseded_values(at_second(3));
    let (batch, _) = backlog.peek_batch(Delivery, at_second(4));
    let kept: Vec<_> = batch.samplings.into_iter().map(|aged| aged.sampling).collect();
    assert_eq!(kept, [("b", Some(1.0)), ("a", Some(3.0)), ("a", Some(4.0))].map(|value| sampling(&[value])));
    assert_eq!(batch.dropped, 2);
}

/// Returns the number of batches that a site sends in 31 days if it always has values to send.
fn batches_in_a_month(rule: ValueRule, payload_bytes: usize) -> usize {
    let mut pacer = BatchPacer::default();
    let mut now = at_second(0);
    let mut batches = 0;
    pacer.configure(&ValueSelection(vec![rule]));
    while now < at_second(31 * 24 * 3600) {
        pacer.record_sent_batch(payload_bytes, true, now);
        (now, batches) = (pacer.next_batch_at(now), batches + 1);
    }
    batches
}

#[test]
fn a_site_sends_about_one_batch_per_interval_even_with_many_nodes() {
    assert!((22_320..25_000).contains(&batches_in_a_month(ValueRule::default(), 50)));
}

#[test]
fn the_messages_have_everything_that_version_0_11_expects() {
    assert_eq!(
        trailer::encode(&ValueStreamRequest::new(7, 3)),
        br#"{"ValuesInstance":7,"AcknowledgedSequence":3,"WantsReceipts":true,"IsOrderedByNode":true}"#
    );
    assert_eq!(
        trailer::encode(&ValueStreamResponse::new(false, 5)),
        br#"{"HasNoValues":false,"TimeMs":5,"IsOrderedByNode":true}"#
    );
    assert_eq!(postcard::to_vec(&BatchHead::new(true)).unwrap(), [1, 0]);
    let offer = NodeOffer { hub: "h".into(), instance: 2, delivered: 3, start: 4, end: 5, samplings: Vec::new() };
    assert_eq!(offer.encode(), [0, 0, 1, b'h', 2, 3, 4, 5, 0]);
}

#[test]
fn a_site_stays_within_its_monthly_traffic_budget() {
    let rule = ValueRule { interval_seconds: 1, megabytes_per_month: 2, ..ValueRule::default() };
    assert!((1990..=2001).contains(&batches_in_a_month(rule, 750)));
}

#[test]
fn ten_values_are_encoded_in_less_than_70_bytes_if_their_series_were_sent_before() {
    let values = (0..10).map(|number| (series(&format!("celsius{number}")), Some(-18.5 + f64::from(number)))).collect();
    let sampling = Sampling { interval_s: 300, values };
    let batch = Batch { samplings: vec![SamplingWithAge { sequence: 9000, age_ms: 500, sampling }], dropped: 0 };
    let mut encoder = BatchEncoder::default();
    encoder.encode(&batch);
    assert!(encoder.encode(&batch).len() < 70);
}

#[test]
fn batches_still_round_trip_when_every_batch_introduces_many_new_series() {
    let mut backlog = ValueBacklog::default();
    let mut encoder = BatchEncoder::default();
    let mut decoder = BatchDecoder::default();
    for round in 0..10 {
        enqueue(&mut backlog, sampling_with_numbered_series(&format!("m{round}_"), 1500), at_second(round));
        let (batch, _) = backlog.peek_batch(Delivery, at_second(round));
        let encoded = encoder.encode(&batch);
        assert!(encoded.len() <= BATCH_BYTES_MAX);
        assert_eq!(decoder.decode(&encoded).unwrap(), batch);
        backlog.acknowledge(batch.samplings.last().unwrap().sequence);
    }
}

#[test]
fn the_hub_rejects_a_batch_with_too_many_series() {
    let mut decoder = BatchDecoder::default();
    let oversized = SamplingWithAge { sequence: 1, age_ms: 0, sampling: sampling_with_numbered_series("m", 5000) };
    let encoded = BatchEncoder::default().encode(&Batch { samplings: vec![oversized], dropped: 0 });
    assert!(matches!(decoder.decode(&encoded), Err(BatchError::TooLarge)));
}

proptest! {
    #[test]
    fn a_value_is_unchanged_after_encoding_and_decoding(value in prop_oneof![-1e300..1e300_f64, (-99_999..99_999_i32).prop_map(|n| f64::from(n) / 100.0)]) {
        let sent = batch(1, 0, &[("a", Some(value))]);
        prop_assert_eq!(BatchDecoder::default().decode(&BatchEncoder::default().encode(&sent)).unwrap(), sent);
    }

    #[test]
    fn a_series_can_be_built_from_arbitrary_label_names(labels in prop::collection::vec(("(site|job|__|0|)[a_.-]{0,2}", "(?s).{0,3}"), 0..8)) {
        prop_assert!(Series::new("a", labels.iter().map(|(name, value)| (name.as_str(), value.as_str()))).is_ok());
    }
}

#[test]
fn the_hub_still_records_values_after_its_clock_is_set_back() {
    let mut values = RecentValues::default();
    receive(&mut values, 7, batch(1, 0, &[("a", Some(1.0))]), NOW_MS + 3_600_000);
    receive(&mut values, 7, batch(2, 0, &[("b", Some(1.0))]), NOW_MS);
    assert_eq!(current_series_names(&values, NOW_MS), ["b"]);
}

#[test]
fn a_series_expires_after_an_end_marker_or_three_sampling_intervals_without_a_value() {
    let mut values = RecentValues::default();
    receive(&mut values, 7, batch(1, 0, &[("a", Some(1.0)), ("b", Some(1.0))]), NOW_MS);
    receive(&mut values, 7, batch(2, 0, &[("b", None)]), NOW_MS + 1);
    assert_eq!([900_000, 920_000].map(|ms| current_series_names(&values, NOW_MS + ms)), [vec!["a"], vec![]]);
    values.trim(memory_limit_per_site_bytes(1), NOW_MS + 24 * 3_600_000);
    assert!(values.is_empty());
}

#[test]
fn the_hub_meets_its_memory_limit_for_a_site_by_dropping_old_values_first() {
    let mut values = RecentValues::default();
    let allowance = memory_limit_per_site_bytes(20_000);
    let mut record = |sequence, count| {
        let samplings = vec![SamplingWithAge {
            sequence,
            age_ms: 1000 - sequence,
            sampling: sampling_with_numbered_series("m", count),
        }];
        receive(&mut values, 7, Batch { samplings, dropped: 0 }, NOW_MS);
        values.trim(allowance, NOW_MS);
        values.view(NOW_MS)
    };
    let few = (1..=200).map(|sequence| record(sequence, 10)).fold(None, |_, view| Some(view)).unwrap();
    assert_eq!((few.series.len(), few.series[0].values.len(), few.dropped), (10, 76, 0));
    let many = record(201, 1000);
    assert!(many.series.len() < 100 && many.series.len() as u64 + many.dropped == 1000);
}

#[test]
fn hub_servers_converge_on_the_same_values_even_if_updates_arrive_out_of_order() {
    let mut holder = RecentValues::default();
    let mut other = RecentValues::default();
    receive(&mut holder, 7, batch(1, 1000, &[("a", Some(1.0)), ("b", Some(1.0))]), NOW_MS);
    let first = holder.encode_newer_than(0);
    let first_ms = holder.newest_ms();
    receive(&mut holder, 7, batch(2, 0, &[("a", Some(2.0)), ("b", None)]), NOW_MS);
    for update in [holder.encode_newer_than(first_ms), first.clone(), first] {
        other.merge(&update, NOW_MS).unwrap();
    }
    assert_eq!(other.view(NOW_MS), holder.view(NOW_MS));
    receive(&mut other, 7, batch(2, 0, &[("a", Some(2.0))]), NOW_MS);
    assert_eq!(other.view(NOW_MS), holder.view(NOW_MS), "the site has moved and repeats itself");
}

#[test]
fn prometheus_output_is_grouped_by_metric_and_has_escaped_site_labels() {
    let mut values = RecentValues::default();
    let mut exposition = Exposition::default();
    receive(&mut values, 7, batch(1, 0, &[("celsius", Some(-18.5))]), NOW_MS);
    exposition.add_site("a", &Labels::from([("shop-name".into(), r#"\"x"#.into())]), &values, NOW_MS);
    exposition.add_site("b", &Labels::new(), &values, NOW_MS);
    let expected = r#"lictor_check_celsius{site="a",site_shop_name="\\\"x",check="freezer",node="box"} -18.5
lictor_check_celsius{site="b",check="freezer",node="box"} -18.5
lictor_values_dropped_total{site="a",site_shop_name="\\\"x"} 0
lictor_values_dropped_total{site="b"} 0
lictor_values_gap_seconds_total{site="a",site_shop_name="\\\"x"} 0
lictor_values_gap_seconds_total{site="b"} 0
"#;
    assert_eq!(exposition.finish(), expected);
}
