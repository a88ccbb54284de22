//! Traffic, failure detection, forced departures and exclusions in a simulated pool.

use foca::{Header, Member, Message};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A converged pool with one server in each datacenter.
fn converged_pool_with_hub(datacenters: usize) -> World {
    let mut world = World::new(1, datacenters, 1);
    world.run(20 * SECOND);
    world.wan_bytes = 0;
    world
}

fn member_status_seen_by(world: &World, observer: usize, of: usize) -> Option<Status> {
    world.pools[&server_name(observer, 0)]
        .members()
        .find(|(server, _)| server.name == server_name(of, 0))
        .map(|(_, status)| status)
}

fn set_uplink(world: &mut World, datacenter: usize, is_up: bool) {
    world.cut = if is_up { BTreeSet::new() } else { [(server_name(0, 0), server_name(datacenter, 0))].into() };
    world.schedule_connection_checks(&server_name(datacenter, 0));
}

#[test]
fn an_idle_pool_stays_in_sync_with_little_traffic() {
    let mut world = converged_pool_with_hub(10);
    world.run(600 * SECOND);
    assert!(world.wan_bytes < 10 * 10 * 300, "{}", world.wan_bytes);
    assert_eq!(world.pools.values().map(Pool::digest).collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn a_hub_restart_causes_no_gossip_storm_and_marks_no_server_as_failed() {
    let mut world = converged_pool_with_hub(41);
    world.stop(&server_name(0, 0));
    world.run(5 * SECOND);
    world.start(&server_name(0, 0));
    world.run(120 * SECOND);
    assert!(world.wan_bytes < 40 * 10_000, "{}", world.wan_bytes);
    assert_eq!((world.membership_view_errors(), world.departures), (vec![], vec![]));
}

#[test]
fn no_server_is_wrongly_marked_as_failed_when_a_partition_heals() {
    let mut world = converged_pool_with_hub(5);
    set_uplink(&mut world, 1, false);
    world.run(20 * SECOND);
    assert_eq!(
        [member_status_seen_by(&world, 0, 1), member_status_seen_by(&world, 2, 1), member_status_seen_by(&world, 1, 2)],
        [Some(Status::Failed); 3]
    );
    world.departures.clear();
    set_uplink(&mut world, 1, true);
    world.run(5 * SECOND);
    assert_eq!((world.membership_view_errors(), world.departures), (vec![], vec![]));
}

#[test]
fn force_leave_removes_a_stopped_server_everywhere_but_does_not_remove_a_live_server() {
    for (prune, expected) in [(false, Some(Status::Left)), (true, None)] {
        let mut world = converged_pool_with_hub(4);
        world.stop(&server_name(1, 0));
        for target in [1, 3] {
            world.step(&server_name(2, 0), Input::ForceLeave { name: server_name(target, 0), prune });
        }
        world.run(5 * SECOND);
        assert_eq!([0, 2, 3].map(|observer| member_status_seen_by(&world, observer, 1)), [expected; 3]);
        assert_eq!(world.membership_view_errors(), Vec::<String>::new());
    }
}

#[test]
fn an_excluded_datacenter_stays_out_of_the_pool_until_it_is_readmitted() {
    let mut world = converged_pool_with_hub(3);
    let outdated = world.pools[&server_name(2, 0)].full_membership_view();
    world.excluded = "dc1";
    world.step(&server_name(0, 0), Input::ExclusionsChanged);
    set_uplink(&mut world, 1, false);
    world.run(SECOND);
    assert_eq!([member_status_seen_by(&world, 0, 1), member_status_seen_by(&world, 2, 1)], [None; 2]);

    world.stop(&server_name(0, 0));
    world.start(&server_name(0, 0));
    world.step(&server_name(0, 0), Input::Exchange(outdated));
    assert_eq!(member_status_seen_by(&world, 0, 1), None);
    world.run(60 * SECOND);

    world.excluded = "";
    set_uplink(&mut world, 1, true);
    world.run(5 * SECOND);
    assert_eq!(world.membership_view_errors(), Vec::<String>::new());
}

#[test]
fn updates_in_the_foca_format_are_decoded_unless_they_are_truncated() {
    let member = |number| server(&server_name(number, 0), Instant::START);
    let header = Header { src: member(0), src_incarnation: 0, dst: member(1), message: Message::Gossip };
    let update = Member::alive(member(2));
    let list = message::to_bytes(&ConnectionList { of: server_name(2, 0), version: 7, links: BTreeMap::new() });
    let bytes =
        [message::to_bytes(&header), vec![0, 1], message::to_bytes(&update), vec![0, list.len() as u8], list].concat();

    let (_, updates) = message::decode_gossip(&bytes).unwrap();

    assert_eq!(updates.members, [update]);
    assert_eq!(updates.notices[0].version, 7);
    assert!(message::decode_gossip(&bytes[..bytes.len() - 1]).is_none());
}

#[test]
fn a_departed_server_is_forgotten_although_the_others_restart_in_turn() {
    let mut world = converged_pool_with_hub(4);
    let gone = server_name(3, 0);
    world.stop(&gone);
    world.step(&server_name(0, 0), Input::ForceLeave { name: gone.clone(), prune: true });
    for day in 0..9 {
        world.run(24 * 3_600 * SECOND);
        world.stop(&server_name(day % 3, 0));
        world.start(&server_name(day % 3, 0));
    }
    world.run(60 * SECOND);
    for view in world.pools.values().map(Pool::full_membership_view) {
        assert_eq!((view.members.len(), view.notices.len()), (3, 3));
    }
}

#[test]
fn a_new_server_gets_a_route_after_thousands_of_others_have_come_and_gone() {
    let mut world = converged_pool_with_hub(2);
    let hub = server_name(0, 0);
    let observer = server_name(1, 0);
    let version = world.pools[&observer].directory().connection_list(&hub).unwrap().version;
    for number in 1..=directory::SERVERS_MAX + 10 {
        let name = server_name(2, number);
        let list = |of: &Name, to: &[&Name]| {
            let links = to.iter().map(|to| (Arc::clone(to), 1)).collect();
            ConnectionList { of: of.clone(), version: version + number as u64, links }.into()
        };
        let lists = vec![list(&hub, &[&observer, &name]), list(&name, &[&hub])];
        let changes = message::Changes { from: hub.clone(), members: Vec::new(), lists };
        world.step(&observer, Input::Message(changes.encode()));
        assert!(world.pools.get_mut(&observer).unwrap().has_route(&name), "{number}");
    }
}
