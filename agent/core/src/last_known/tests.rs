//! Tests of the rules for saved results.

use super::*;

const START: Instant = Instant::START;

fn key(number: u8) -> Digest {
    Digest::of(&[number])
}

fn record(class: Class, value: &[u8]) -> Record {
    Record { class, context: key(0), value: value.to_vec() }
}

/// Saves the response to a request that was sent just now. The result stays acquired.
fn save(table: &mut Table, number: u8, class: Class, value: &[u8]) -> bool {
    table.acquire(START, key(number), class);
    table.update(&key(number), Some(record(class, value)), ResponseOrder { requested: table.revision(), index: 1 })
}

fn value(table: &Table, number: u8) -> Option<Vec<u8>> {
    table.get(&key(number), &key(0)).map(|record| record.value.clone())
}

/// Completes all writes that are due. Returns the key of each write, with `true` if the write stores a file and `false`
/// if it removes the file.
fn write_all(table: &mut Table, now: Instant) -> Vec<(Digest, bool)> {
    let mut writes = Vec::new();
    while let Step::Write(write) = table.next_step(now) {
        table.finish_write(now, &write, true);
        writes.push((write.key, write.record.is_some()));
    }
    writes
}

#[test]
fn an_unchanged_result_is_not_written_again_after_a_restart() {
    let mut table = Table::default();
    table.load(START, key(1), record(Class::Restriction, b"allow"));
    save(&mut table, 1, Class::Restriction, b"allow");
    assert!(matches!(table.next_step(START), Step::Wait(None)));
}

#[test]
fn a_stored_result_is_returned_only_for_the_context_it_was_saved_in() {
    let mut table = Table::default();
    save(&mut table, 1, Class::Restriction, b"allow");
    assert_eq!([key(0), key(9)].map(|context| table.get(&key(1), &context).is_some()), [true, false]);
}

#[test]
fn the_write_budget_applies_to_instance_lists_but_not_to_results_that_restrict_access() {
    let mut table = Table::default();
    let writes = (0..=200).map(|version| {
        save(&mut table, 1, Class::ProxyInstances, &[version]);
        write_all(&mut table, START).len()
    });
    assert_eq!(writes.sum::<usize>(), 100);
    save(&mut table, 2, Class::Restriction, b"deny");
    assert_eq!(write_all(&mut table, START), [(key(2), true)]);
    assert_eq!(write_all(&mut table, START + 2 * WRITE_DELAY), [(key(1), true)]);
}

#[test]
fn a_slow_response_does_not_replace_a_newer_one() {
    let mut table = Table::default();
    table.acquire(START, key(1), Class::Restriction);
    let requested = table.revision();
    for (index, action) in [(8, "deny"), (7, "allow")] {
        table.update(&key(1), Some(record(Class::Restriction, action.as_bytes())), ResponseOrder { requested, index });
    }
    assert_eq!(value(&table, 1).unwrap(), b"deny");
    save(&mut table, 1, Class::Restriction, b"from a rebuilt cluster");
    assert_eq!(value(&table, 1).unwrap(), b"from a rebuilt cluster");
}

#[test]
fn a_result_is_written_again_if_it_changes_during_a_write() {
    let mut table = Table::default();
    save(&mut table, 1, Class::Restriction, b"allow");
    let Step::Write(write) = table.next_step(START) else { panic!("no write") };
    save(&mut table, 1, Class::Restriction, b"deny");
    table.finish_write(START, &write, true);
    assert!(table.is_unwritten(&key(1)));
    assert_eq!(write_all(&mut table, START), [(key(1), true)]);
}

#[test]
fn a_failed_write_is_repeated_after_a_delay() {
    let mut table = Table::default();
    save(&mut table, 1, Class::Restriction, b"deny");
    let Step::Write(write) = table.next_step(START) else { panic!("no write") };
    table.finish_write(START, &write, false);
    assert!(!table.is_unwritten(&key(1)));
    assert_eq!(write_all(&mut table, START), []);
    assert_eq!(write_all(&mut table, START + WRITE_DELAY), [(key(1), true)]);
}

#[test]
fn a_stored_result_expires_only_if_it_is_not_in_use() {
    let mut table = Table::default();
    [1, 2].into_iter().for_each(|number| table.load(START, key(number), record(Class::Restriction, b"key")));
    table.acquire(START, key(1), Class::Restriction);
    assert_eq!(write_all(&mut table, START + Class::Restriction.retention()), [(key(2), false)]);
}

#[test]
fn the_previous_version_of_a_result_is_removed_if_the_new_version_is_too_large() {
    let mut table = Table::default();
    table.load(START, key(1), record(Class::Restriction, b"allow"));
    assert!(!save(&mut table, 1, Class::Restriction, &vec![0; Class::Restriction.bytes_max()]));
    assert_eq!(write_all(&mut table, START), [(key(1), false)]);
}

#[test]
fn a_new_result_evicts_only_unused_results_of_its_class() {
    let (mut table, half) = (Table::default(), vec![0; Class::DnsInstances.bytes_max() / 2]);
    table.load(START, key(1), record(Class::ProxyInstances, &half));
    table.load(START, key(2), record(Class::DnsInstances, &half));
    assert_eq!([3, 4].map(|number| save(&mut table, number, Class::DnsInstances, &half)), [true, false]);
    assert_eq!([1, 2, 3, 4].map(|number| value(&table, number).is_some()), [true, false, true, false]);
}
