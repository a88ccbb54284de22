//! Large gossip pools: failure detection time, propagation time and false positives.
//!
//! `GOSSIP_MEMBERS=5000` overrides the default of 1,000 members. `--nocapture` prints the measurements.

use std::time::Duration;

use agent_core::Instant;
use agent_gossip::{CommandTicket, Config, Counters, Event, Gossip, Input, Key, KeyOperation, KeyRing, Status, Timing};
use sim::gossip::world::{build_tags, member_address, member_config};
use sim::gossip::{NetworkConditions, World};

fn member_count() -> usize {
    std::env::var("GOSSIP_MEMBERS").ok().and_then(|text| text.parse().ok()).unwrap_or(1000)
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn print_measurement(what: &str, time: Option<Duration>) {
    println!("{:>6} members  {what:<52} {:>8.2} s", member_count(), time.map_or(f64::NAN, |time| time.as_secs_f64()));
}

/// Returns a converged pool that has run for 2 seconds.
fn converged_pool(weather: NetworkConditions) -> World {
    let mut world = World::new_converged(member_count(), weather);
    world.run(seconds(2));
    world
}

#[test]
fn the_pool_learns_of_a_tag_change_and_a_member_failure_within_the_expected_time() {
    let mut world = converged_pool(NetworkConditions::reliable(1));
    world.feed_input(7, Input::SetTags(build_tags("2")));
    let name = world.member(7).me().profile.name.clone();
    let has_heard =
        |member: &Gossip| member.member(&name).is_some_and(|member| member.profile.tags.get("build") == Some("2"));
    let most = world.run_until(0.99, seconds(30), has_heard);
    print_measurement("a change reaches 99 % after", most);
    print_measurement("  memberlist's defaults, by Monte Carlo, for 1,000", Some(Duration::from_millis(1400)));
    assert!(most.unwrap() < Duration::from_millis(1600), "{most:?}");

    let name = world.member(8).me().profile.name.clone();
    world.kill(8);
    let has_failed = |member: &Gossip| member.member(&name).is_some_and(|member| member.status == Status::Failed);
    let first = world.run_until(0.5 / member_count() as f64, seconds(120), has_failed);
    let most = world.run_until(0.99, seconds(60), has_failed).zip(first).map(|(rest, first)| first + rest);
    let shortest = Timing::LAN.suspicion_timeout_min(member_count());
    print_measurement("a death is noticed by the first after", first);
    print_measurement("a death is noticed by 99 % after", most);
    print_measurement("  memberlist's shortest suspicion", Some(shortest));
    print_measurement("  memberlist's longest suspicion", Some(Timing::LAN.suspicion_timeout_max(member_count())));
    assert!(first.unwrap() >= shortest);
    assert!(most.unwrap() < shortest + seconds(8), "{most:?}");
    assert!(world.false_positives_since(Instant::START).0.is_empty());
}

/// Measures how quickly small pools detect a failure. Small pools are the most common, and Consul documents the
/// shortest timeouts for them.
#[test]
fn failures_are_detected_quickly_in_small_pools() {
    for count in [3, 5, 10, 100] {
        let mut times: Vec<Duration> = (0..10).map(|seed| failure_detection_time(count, seed)).collect();
        times.sort();
        let shortest = Timing::LAN.suspicion_timeout_min(count);
        let [least, half, most, formula] = [times[0], times[5], times[9], shortest].map(|time| time.as_secs_f64());
        println!(
            "{count:>6} members  a death is noticed by all after {least:.1} to {most:.1} s, half of the time {half:.1} s"
        );
        println!("{count:>6} members    memberlist's shortest suspicion {formula:.1} s");
        assert!(times[0] >= shortest && times[9] < shortest + seconds(8), "{count}: {times:?}");
    }
}

fn failure_detection_time(count: usize, seed: u64) -> Duration {
    let mut world = World::new_converged(count, NetworkConditions::reliable(seed));
    world.run(Duration::from_millis(3000 + 137 * seed));
    let name = world.member(1).me().profile.name.clone();
    world.kill(1);
    let has_failed = |member: &Gossip| member.member(&name).is_some_and(|member| member.status == Status::Failed);
    world.run_until(1.0, seconds(60), has_failed).expect("a death is noticed within a minute")
}

#[test]
fn a_pool_merges_again_after_a_network_partition_heals() {
    let mut world = World::new_converged(100, NetworkConditions { split: Some(50), ..NetworkConditions::reliable(7) });
    world.run(seconds(90));
    let living = |member: &Gossip| member.members().filter(|member| member.status == Status::Alive).count();
    assert!(world.running_members().all(|number| living(world.member(number)) == 50));
    world.weather.split = None;
    let took = world.run_until(1.0, seconds(300), |member| living(member) == 100).unwrap();
    println!("   100 members  two halves are one again after {:.1} s", took.as_secs_f64());
    assert!(took < seconds(60), "{took:?}");
}

#[test]
fn packet_loss_causes_no_false_failures() {
    let mut world = converged_pool(NetworkConditions { loss: 0.05, ..NetworkConditions::reliable(2) });
    world.run(seconds(40));
    let sum = |count: fn(&Counters) -> u64| -> u64 {
        world.running_members().map(|number| count(world.member(number).counters())).sum()
    };
    let failed = sum(|counters| counters.probes_failed);
    let by_stream = sum(|counters| counters.probes_by_stream);
    println!("5 % loss: {failed} probes failed, {by_stream} were answered by stream alone");
    // Indirect probes compensate for lost datagrams. The TCP fallback is rarely needed, and nothing is logged.
    assert!(by_stream * 1000 < sum(|counters| counters.probes), "{by_stream}");
    assert_eq!(world.diagnostics().len(), 0, "{:?}", world.diagnostics().first());
    assert_eq!(world.false_positives_since(Instant::START).0.len(), 0);
}

/// Small pools are the most likely to mark a healthy member as failed during packet loss. They have few members that
/// can send indirect probes. The smallest pools also use a short suspicion timeout, because they wait for no
/// confirmation from other members.
#[test]
fn heavy_packet_loss_causes_no_false_failures_in_small_pools() {
    const POOLS: u64 = 200;
    for (count, percent) in [(2, 20), (3, 20), (5, 20), (3, 30)] {
        let mut given_up = 0;
        let mut suspicions = 0;
        for seed in 0..POOLS {
            let mut world = World::new_converged(
                count,
                NetworkConditions { loss: f64::from(percent) / 100.0, ..NetworkConditions::reliable(seed) },
            );
            world.run(seconds(60));
            given_up += usize::from(!world.false_positives_since(Instant::START).0.is_empty());
            suspicions += world.running_members().map(|number| world.member(number).counters().suspicions).sum::<u64>();
        }
        println!(
            "{count:>6} members, {percent} % loss: {suspicions} suspicions in {POOLS} pools, {given_up} gave up somebody"
        );
        assert_eq!(given_up, 0);
    }
}

#[test]
fn slow_members_do_not_mark_healthy_members_as_failed() {
    let mut weather = NetworkConditions::reliable(3);
    weather.slow = (0..member_count()).step_by(100).collect();
    let slow = weather.slow.clone();
    let mut world = converged_pool(weather);
    world.run(seconds(20));
    let (accused, opinions) = world.false_positives_since(Instant::START);
    let healthy = accused.difference(&slow).count();
    println!(
        "1 % slow: {healthy} healthy and {} slow members given up, by {opinions} opinions in all",
        accused.len() - healthy
    );
    assert_eq!(healthy, 0);
}

/// A host that stalls for longer than the suspicion timeout is correctly marked as failed. The stalled host misses the
/// other members' messages, but must not mark those members as failed.
#[test]
fn a_host_that_stalls_for_a_long_time_does_not_mark_healthy_members_as_failed() {
    let mut weather = NetworkConditions::reliable(8);
    weather.slow = (0..100).step_by(25).collect();
    weather.stall = seconds(12);
    weather.run = Duration::from_millis(200);
    let slow = weather.slow.clone();
    let mut world = World::new_converged(100, weather);
    world.run(seconds(60));
    let (accused, opinions) = world.false_positives_since(Instant::START);
    println!("   100 members  4 stand still for 12 s at a time: given up {accused:?}, by {opinions} opinions in all");
    assert_eq!(accused, slow);
}

/// Without local health awareness, a member that receives every ack too late would suspect every member that it probes.
/// Local health awareness reduces these false suspicions by lengthening the lagging member's timeouts.
#[test]
fn local_health_awareness_makes_lagging_members_suspect_fewer_healthy_members() {
    let healthy_accused = |awareness_max| {
        let timing = Timing { awareness_max, ..Timing::LAN };
        let weather = NetworkConditions { late: (0..100).step_by(20).collect(), ..NetworkConditions::reliable(9) };
        let mut world =
            World::new_converged_with_config(100, weather, |number| Config { timing, ..member_config(number) });
        world.run(seconds(60));
        assert!(world.false_positives_since(Instant::START).0.iter().all(|number| number % 20 == 0));
        let healthy = world.running_members().filter(|number| number % 20 != 0);
        healthy.map(|number| world.member(number).counters().refutations).sum::<u64>()
    };
    let with = healthy_accused(Timing::LAN.awareness_max);
    let without = healthy_accused(1);
    println!(
        "   100 members  5 hear everything 2 s late: {with} healthy members accused, {without} without local health"
    );
    assert!(with * 3 < without);
}

#[test]
fn a_member_stays_alive_when_its_datagrams_are_blocked() {
    let mut weather = NetworkConditions::reliable(4);
    weather.blocked = [5].into();
    let mut world = World::new_converged(100, weather);
    world.run(seconds(300));
    assert!(world.false_positives_since(Instant::START).0.is_empty());
    assert!(world.running_members().all(|at| world.status_as_seen_by(5, at) == Some(Status::Alive)));
}

fn gossip_key(byte: u8) -> Key {
    Key::new(&[byte; 32]).expect("32 bytes are a key")
}

fn encrypted_pool(count: usize, weather: NetworkConditions) -> World {
    let mut world = World::new(weather);
    for number in 0..count {
        world.add_member(Config { keys: KeyRing::new([gossip_key(1)]), ..member_config(number) });
    }
    for number in 1..count {
        world.feed_input(number, Input::Join { ticket: CommandTicket(0), addresses: vec![member_address(0)] });
    }
    world.run(seconds(20));
    world
}

#[test]
fn a_member_with_the_wrong_key_is_rejected() {
    let mut world = encrypted_pool(20, NetworkConditions::reliable(5));
    world.add_member(Config { keys: KeyRing::new([gossip_key(9)]), ..member_config(20) });
    world.feed_input(
        20,
        Input::Join { ticket: CommandTicket(0), addresses: vec![member_address(0), member_address(1)] },
    );
    world.run(seconds(30));
    let contacted = world.events_of(20).find_map(|event| match event {
        Event::Joined { contacted, .. } => Some(*contacted),
        _ => None,
    });
    assert_eq!(contacted, Some(0));
    assert!((0..20).all(|at| world.status_as_seen_by(20, at).is_none()));
    assert_eq!(world.member(0).counters().refused_key, 1);
}

#[test]
fn key_rotation_succeeds_under_packet_loss() {
    let count = 50;
    let mut world = encrypted_pool(count, NetworkConditions { loss: 0.05, ..NetworkConditions::reliable(6) });
    let steps =
        [KeyOperation::Install(gossip_key(2)), KeyOperation::Use(gossip_key(2)), KeyOperation::Remove(gossip_key(1))];
    for (number, operation) in steps.into_iter().enumerate() {
        let ticket = CommandTicket(number as u64);
        world.feed_input(3, Input::Keys { ticket, operation });
        world.run(seconds(15));
        let answered = world.events_of(3).find_map(|event| match event {
            Event::KeysAnswered { ticket: of, report } if *of == ticket => Some(report.answered - report.errors.len()),
            _ => None,
        });
        assert_eq!(answered, Some(count));
    }
    world.run(seconds(60));
    assert!(world.running_members().all(|number| world.member(number).keys() == &KeyRing::new([gossip_key(2)])));
    assert!(world.false_positives_since(Instant::START).0.is_empty());
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| {
        let mut world = World::new_converged(60, NetworkConditions { loss: 0.05, ..NetworkConditions::reliable(seed) });
        world.run(seconds(5));
        world.kill(3);
        world.run(seconds(40));
        world.digest_and_input_count()
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).0, run(2).0);
}
