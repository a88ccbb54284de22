//! The snapshot format: the whole state as a stream of records.
//!
//! A snapshot is `[SNAPSHOT_VERSION]`, followed by frames `[u32 little-endian length][postcard Record]`. The last frame
//! is `Record::End`, with the number of frames before it. Only data that cannot be derived is stored; reading rebuilds
//! the secondary tables. Record variants are only ever appended, and `tests/golden.rs` pins the bytes.

use std::io::{self, Read, Write};

use super::stored::{DecodeError, from_postcard, size_of_postcard, to_postcard};
use super::tables::{Record, RecordError, State, StateRestorer};

/// The version byte in front of every snapshot.
pub(crate) const SNAPSHOT_VERSION: u8 = 1;

/// The maximum record size, in bytes. This limit is far above the largest configurable KV value.
pub(crate) const RECORD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A generous estimate of the memory that a record uses in addition to its stored size. The estimate covers the
/// record's struct, allocations and index entries.
const RECORD_OVERHEAD_BYTES: u64 = 512;

const DECODE_ERROR_LABEL: &str = "snapshot";

/// Encodes `state` in memory.
pub fn encode(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(state, &mut bytes).expect("writing to a Vec cannot fail");
    bytes
}

/// Returns the number of bytes that [`write()`] writes.
pub fn encoded_size(state: &State) -> u64 {
    let frame = |record: &Record| 4 + size_of_postcard(record) as u64;
    let mut count = 0;
    let records: u64 = state.records().inspect(|_| count += 1).map(|record| frame(&record)).sum();
    1 + records + frame(&Record::End { records: count })
}

/// Encodes `state` to a writer, one record at a time.
///
/// # Errors
/// Writing to `out` failed. The partial output is unusable.
pub fn write(state: &State, out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[SNAPSHOT_VERSION])?;
    let mut frame = Vec::new();
    let mut count = 0;
    for record in state.records() {
        write_record(&record, &mut frame, out)?;
        count += 1;
    }
    write_record(&Record::End { records: count }, &mut frame, out)
}

fn write_record(record: &Record, frame: &mut Vec<u8>, out: &mut impl Write) -> io::Result<()> {
    frame.clear();
    *frame = to_postcard(record, std::mem::take(frame));
    let length = u32::try_from(frame.len())
        .map_err(|_| io::Error::other("could not write the snapshot: a record is larger than 4 GiB"))?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(frame)
}

/// Decodes a snapshot from memory.
///
/// # Errors
/// [`DecodeError`] if the snapshot is from a newer version, truncated or corrupt.
pub fn decode(mut bytes: &[u8]) -> Result<State, DecodeError> {
    let state = read(&mut bytes)?;
    if bytes.is_empty() {
        Ok(state)
    } else {
        Err(malformed_snapshot_error(format!("{} unexpected trailing bytes", bytes.len())))
    }
}

/// Decodes a snapshot from a reader, one record at a time. Reads nothing past the end of the snapshot.
///
/// # Errors
/// [`DecodeError`] if the snapshot is from a newer version, truncated or corrupt, or if reading fails.
pub fn read(from: &mut impl Read) -> Result<State, DecodeError> {
    read_and_map_records(from, |record| record)
}

/// Decodes a snapshot from a reader, and transforms each record with `change`.
pub(super) fn read_and_map_records(
    from: &mut impl Read,
    mut change: impl FnMut(Record) -> Record,
) -> Result<State, DecodeError> {
    let mut restore = StateRestorer::default();
    read_records(from, |record| restore.restore_record(change(record)))?;
    Ok(restore.state)
}

/// Estimates the memory of a state from its stored size and its number of records, in bytes.
pub fn memory_estimate(size_bytes: u64, records: u64) -> u64 {
    size_bytes.saturating_add(records.saturating_mul(RECORD_OVERHEAD_BYTES))
}

/// Returns the [`memory_estimate`] of an existing state.
pub fn memory_estimate_of(state: &State) -> u64 {
    memory_estimate(encoded_size(state), state.records().count() as u64)
}

pub(super) fn read_records(
    from: &mut impl Read,
    mut each: impl FnMut(Record) -> Result<(), RecordError>,
) -> Result<u64, DecodeError> {
    let mut version = [0];
    from.read_exact(&mut version).map_err(|_| DecodeError::Empty { what: DECODE_ERROR_LABEL })?;
    if version[0] != SNAPSHOT_VERSION {
        return Err(DecodeError::UnknownVersion {
            what: DECODE_ERROR_LABEL,
            found: version[0],
            known: SNAPSHOT_VERSION,
        });
    }
    let mut frame = Vec::new();
    let mut count: u64 = 0;
    loop {
        read_frame(from, &mut frame)?;
        match from_postcard(DECODE_ERROR_LABEL, &frame)? {
            Record::End { records } if records == count => return Ok(count),
            Record::End { records } => {
                return Err(malformed_snapshot_error(format!("found {count} records, expected {records}")));
            }
            record => each(record).map_err(|error| malformed_snapshot_error(error.to_string()))?,
        }
        count += 1;
    }
}

fn read_frame(from: &mut impl Read, frame: &mut Vec<u8>) -> Result<(), DecodeError> {
    let mut length = [0; 4];
    from.read_exact(&mut length).map_err(|error| malformed_snapshot_error(error.to_string()))?;
    let length = u32::from_le_bytes(length) as usize;
    if length > RECORD_BYTES_MAX {
        return Err(malformed_snapshot_error(format!("a record has {length} bytes; the limit is {RECORD_BYTES_MAX}")));
    }
    frame.clear();
    // Grow the buffer only as data arrives, so that a corrupt length prefix cannot cause a large allocation.
    from.by_ref()
        .take(length as u64)
        .read_to_end(frame)
        .map_err(|error| malformed_snapshot_error(error.to_string()))?;
    if frame.len() == length { Ok(()) } else { Err(malformed_snapshot_error("the data is truncated".to_string())) }
}

fn malformed_snapshot_error(why: String) -> DecodeError {
    DecodeError::Malformed { what: DECODE_ERROR_LABEL, why }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{KvOp, KvWrite};
    use crate::state::{Command, Proposal, apply};

    #[test]
    fn corrupt_snapshots_are_rejected() {
        let good = encode(&State::default());
        let newer = [&[SNAPSHOT_VERSION + 1], &good[1..]].concat();
        let endless = [&[SNAPSHOT_VERSION][..], &u32::MAX.to_le_bytes()].concat();
        let false_length = [&[SNAPSHOT_VERSION][..], &1000u32.to_le_bytes(), &[1, 2]].concat();
        let cases: [(&[u8], &str); 6] = [
            (&[], "could not read the snapshot: the data is empty"),
            (
                &newer,
                "could not read the snapshot: format version 2 is not supported (the newest supported is 1); upgrade lictor",
            ),
            (&endless, "could not read the snapshot: a record has 4294967295 bytes; the limit is 67108864"),
            (&false_length, "could not read the snapshot: the data is truncated"),
            (&good[..good.len() - 1], "could not read the snapshot: the data is truncated"),
            (&[&good[..], &[0]].concat(), "could not read the snapshot: 1 unexpected trailing bytes"),
        ];
        for (bytes, expected) in cases {
            assert_eq!(decode(bytes).map_err(|error| error.to_string()), Err(expected.to_string()));
        }
    }

    #[test]
    fn the_computed_snapshot_size_matches_the_encoded_length() {
        let mut state = State::default();
        for (index, key) in [(300, "a"), (301, "bc")] {
            let write = KvWrite { key: key.to_owned(), value: vec![7; 200].into(), flags: 0 };
            apply(&mut state, index, &Proposal { id: 0, now_ms: 0, command: Command::Kv(KvOp::Set(write)) });
        }
        assert_eq!(encoded_size(&state), encode(&state).len() as u64);
    }

    #[test]
    fn decoding_a_snapshot_fails_if_a_record_is_missing() {
        let mut bytes = vec![SNAPSHOT_VERSION];
        write_record(&Record::End { records: 1 }, &mut Vec::new(), &mut bytes).unwrap();
        assert_eq!(decode(&bytes), Err(malformed_snapshot_error("found 0 records, expected 1".to_string())));
    }
}
