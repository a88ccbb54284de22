//! Simulations of a datacenter on slow links and disks.

use sim::agents::slow_links::LinkConditions;
use sim::operating_range::{
    Plan, locks, run, run_beyond_the_range, run_interrupted_blocking_queries, run_late_connections,
    run_leadership_changes, run_narrow_links, run_readers_beyond_the_memory, run_renewals_beside_bulk_data,
};
use sim::seeds::Seeds;

#[test]
fn everything_completes_within_the_range() {
    Seeds { ci: 4, all: 100 }.assert_all_pass(|seed| run(seed, Plan::from_seed(seed)));
}

#[test]
fn a_client_agent_uses_a_connection_that_opens_while_it_tries_other_servers() {
    Seeds { ci: 3, all: 10 }.assert_all_pass(run_late_connections);
}

#[test]
fn a_lock_holder_keeps_its_lock_on_the_worst_uplink_and_stops_before_its_successor_starts() {
    Seeds { ci: 2, all: 40 }.assert_all_pass(locks::run_on_a_slow_uplink);
}

#[test]
fn a_lock_holder_keeps_its_lock_when_its_uplink_gets_slow_later() {
    Seeds { ci: 3, all: 20 }.assert_all_pass(|seed| locks::run_on_an_uplink_that_gets_slow(seed, 1));
}

#[test]
fn a_semaphore_holder_keeps_its_place_when_its_uplink_gets_slow_later() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(|seed| locks::run_on_an_uplink_that_gets_slow(seed, 2));
}

#[test]
fn a_lock_holder_keeps_its_short_session_through_an_election() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(locks::run_through_an_election);
}

#[test]
fn writes_resume_in_time_when_one_server_or_link_is_worse_than_the_range() {
    use sim::operating_range::uneven::{Decline, run};
    Seeds { ci: 8, all: 140 }.assert_all_pass(|seed| run(seed, Decline::from_seed(seed)));
}

#[test]
fn a_blocking_query_keeps_its_deadline_when_its_server_fails() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_interrupted_blocking_queries);
}

#[test]
fn a_leader_whose_own_entries_delay_its_heartbeats_is_not_replaced() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_narrow_links);
}

#[test]
fn a_stuck_commit_is_reported_with_its_cause_and_recovers() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_beyond_the_range);
}

#[test]
fn leadership_survives_transfers_and_a_long_partition() {
    let fast = LinkConditions { round_trip_ms: 2, kbit_per_second: 100_000, lost: 0 };
    let slow_cards = Plan { between_servers: fast, uplink: fast, ..Plan::WORST };
    Seeds { ci: 2, all: 40 }.assert_all_pass(|seed| {
        run_leadership_changes(seed, if seed % 2 == 0 { Plan::from_seed(seed) } else { slow_cards })
    });
}

#[test]
fn renewals_do_not_wait_behind_bulk_data() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(run_renewals_beside_bulk_data);
    // With this seed, other traffic delays the first frame, so the link seems longer than it is.
    run_renewals_beside_bulk_data(6).assert_passed();
}

#[test]
fn readers_beyond_the_memory_are_refused_and_the_others_complete() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_readers_beyond_the_memory);
}

#[test]
fn requests_wait_only_for_the_round_trips_and_flushes_that_they_need() {
    use sim::fleet::round_trips::{Delay, run};
    for delay in [Delay::Lan, Delay::Flush, Delay::Wan] {
        run(delay).assert_passed();
    }
}

#[test]
fn client_agents_stop_preferring_a_leader_that_is_cut_off() {
    use sim::fleet::silent_leader::{CutFrom, run};
    for cut_from in [CutFrom::Servers, CutFrom::ClientAgents, CutFrom::Everyone] {
        Seeds { ci: 1, all: 10 }.assert_all_pass(|seed| run(seed, cut_from));
    }
    // With this seed, the leader is also the first choice of two client agents, so they try to return to it.
    run(5, CutFrom::Servers).assert_passed();
}
