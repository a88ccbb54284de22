//! The journal: a fixed-size file that makes a batch durable with one write and one sync.
//!
//! Each record starts in a new block, so an append never touches a block with an acknowledged record. When the file is
//! full, its records are moved to the database, and a new *round* of appends starts at the first block. Every block is
//! checksummed from the moment the file is created. The journal therefore ends at an intact block of an earlier round,
//! and a zeroed block is never mistaken for unused space. [`scan`] distinguishes an interrupted append from damage.
//!
//! ```text
//! block: log ID (8 bytes), round (8), position (8), first block of the record (8), record length (8), payload, CRC-32
//! ```

use std::io;
use std::ops::Range;

use super::checksum::{CHECKSUM_BYTES, verify_and_strip_checksum, write_checksum};
use super::directory::{BLOCK_BYTES, File, damage_error, none_if_damaged, read_at};
use super::{Bytes, Op};

pub(super) const JOURNAL_FILE_NAME: &str = "journal";

/// The size of the file, in blocks. Up to this many batches share a database transaction.
pub(super) const JOURNAL_BLOCKS: usize = 256;

/// The maximum size of a record, in blocks. Larger batches go directly to the database, so they are written only once.
pub(super) const RECORD_BLOCKS_MAX: usize = 17;

const HEAD_BYTES: usize = 40;
const PAYLOAD_BYTES: usize = BLOCK_BYTES - HEAD_BYTES - CHECKSUM_BYTES;

/// The round number that marks blocks without a record.
const UNUSED_ROUND: u64 = 0;

/// Operation codes.
const ENTRY_OPCODE: u8 = 1;
const TRUNCATE_OPCODE: u8 = 2;
/// The operation code of a vote, which only format 3 journals contain.
const VOTE_OPCODE: u8 = 3;
const COMMITTED_OPCODE: u8 = 4;

/// The writing side of a journal.
pub(super) struct Journal {
    file: File,
    log_id: u64,
    round: u64,
    /// The next block to write.
    end: usize,
    buffer: Vec<u8>,
}

impl Journal {
    /// Creates a journal whose first record will belong to `round`. The file must not contain any block of that round
    /// yet.
    pub fn new(file: File, log_id: u64, round: u64) -> Journal {
        Journal { file, log_id, round, end: 0, buffer: Vec::new() }
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    /// Starts the next round. The database must already have all records of the current round.
    pub fn next_round(&mut self) {
        (self.round, self.end) = (self.round + 1, 0);
    }

    /// Marks blocks as unused. `positions` are ascending.
    pub fn mark_blocks_unused(&mut self, positions: &[usize]) -> io::Result<()> {
        for run in positions.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(RECORD_BLOCKS_MAX)) {
            self.write(run[0]..run[0] + run.len(), UNUSED_ROUND, &[])?;
        }
        self.buffer = Vec::new();
        self.file.sync_data()
    }

    /// Makes `ops` durable. Returns false, and writes nothing, if they must go to the database instead.
    pub fn append(&mut self, ops: &[Op]) -> io::Result<bool> {
        let is_small = ops.iter().map(Op::size_bytes).sum::<usize>() <= RECORD_BLOCKS_MAX * PAYLOAD_BYTES;
        let Some(record) = is_small.then(|| encode(ops)).flatten() else { return Ok(false) };
        let blocks = record_block_range(self.end, record.len());
        if blocks.len() > RECORD_BLOCKS_MAX || blocks.end > JOURNAL_BLOCKS {
            return Ok(false);
        }
        self.end = blocks.end;
        self.write(blocks, self.round, &record)?;
        self.file.sync_data().map(|()| true)
    }

    fn write(&mut self, blocks: Range<usize>, round: u64, record: &[u8]) -> io::Result<()> {
        // Direct I/O needs aligned memory.
        self.buffer.clear();
        self.buffer.resize((blocks.len() + 1) * BLOCK_BYTES, 0);
        let address = self.buffer.as_ptr().addr();
        let aligned = &mut self.buffer[address.next_multiple_of(BLOCK_BYTES) - address..][..blocks.len() * BLOCK_BYTES];
        let mut payloads = record.chunks(PAYLOAD_BYTES);
        for (block, position) in aligned.chunks_mut(BLOCK_BYTES).zip(blocks.clone()) {
            let head = [self.log_id, round, position as u64, blocks.start as u64, record.len() as u64];
            block[..HEAD_BYTES].copy_from_slice(head.map(u64::to_le_bytes).as_flattened());
            let payload = payloads.next().unwrap_or_default();
            block[HEAD_BYTES..][..payload.len()].copy_from_slice(payload);
            write_checksum(block);
        }
        self.file.write((blocks.start * BLOCK_BYTES) as u64, aligned)
    }
}

/// Returns the range of blocks that a record occupies.
fn record_block_range(first: usize, record_bytes: usize) -> Range<usize> {
    first..first + record_bytes.div_ceil(PAYLOAD_BYTES).max(1)
}

/// The header of an intact block.
#[derive(Clone, Copy)]
struct BlockHeader {
    log_id: u64,
    round: u64,
    first: usize,
    record_bytes: usize,
}

/// Reads a block. Returns its header, if the block is intact, and its payload.
fn read_block(file: &File, position: usize) -> io::Result<(Option<BlockHeader>, Vec<u8>)> {
    let block = none_if_damaged(read_at(file, (position * BLOCK_BYTES) as u64, BLOCK_BYTES))?;
    let block = block.unwrap_or_else(|| vec![0; BLOCK_BYTES]);
    let head = verify_and_strip_checksum(&block).and_then(|content| {
        let [log_id, round, at, first, record_bytes] = content.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let head = BlockHeader { log_id, round, first: first as usize, record_bytes: record_bytes as usize };
        (at == position as u64).then_some(head)
    });
    Ok((head, block[HEAD_BYTES..][..PAYLOAD_BYTES].to_vec()))
}

/// The result of reading a journal.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The operations of all complete records.
    pub ops: Vec<Op>,
    /// Whether the last record is unreadable: its write was interrupted, or it was damaged after it was acknowledged.
    pub has_torn_tail: bool,
    /// The blocks that must be formatted again.
    pub invalid: Vec<usize>,
}

/// Reads the records of `round`.
///
/// # Errors
/// Fails if the journal has damage that a single interrupted append cannot explain.
pub(super) fn scan(file: &File, log_id: u64, round: u64) -> io::Result<Scan> {
    let mut scan = Scan::default();
    let (mut heads, mut record, mut end) = (Vec::new(), Vec::new(), 0);
    for position in 0..JOURNAL_BLOCKS {
        let (head, payload) = read_block(file, position)?;
        let head = head.filter(|head| head.log_id == log_id);
        heads.push(head);
        match head {
            None => scan.invalid.push(position),
            Some(head) if head.round < round => {}
            Some(head) if head.round > round => {
                return Err(damage_error(
                    "the Raft database is older than its journal file, so log entries may be missing",
                ));
            }
            Some(head) if head.first != end => {
                return Err(damage_error(format!(
                    "the record at block {end} in the middle of the journal is unreadable"
                )));
            }
            Some(head) => {
                record.extend_from_slice(&payload);
                if let Some(whole) = record.get(..head.record_bytes) {
                    scan.ops.extend(decode(whole).ok_or_else(|| damage_error("a record is malformed"))?);
                    (end, record) = (position + 1, Vec::new());
                }
            }
        }
    }
    // The tail (the blocks after the last complete record) ends at the first intact block of an earlier round. No
    // complete record extends past that block, because writing the record would have overwritten the block.
    let tail = heads[end..].iter().take_while(|head| head.is_none_or(|head| head.round == round)).count();
    let partial = heads[end..].iter().flatten().find(|head| head.round == round);
    let expected = partial.map(|head| record_block_range(end, head.record_bytes).len());
    if end + tail > (file.len()? / BLOCK_BYTES as u64) as usize {
        return Err(damage_error("the file is truncated"));
    }
    if tail > expected.unwrap_or(RECORD_BLOCKS_MAX) {
        return Err(damage_error(format!("{tail} blocks starting at block {end} are unreadable")));
    }
    scan.has_torn_tail = tail >= expected.unwrap_or(1);
    Ok(scan)
}

/// Returns the log ID of any intact block and the unverified payloads of all blocks, for salvage.
pub(super) fn read_unverified(file: &File) -> io::Result<(Option<u64>, Vec<u8>)> {
    let (mut log_id, mut payloads) = (None, Vec::new());
    for position in 0..JOURNAL_BLOCKS {
        let (head, payload) = read_block(file, position)?;
        log_id = log_id.or(head.map(|head| head.log_id));
        payloads.extend_from_slice(&payload);
    }
    Ok((log_id, payloads))
}

/// Encodes operations as one record. Returns `None` if an operation cannot be journaled.
fn encode(ops: &[Op]) -> Option<Vec<u8>> {
    let mut record = Vec::new();
    let mut push = |code: u8, number: u64, bytes: &[u8]| {
        record.push(code);
        record.extend_from_slice(&number.to_le_bytes());
        record.extend_from_slice(
            &u32::try_from(bytes.len()).expect("the size of a journal batch is limited").to_le_bytes(),
        );
        record.extend_from_slice(bytes);
    };
    for op in ops {
        match op {
            Op::Append(entries) => entries.iter().for_each(|(index, bytes)| push(ENTRY_OPCODE, *index, bytes)),
            Op::Truncate { from } => push(TRUNCATE_OPCODE, *from, &[]),
            Op::Committed(id) => push(COMMITTED_OPCODE, 0, id),
            Op::Purge { .. } | Op::Snapshot { .. } => return None,
            Op::Vote(_) | Op::Standing(_) | Op::Format(_) | Op::SnapshotChunk { .. } | Op::Sync => return None,
        }
    }
    Some(record)
}

pub(super) fn decode(mut record: &[u8]) -> Option<Vec<Op>> {
    let mut ops = Vec::new();
    while let Some((code, rest)) = record.split_first() {
        let (number, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let (number, bytes) = (u64::from_le_bytes(*number), Bytes::from(bytes));
        ops.push(match *code {
            ENTRY_OPCODE => Op::Append(vec![(number, bytes)]),
            TRUNCATE_OPCODE => Op::Truncate { from: number },
            VOTE_OPCODE => Op::Vote(bytes),
            COMMITTED_OPCODE => Op::Committed(bytes),
            _ => return None,
        });
        record = rest;
    }
    Some(ops)
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    fn entry(index: u64, size: usize) -> Op {
        Op::Append(vec![(index, vec![index as u8; size].into())])
    }

    /// Returns a journal with three records: in block 0, in block 1, and in blocks 2 to 4.
    fn journal_with_three_records() -> Journal {
        let mut journal = Journal::new(Box::new(InMemoryBackend::new()), 9, 1);
        journal.file.set_len((JOURNAL_BLOCKS * BLOCK_BYTES) as u64).unwrap();
        journal.mark_blocks_unused(&Vec::from_iter(0..JOURNAL_BLOCKS)).unwrap();
        for op in [entry(1, 10), entry(2, 10), entry(3, 10_000)] {
            assert!(journal.append(&[op]).unwrap());
        }
        journal
    }

    /// Scans a journal. Returns the number of operations and whether the tail is torn, or `None` if the journal is
    /// damaged.
    fn scan_summary(journal: &Journal) -> Option<(usize, bool)> {
        scan(&journal.file, 9, journal.round).ok().map(|scan| (scan.ops.len(), scan.has_torn_tail))
    }

    #[test]
    fn a_scan_accepts_only_records_with_the_expected_log_id_and_round_number() {
        let mut journal = journal_with_three_records();
        journal.next_round();
        let ops = [Op::Truncate { from: 3 }, entry(3, 0), Op::Committed([1].into())];
        journal.append(&ops).unwrap();

        assert_eq!(scan(&journal.file, 9, 2).unwrap().ops, ops);
        assert!(scan(&journal.file, 9, 1).is_err() && scan(&journal.file, 8, 2).is_err());
    }

    #[test]
    fn zeroed_blocks_are_reported_as_damage_unless_they_look_like_a_torn_write() {
        let (torn, intact) = (Some((2, true)), Some((3, false)));
        let cases =
            [(0..1, None), (1..3, None), (3..4, torn), (2..5, torn), (4..6, None), (2..30, None), (6..99, intact)];
        for (blocks, expected) in cases {
            let journal = journal_with_three_records();
            journal.file.write((blocks.start * BLOCK_BYTES) as u64, &vec![0; blocks.len() * BLOCK_BYTES]).unwrap();
            assert_eq!(scan_summary(&journal), expected, "{blocks:?}");
        }
    }

    #[test]
    fn a_scan_discards_a_partly_written_last_record_without_reporting_damage() {
        for unwritten in 2..5 {
            let mut journal = journal_with_three_records();
            journal.mark_blocks_unused(&[unwritten]).unwrap();
            assert_eq!(scan_summary(&journal), Some((2, false)));
        }
    }

    #[test]
    fn a_full_journal_rejects_appends_and_all_its_records_stay_readable() {
        let mut journal = journal_with_three_records();
        while journal.append(&[entry(4, 1)]).unwrap() {}
        assert_eq!(scan_summary(&journal), Some((JOURNAL_BLOCKS - 2, false)));
    }
}
