//! Tests of the rules for saved results.

use super::*;

const START: Instant = Instant::START;

fn key(number: u8) -> Digest {
    Digest::of(&[number])
}

fn record(class: SavedResultKind, value: &[u8]) -> SavedResult {
    SavedResult { class, context: key(0), value: value.to_vec() }
}

/// Saves the response to a request that was sent just now. Leaves the result marked as in use
/// (`SavedQueryResults::pin`), so that it does not expire.
fn save(table: &mut SavedQueryResults, number: u8, class: SavedResultKind, value: &[u8]) -> bool {
    table.pin(START, key(number), class);
    table.update(
        &key(number),
        Some(record(class, value)),
        ResponseOrder { updates_at_request: table.current_update_count(), index: 1 },
    )
}

fn value(table: &SavedQueryResults, number: u8) -> Option<Vec<u8>> {
    table.get(&key(number), &key(0)).map(|record| record.value.clone())
}

/// Completes all writes that are due. Returns the key of each write, with `true` if the write stores a file and `false`
/// if it removes the file.
fn finish_due_writes(table: &mut SavedQueryResults, now: Instant) -> Vec<(Digest, bool)> {
    let mut writes = Vec::new();
    while let WriterStep::Write(write) = table.next_writer_step(now) {
        table.finish_write(now, &write, true);
        writes.push((write.key, write.record.is_some()));
    }
    writes
}

#[test]
fn an_unchanged_query_result_is_not_rewritten_to_disk_after_a_restart() {
    let mut table = SavedQueryResults::default();
    table.insert_from_disk(START, key(1), record(SavedResultKind::Restriction, b"allow"));
    save(&mut table, 1, SavedResultKind::Restriction, b"allow");
    assert!(matches!(table.next_writer_step(START), WriterStep::Wait(None)));
}

#[test]
fn a_saved_query_result_is_returned_only_for_the_same_token_and_settings() {
    let mut table = SavedQueryResults::default();
    save(&mut table, 1, SavedResultKind::Restriction, b"allow");
    assert_eq!([key(0), key(9)].map(|context| table.get(&key(1), &context).is_some()), [true, false]);
}

#[test]
fn disk_writes_are_rate_limited_for_instance_lists_but_not_for_access_rules() {
    let mut table = SavedQueryResults::default();
    let writes = (0..=200).map(|version| {
        save(&mut table, 1, SavedResultKind::ProxyInstances, &[version]);
        finish_due_writes(&mut table, START).len()
    });
    assert_eq!(writes.sum::<usize>(), 100);
    save(&mut table, 2, SavedResultKind::Restriction, b"deny");
    assert_eq!(finish_due_writes(&mut table, START), [(key(2), true)]);
    assert_eq!(finish_due_writes(&mut table, START + 2 * WRITE_DELAY), [(key(1), true)]);
}

#[test]
fn a_late_query_response_does_not_replace_a_newer_saved_result() {
    let mut table = SavedQueryResults::default();
    table.pin(START, key(1), SavedResultKind::Restriction);
    let updates_at_request = table.current_update_count();
    for (index, action) in [(8, "deny"), (7, "allow")] {
        table.update(
            &key(1),
            Some(record(SavedResultKind::Restriction, action.as_bytes())),
            ResponseOrder { updates_at_request, index },
        );
    }
    assert_eq!(value(&table, 1).unwrap(), b"deny");
    save(&mut table, 1, SavedResultKind::Restriction, b"from a rebuilt cluster");
    assert_eq!(value(&table, 1).unwrap(), b"from a rebuilt cluster");
}

#[test]
fn a_query_result_is_written_to_disk_again_if_it_changes_during_a_write() {
    let mut table = SavedQueryResults::default();
    save(&mut table, 1, SavedResultKind::Restriction, b"allow");
    let WriterStep::Write(write) = table.next_writer_step(START) else { panic!("no write") };
    save(&mut table, 1, SavedResultKind::Restriction, b"deny");
    table.finish_write(START, &write, true);
    assert!(table.has_pending_write(&key(1)));
    assert_eq!(finish_due_writes(&mut table, START), [(key(1), true)]);
}

#[test]
fn a_failed_disk_write_of_a_query_result_is_retried_after_a_delay() {
    let mut table = SavedQueryResults::default();
    save(&mut table, 1, SavedResultKind::Restriction, b"deny");
    let WriterStep::Write(write) = table.next_writer_step(START) else { panic!("no write") };
    table.finish_write(START, &write, false);
    assert!(!table.has_pending_write(&key(1)));
    assert_eq!(finish_due_writes(&mut table, START), []);
    assert_eq!(finish_due_writes(&mut table, START + WRITE_DELAY), [(key(1), true)]);
}

#[test]
fn a_saved_query_result_expires_only_if_no_caller_uses_it() {
    let mut table = SavedQueryResults::default();
    [1, 2]
        .into_iter()
        .for_each(|number| table.insert_from_disk(START, key(number), record(SavedResultKind::Restriction, b"key")));
    table.pin(START, key(1), SavedResultKind::Restriction);
    assert_eq!(finish_due_writes(&mut table, START + SavedResultKind::Restriction.retention()), [(key(2), false)]);
}

#[test]
fn a_saved_query_result_is_removed_from_disk_if_its_replacement_is_too_large() {
    let mut table = SavedQueryResults::default();
    table.insert_from_disk(START, key(1), record(SavedResultKind::Restriction, b"allow"));
    assert!(!save(&mut table, 1, SavedResultKind::Restriction, &vec![0; SavedResultKind::Restriction.bytes_max()]));
    assert_eq!(finish_due_writes(&mut table, START), [(key(1), false)]);
}

#[test]
fn a_full_dns_cache_evicts_only_unused_dns_results() {
    let mut table = SavedQueryResults::default();
    let half = vec![0; SavedResultKind::DnsInstances.bytes_max() / 2];
    table.insert_from_disk(START, key(1), record(SavedResultKind::ProxyInstances, &half));
    table.insert_from_disk(START, key(2), record(SavedResultKind::DnsInstances, &half));
    assert_eq!([3, 4].map(|number| save(&mut table, number, SavedResultKind::DnsInstances, &half)), [true, false]);
    assert_eq!([1, 2, 3, 4].map(|number| value(&table, number).is_some()), [true, false, true, false]);
}
