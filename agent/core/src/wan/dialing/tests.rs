//! Tests of the dial schedule and its backoff.

use super::*;

fn instant_at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn server_with_address(number: u8, datacenter: &str) -> (String, Server) {
    let address = std::net::SocketAddr::from(([10, 0, 0, number], 8302));
    let server = Server {
        name: format!("s{number}.{datacenter}").into(),
        life: 1,
        datacenter: datacenter.into(),
        id: number.to_string().into(),
        address,
        leaves: false,
        tags: Arc::default(),
    };
    (address.to_string(), server)
}

/// A schedule whose first attempt at `hub` is in flight.
fn schedule_with_dial_in_flight(origin: DialReason, seed: u64) -> DialSchedule {
    let mut schedule = DialSchedule::new(Duration::from_secs(30), seed);
    schedule.add_address_or_invitation("hub", origin).unwrap();
    assert_eq!(due_addresses(&mut schedule, instant_at(0), &[]), ["hub"]);
    assert_eq!((due_addresses(&mut schedule, instant_at(0), &[]).len(), schedule.deadline()), (0, None));
    schedule
}

fn due_addresses(schedule: &mut DialSchedule, now: Instant, connected: &[&str]) -> Vec<String> {
    let connected = connected.iter().map(|name| Arc::from(*name)).collect();
    schedule.take_due_targets(now, &connected, &|_| false).into_iter().map(|target| target.address).collect()
}

fn no_response_outcome() -> DialOutcome {
    DialOutcome::Failed("timed out".to_owned())
}

fn assert_delays(schedule: &mut DialSchedule, mut now: Instant, outcome: &DialOutcome, seconds: &[u64]) {
    for limit in seconds.iter().copied().map(Duration::from_secs) {
        schedule.record_outcome(now, "hub", outcome.clone());
        let next = schedule.deadline().unwrap();
        assert!((limit / 2..=limit).contains(&next.saturating_since(now)), "{limit:?}");
        assert!(due_addresses(schedule, now, &[]).is_empty());
        assert_eq!(due_addresses(schedule, next, &[]), ["hub"]);
        now = next;
    }
}

#[test]
fn the_backoff_is_longer_after_a_rejection_than_after_a_timeout() {
    let (mut schedule, rejection) =
        (schedule_with_dial_in_flight(DialReason::Configured, 0), DialOutcome::Rejected("removed".to_owned()));
    assert_delays(&mut schedule, instant_at(0), &no_response_outcome(), &[1, 2, 4, 8, 16, 30, 30]);
    assert_delays(&mut schedule, instant_at(100), &rejection, &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
    assert_delays(&mut schedule, instant_at(2_000), &rejection, &[900; 40]);
    assert!(!schedule.record_outcome(instant_at(50_000), "hub", rejection), "an error is logged once");
    schedule.retry_now();
    assert_eq!(due_addresses(&mut schedule, instant_at(50_000), &[]), ["hub"]);
    assert!(schedule.record_outcome(instant_at(50_000), "hub", no_response_outcome()));
}

#[test]
fn jitter_makes_servers_retry_at_different_times_after_a_simultaneous_failure() {
    let retry_at = |seed| {
        let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, seed);
        schedule.record_outcome(instant_at(0), "hub", no_response_outcome());
        schedule.deadline()
    };
    assert!((0..40).map(retry_at).collect::<BTreeSet<_>>().len() > 30);
}

#[test]
fn a_lost_connection_is_redialed_at_short_intervals_for_the_first_15_minutes() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Connected("s1.hub".into()));
    assert!(due_addresses(&mut schedule, instant_at(9), &["s1.hub"]).is_empty() && schedule.is_connected("hub"));
    due_addresses(&mut schedule, instant_at(5_000), &[]);
    assert_eq!(due_addresses(&mut schedule, instant_at(5_001), &[]), ["hub"]);
    assert_delays(&mut schedule, instant_at(5_001), &no_response_outcome(), &[1, 2, 2, 2, 2, 2]);
    assert_delays(&mut schedule, instant_at(5_900), &no_response_outcome(), &[30]);
    schedule.record_outcome(instant_at(6_000), "hub", no_response_outcome());
    assert_eq!(schedule.failures(), [("hub".to_owned(), "timed out".to_owned())].into());
    due_addresses(&mut schedule, instant_at(6_001), &["s1.hub"]);
    assert!(schedule.failures().is_empty(), "the other side has connected");
}

#[test]
fn an_excluded_datacenter_is_not_dialed_until_it_is_readmitted() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Excluded("dc2".to_owned()));
    assert!(schedule.take_due_targets(instant_at(9), &BTreeSet::new(), &|name| name == "dc2").is_empty());
    assert_eq!(schedule.deadline(), None);
    assert_eq!(due_addresses(&mut schedule, instant_at(9), &[]), ["hub"]);
}

#[test]
fn a_server_dials_a_second_server_of_a_remote_datacenter_for_redundancy() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Connected("s1.hub".into()));
    let remote = [
        server_with_address(1, "hub"),
        server_with_address(2, "hub"),
        server_with_address(3, "hub"),
        server_with_address(4, "other"),
    ]
    .into();
    for _ in 0..2 {
        schedule.set_members(&BTreeSet::from(["10.1.0.1:8302".to_owned()]), &remote);
    }
    assert_eq!(due_addresses(&mut schedule, instant_at(2), &["s1.hub"]), ["10.1.0.1:8302", "10.0.0.2:8302"]);
    schedule.set_members(&BTreeSet::new(), &BTreeMap::new());
    assert_eq!(schedule.entries.len(), 1, "the configured target stays");
}

#[test]
fn dialing_stops_after_a_failed_manual_join_or_after_reaching_our_own_address() {
    for (origin, outcome) in
        [(DialReason::Operator, no_response_outcome()), (DialReason::Configured, DialOutcome::OwnAddress)]
    {
        let mut schedule = schedule_with_dial_in_flight(origin, 0);
        schedule.record_outcome(instant_at(0), "hub", outcome);
        assert!(schedule.entries.is_empty());
        assert!(
            schedule
                .add_address_or_invitation("lictor-invitation:x", origin)
                .unwrap_err()
                .to_string()
                .contains("truncated")
        );
    }
}
