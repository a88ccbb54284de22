//! Tests of servers joining, stabilizing, failing and leaving.

use super::*;

fn server_address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 8300).into()
}

fn server_id(number: u8) -> String {
    format!("id-{number}")
}

fn gossip_server(number: u8, presence: GossipPresence) -> GossipServer {
    GossipServer { id: server_id(number), name: format!("s{number}"), address: server_address(number), presence }
}

fn peer(number: u8, voter: bool) -> Peer {
    let id = server_id(number);
    let name = format!("s{number}");
    let address = server_address(number);
    Peer { id, name, address, voter, silence: Some(Duration::ZERO), behind: 0, link: LinkHealth::default() }
}

fn instant_at(seconds: u64) -> Instant {
    Instant::START + Duration::from_secs(seconds)
}

/// Runs one evaluation with server 1 as the leader.
fn evaluate_as_leader(
    autopilot: &mut Autopilot,
    now: Instant,
    known: &[GossipServer],
    peers: &[Peer],
) -> Option<MembershipChange> {
    autopilot.evaluate(now, &Settings::default(), ClusterView { own_id: "id-1", known, peers })
}

#[test]
fn a_new_server_is_added_as_a_non_voter_and_promoted_once_stable() {
    let mut autopilot = Autopilot::default();
    let pool = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Alive)];
    let step = evaluate_as_leader(&mut autopilot, instant_at(0), &pool, &[peer(1, true)]);
    assert_eq!(step, Some(MembershipChange::Add(pool[1].clone())));

    let peers = [peer(1, true), peer(2, false)];
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(1), &pool, &peers), None);
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(10), &pool, &peers), None);
    assert_eq!(
        evaluate_as_leader(&mut autopilot, instant_at(11), &pool, &peers),
        Some(MembershipChange::Promote(server_id(2)))
    );
}

#[test]
fn a_non_voter_with_repeated_short_faults_is_reported_once_until_it_is_promoted() {
    let known = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Alive)];
    let mut faults = LastingFaults::default();
    let mut step = |seconds, voter, silence| {
        let link = LinkHealth { slack: Duration::from_secs(2), ..LinkHealth::default() };
        let peers = [peer(1, true), Peer { silence: Some(Duration::from_secs(silence)), link, ..peer(2, voter) }];
        let now = instant_at(seconds);
        let view = ClusterView { own_id: "id-1", known: &known, peers: &peers };
        let report = build_health_report(now, &Settings::default(), view, &BTreeMap::new());
        (report.healthy, faults.update(now, &report).len(), faults.causes().len())
    };
    assert_eq!(step(0, false, 3), (false, 0, 0));
    assert_eq!(step(6, false, 2), (true, 0, 0));
    assert_eq!(step(7, false, 3), (false, 1, 1));
    assert_eq!(step(8, false, 2), (true, 0, 1));
    assert_eq!(step(9, false, 3), (false, 0, 1));
    assert_eq!(step(30, true, 2), (true, 0, 0));
}

#[test]
fn the_stabilization_period_restarts_when_a_server_lags_or_loses_contact() {
    let mut autopilot = Autopilot::default();
    let pool = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Alive)];
    evaluate_as_leader(&mut autopilot, instant_at(0), &pool, &[peer(1, true), peer(2, false)]);
    let lagging = Peer { behind: 251, ..peer(2, false) };
    evaluate_as_leader(&mut autopilot, instant_at(5), &pool, &[peer(1, true), lagging]);
    let silent = Peer { silence: Some(Duration::from_millis(201)), ..peer(2, false) };
    evaluate_as_leader(&mut autopilot, instant_at(6), &pool, &[peer(1, true), silent]);

    evaluate_as_leader(&mut autopilot, instant_at(7), &pool, &[peer(1, true), peer(2, false)]);
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(16), &pool, &[peer(1, true), peer(2, false)]), None);
    assert_eq!(
        evaluate_as_leader(&mut autopilot, instant_at(17), &pool, &[peer(1, true), peer(2, false)]),
        Some(MembershipChange::Promote(server_id(2)))
    );
}

#[test]
fn a_server_with_a_new_address_is_added_to_raft_again() {
    let moved = GossipServer { address: server_address(9), ..gossip_server(2, GossipPresence::Alive) };
    let pool = [gossip_server(1, GossipPresence::Alive), moved.clone()];
    let step = evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &[peer(1, true), peer(2, true)]);
    assert_eq!(step, Some(MembershipChange::Add(moved)));
}

#[test]
fn a_renamed_server_is_added_to_raft_again() {
    let renamed = GossipServer { name: "other".to_owned(), ..gossip_server(2, GossipPresence::Alive) };
    let pool = [gossip_server(1, GossipPresence::Alive), renamed.clone()];
    let step = evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &[peer(1, true), peer(2, true)]);
    assert_eq!(step, Some(MembershipChange::Add(renamed)));
}

#[test]
fn a_leader_updates_its_raft_address_unless_it_is_the_only_server() {
    let elsewhere = GossipServer { address: server_address(9), ..gossip_server(1, GossipPresence::Alive) };
    let pool = [elsewhere.clone(), gossip_server(2, GossipPresence::Alive)];
    assert_eq!(evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool[..1], &[peer(1, true)]), None);
    let step = evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &[peer(1, true), peer(2, true)]);
    assert_eq!(step, Some(MembershipChange::Add(elsewhere)));
}

/// The second of 3 servers lost its disk and returns with the same name and a new ID.
#[test]
fn a_server_that_lost_its_disk_replaces_its_old_id_in_the_raft_membership() {
    let back = GossipServer { id: server_id(12), ..gossip_server(2, GossipPresence::Alive) };
    let pool = [gossip_server(1, GossipPresence::Alive), back.clone(), gossip_server(3, GossipPresence::Alive)];
    let mut autopilot = Autopilot::default();
    let peers = [peer(1, true), peer(2, true), peer(3, true)];
    assert_eq!(
        evaluate_as_leader(&mut autopilot, instant_at(0), &pool, &peers),
        Some(MembershipChange::Remove(server_id(2)))
    );
    assert_eq!(
        evaluate_as_leader(&mut autopilot, instant_at(0), &pool, &[peer(1, true), peer(3, true)]),
        Some(MembershipChange::Add(back))
    );
}

#[test]
fn two_servers_that_swap_names_are_not_removed() {
    let named =
        |number: u8, name: &str| GossipServer { name: name.to_owned(), ..gossip_server(number, GossipPresence::Alive) };
    let pool = [gossip_server(1, GossipPresence::Alive), named(2, "s3"), named(3, "s2")];
    let step = evaluate_as_leader(
        &mut Autopilot::default(),
        instant_at(0),
        &pool,
        &[peer(1, true), peer(2, true), peer(3, true)],
    );
    assert_eq!(step, Some(MembershipChange::Add(named(2, "s3"))));
}

#[test]
fn a_server_is_removed_after_two_minutes_without_gossip_or_raft_contact() {
    let pool = [1, 2, 3].map(|number| gossip_server(number, GossipPresence::Alive));
    let peers = [peer(1, true), peer(2, true), peer(3, true), peer(4, true)];
    let silent = [&peers[..3], &[Peer { silence: None, ..peer(4, true) }]].concat();
    let mut autopilot = Autopilot::default();
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(0), &pool, &silent), None);
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(119), &pool, &silent), None);
    assert_eq!(
        evaluate_as_leader(&mut autopilot, instant_at(120), &pool, &silent),
        Some(MembershipChange::Remove(server_id(4)))
    );
    // The server is still missing from gossip, but it now responds over Raft, so it is not removed.
    assert_eq!(evaluate_as_leader(&mut autopilot, instant_at(120), &pool, &peers), None);
}

#[test]
fn a_server_is_removed_if_it_has_left_but_kept_if_it_is_unknown_to_gossip() {
    let pool = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Gone)];
    let peers = [peer(1, true), peer(2, true), peer(3, true)];
    assert_eq!(
        evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &peers),
        Some(MembershipChange::Remove(server_id(2)))
    );
    assert_eq!(evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool[..1], &peers), None);
}

#[test]
fn dead_voters_are_removed_only_if_a_majority_remains() {
    use GossipPresence::{Alive, Failed};
    let cases = [
        // Columns: the number of voters, the number of dead voters, and whether a dead voter is removed.
        (3, 1, false),
        (4, 1, true),
        (4, 2, false),
        (5, 1, true),
        (5, 2, false),
        (7, 2, true),
        (2, 1, false),
    ];
    for (voters, dead, goes) in cases {
        let is_dead = |number: u8| number > voters - dead;
        let pool: Vec<GossipServer> =
            (1..=voters).map(|number| gossip_server(number, if is_dead(number) { Failed } else { Alive })).collect();
        let peers: Vec<Peer> = (1..=voters).map(|number| peer(number, true)).collect();
        assert_eq!(
            evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &peers),
            None,
            "all respond in Raft"
        );
        let peers: Vec<Peer> = (1..=voters)
            .map(|number| Peer { silence: (!is_dead(number)).then_some(Duration::ZERO), ..peer(number, true) })
            .collect();
        let step = evaluate_as_leader(&mut Autopilot::default(), instant_at(0), &pool, &peers);
        assert_eq!(step.is_some(), goes, "{dead} of {voters} are dead");
    }
}

#[test]
fn a_dead_non_voter_is_removed_regardless_of_quorum() {
    let pool = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Failed)];
    let step = evaluate_as_leader(
        &mut Autopilot::default(),
        instant_at(0),
        &pool,
        &[peer(1, true), Peer { silence: None, ..peer(2, false) }],
    );
    assert_eq!(step, Some(MembershipChange::Remove(server_id(2))));
}

#[test]
fn a_dead_server_is_kept_if_cleanup_is_disabled_or_the_minimum_quorum_forbids_it() {
    let pool: Vec<GossipServer> = (1..=5)
        .map(|n| gossip_server(n, if n == 5 { GossipPresence::Failed } else { GossipPresence::Alive }))
        .collect();
    let peers: Vec<Peer> = (1..=5).map(|n| peer(n, true)).collect();
    let keeping = [
        Settings { cleanup_dead_servers: false, ..Settings::default() },
        Settings { quorum_min: 5, ..Settings::default() },
    ];
    for settings in keeping {
        let view = ClusterView { own_id: "id-1", known: &pool, peers: &peers };
        assert_eq!(Autopilot::default().evaluate(instant_at(0), &settings, view), None);
    }
}

#[test]
fn failure_tolerance_is_the_number_of_healthy_voters_above_quorum() {
    for (voters, healthy, tolerance) in [(1, 1, 0), (3, 3, 1), (3, 2, 0), (5, 5, 2), (5, 2, 0), (4, 4, 1)] {
        assert_eq!(failure_tolerance(voters, healthy), tolerance, "{healthy} of {voters}");
    }
}

fn candidate(number: u8, expect: usize) -> CandidateServer {
    CandidateServer {
        server: gossip_server(number, GossipPresence::Alive),
        expect,
        bootstrap: false,
        cluster: None,
        level: 1,
        may_limit_requests: false,
    }
}

#[test]
fn a_cluster_is_bootstrapped_once_the_expected_servers_are_alive() {
    let three = [candidate(1, 3), candidate(2, 3), candidate(3, 3)];
    assert_eq!(select_bootstrap_servers(3, &three[..2]), Ok(None));
    let names =
        |founders: Vec<&CandidateServer>| founders.iter().map(|known| known.server.name.clone()).collect::<Vec<_>>();
    assert_eq!(
        select_bootstrap_servers(3, &three).map(|found| found.map(names)),
        Ok(Some(vec!["s1".into(), "s2".into(), "s3".into()]))
    );
    let dead = CandidateServer { server: gossip_server(3, GossipPresence::Failed), ..candidate(3, 3) };
    assert_eq!(select_bootstrap_servers(3, &[candidate(1, 3), candidate(2, 3), dead]), Ok(None));
}

#[test]
fn servers_without_bootstrap_expect_count_unless_one_has_a_cluster() {
    let mut three = [candidate(1, 3), candidate(2, 0), candidate(3, 0)];
    assert_eq!(select_bootstrap_servers(3, &three), Ok(Some(three.iter().collect())));
    three[2].cluster = Some(7);
    assert_eq!(select_bootstrap_servers(3, &three), Ok(None));
}

#[test]
fn no_cluster_is_bootstrapped_if_one_already_exists() {
    let member = CandidateServer { cluster: Some(7), ..candidate(4, 3) };
    let candidates = [candidate(1, 3), candidate(2, 3), candidate(3, 3), member];
    assert_eq!(select_bootstrap_servers(3, &candidates), Ok(None));
}

#[test]
fn a_leader_ignores_servers_of_another_cluster() {
    let candidates = [
        CandidateServer { cluster: Some(7), ..candidate(1, 0) },
        candidate(2, 0),
        CandidateServer { cluster: Some(8), ..candidate(3, 0) },
    ];
    let names: Vec<_> =
        servers_managed_by_leader(Some(7), 1, &candidates).into_iter().map(|known| known.name).collect();
    assert_eq!(names, ["s1", "s2"]);
}

#[test]
fn conflicting_bootstrap_settings_are_an_error() {
    assert!(
        select_bootstrap_servers(3, &[candidate(1, 3), candidate(2, 5)])
            .unwrap_err()
            .to_string()
            .contains("s2 has a conflicting expect")
    );
    let alone = CandidateServer { bootstrap: true, ..candidate(2, 0) };
    assert!(
        select_bootstrap_servers(3, &[candidate(1, 3), alone])
            .unwrap_err()
            .to_string()
            .contains("s2 has bootstrap mode")
    );
}

#[test]
fn autopilot_takes_its_settings_from_the_stored_autopilot_config() {
    let config = AutopilotConfig {
        cleanup_dead_servers: false,
        last_contact_threshold_ns: 300,
        server_stabilization_time_ns: -1,
        min_quorum: 3,
        ..AutopilotConfig::default()
    };
    let expected = Settings {
        cleanup_dead_servers: false,
        last_contact_max: Duration::from_nanos(300),
        trailing_logs_max: 250,
        quorum_min: 3,
        stabilization: Duration::ZERO,
    };
    assert_eq!(Settings::from(&config), expected);
}

/// Returns the health report that the leader, server 1, produces at `now`. The leader has evaluated the servers once
/// before, at time zero.
fn leader_report(now: Instant, known: &[GossipServer], peers: &[Peer]) -> Report {
    let mut autopilot = Autopilot::default();
    evaluate_as_leader(&mut autopilot, instant_at(0), known, &[peer(1, true), peer(2, true), peer(3, true)]);
    build_health_report(now, &Settings::default(), ClusterView { own_id: "id-1", known, peers }, autopilot.health())
}

#[test]
fn the_health_report_shows_whether_each_server_is_healthy_and_since_when() {
    let pool = [
        gossip_server(1, GossipPresence::Alive),
        gossip_server(2, GossipPresence::Alive),
        gossip_server(3, GossipPresence::Alive),
    ];
    let well = [peer(1, true), peer(2, true), peer(3, true)];
    let report = leader_report(instant_at(5), &pool, &well);
    assert!(report.healthy && report.servers.iter().all(|server| server.healthy && server.since == instant_at(0)));
    assert_eq!(report.failure_tolerance, 1);
}

#[test]
fn one_unhealthy_server_makes_the_cluster_unhealthy() {
    let pool = [
        gossip_server(1, GossipPresence::Alive),
        gossip_server(2, GossipPresence::Alive),
        gossip_server(3, GossipPresence::Alive),
    ];
    let silent = Peer { silence: None, ..peer(3, true) };
    let report = leader_report(instant_at(5), &pool, &[peer(1, true), peer(2, true), silent]);
    let seen: Vec<_> = report.servers.iter().map(|server| (server.healthy, server.since)).collect();
    assert_eq!(seen, [(true, instant_at(0)), (true, instant_at(0)), (false, instant_at(5))]);
    assert_eq!((report.healthy, report.failure_tolerance), (false, 0));
}

#[test]
fn a_failed_non_voter_makes_the_cluster_unhealthy() {
    let pool = [gossip_server(1, GossipPresence::Alive), gossip_server(2, GossipPresence::Failed)];
    let report = leader_report(instant_at(5), &pool, &[peer(1, true), peer(2, false)]);
    assert_eq!((report.healthy, report.failure_tolerance), (false, 0));
}

#[test]
fn a_cluster_without_servers_is_unhealthy() {
    assert!(!leader_report(instant_at(5), &[], &[]).healthy);
}
