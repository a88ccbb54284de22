//! The journal: a fixed-size file that makes a batch durable with one write and one sync.
//!
//! Each record starts in a new block, so an append never touches a block with an acknowledged record. When the file is
//! full, its records are moved to the database, and appends start again at the first block. Each pass through the file
//! is called a *round*, and each block stores the number of its round.
//!
//! Every block has a checksum from the moment the file is created, even if it is unused. The first intact block with an
//! older round number therefore marks the end of the records. A zeroed block is never mistaken for unused space.
//! [`scan`] distinguishes an interrupted append from damage.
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

/// The size of the journal file, in blocks. Each batch of writes takes at least one block, so the journal holds at most
/// this many batches. When it is full, they all move to the database in one transaction.
pub(super) const JOURNAL_BLOCKS: usize = 256;

/// The maximum number of blocks in one record. Everything in the journal is later written again, to the database. A
/// larger batch avoids that cost by going directly to the database.
pub(super) const BLOCKS_PER_RECORD_MAX: usize = 17;

const BLOCK_HEAD_BYTES: usize = 40;
const PAYLOAD_BYTES: usize = BLOCK_BYTES - BLOCK_HEAD_BYTES - CHECKSUM_BYTES;

/// Each block stores a `round` number, which says in which pass through the file it was written. An unused block stores
/// this value instead.
const NO_ROUND: u64 = 0;

/// The operation code of a log entry.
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
    /// Creates a journal that starts writing at the first block. New blocks get the round number `round`. No block in
    /// the file may have that number yet.
    pub fn new(file: File, log_id: u64, round: u64) -> Journal {
        Journal { file, log_id, round, end: 0, buffer: Vec::new() }
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    /// Starts the next pass through the file (the next round): new records overwrite the old ones, from the first block
    /// on. The database must already have all the old records.
    pub fn start_next_round(&mut self) {
        (self.round, self.end) = (self.round + 1, 0);
    }

    /// Marks blocks as unused. `positions` are ascending.
    pub fn mark_blocks_unused(&mut self, positions: &[usize]) -> io::Result<()> {
        for run in positions.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(BLOCKS_PER_RECORD_MAX)) {
            self.write(run[0]..run[0] + run.len(), NO_ROUND, &[])?;
        }
        self.buffer = Vec::new();
        self.file.sync_data()
    }

    /// Makes `ops` durable. Returns false, and writes nothing, if they must go to the database instead.
    pub fn append(&mut self, ops: &[Op]) -> io::Result<bool> {
        let is_small = ops.iter().map(Op::size_bytes).sum::<usize>() <= BLOCKS_PER_RECORD_MAX * PAYLOAD_BYTES;
        let Some(record) = is_small.then(|| encode(ops)).flatten() else { return Ok(false) };
        let blocks = blocks_of_record(self.end, record.len());
        if blocks.len() > BLOCKS_PER_RECORD_MAX || blocks.end > JOURNAL_BLOCKS {
            return Ok(false);
        }
        self.end = blocks.end;
        self.write(blocks, self.round, &record)?;
        self.file.sync_data().map(|()| true)
    }

    fn write(&mut self, blocks: Range<usize>, round: u64, record: &[u8]) -> io::Result<()> {
        // Direct I/O needs aligned memory. Make the buffer one block larger than needed, and use an aligned slice of
        // it.
        self.buffer.clear();
        self.buffer.resize((blocks.len() + 1) * BLOCK_BYTES, 0);
        let address = self.buffer.as_ptr().addr();
        let aligned = &mut self.buffer[address.next_multiple_of(BLOCK_BYTES) - address..][..blocks.len() * BLOCK_BYTES];
        let mut payloads = record.chunks(PAYLOAD_BYTES);
        for (block, position) in aligned.chunks_mut(BLOCK_BYTES).zip(blocks.clone()) {
            let head = [self.log_id, round, position as u64, blocks.start as u64, record.len() as u64];
            block[..BLOCK_HEAD_BYTES].copy_from_slice(head.map(u64::to_le_bytes).as_flattened());
            let payload = payloads.next().unwrap_or_default();
            block[BLOCK_HEAD_BYTES..][..payload.len()].copy_from_slice(payload);
            write_checksum(block);
        }
        self.file.write((blocks.start * BLOCK_BYTES) as u64, aligned)
    }
}

/// Returns the range of blocks that a record occupies.
fn blocks_of_record(first: usize, record_bytes: usize) -> Range<usize> {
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
    Ok((head, block[BLOCK_HEAD_BYTES..][..PAYLOAD_BYTES].to_vec()))
}

/// The result of reading a journal.
#[derive(Debug, Default)]
pub(super) struct JournalScan {
    /// The operations of all complete records.
    pub ops: Vec<Op>,
    /// Whether the last record is unreadable: its write was interrupted, or it was damaged after it was acknowledged.
    pub has_torn_tail: bool,
    /// The blocks that are damaged or belong to another log. They must be rewritten as unused blocks.
    pub invalid: Vec<usize>,
}

/// Reads the records that were written in `round`, which is one pass through the file.
///
/// # Errors
/// Fails if the journal has damage that a single interrupted append cannot explain.
pub(super) fn scan(file: &File, log_id: u64, round: u64) -> io::Result<JournalScan> {
    let mut scan = JournalScan::default();
    let mut heads = Vec::new();
    let mut record = Vec::new();
    let mut end = 0;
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
    // An interrupted append may have left partly written blocks after the last complete record. Count the blocks that
    // could be such leftovers: those that are unreadable or have the current `round` number.
    //
    // Stop at the first intact block with an older round number. That block has not been overwritten in this round, so
    // no record that includes it was written completely.
    let tail = heads[end..].iter().take_while(|head| head.is_none_or(|head| head.round == round)).count();
    let partial = heads[end..].iter().flatten().find(|head| head.round == round);
    let expected = partial.map(|head| blocks_of_record(end, head.record_bytes).len());
    if end + tail > (file.len()? / BLOCK_BYTES as u64) as usize {
        return Err(damage_error("the file is truncated"));
    }
    if tail > expected.unwrap_or(BLOCKS_PER_RECORD_MAX) {
        return Err(damage_error(format!("{tail} blocks starting at block {end} are unreadable")));
    }
    scan.has_torn_tail = tail >= expected.unwrap_or(1);
    Ok(scan)
}

/// Reads the journal for salvage. Returns the log ID, if any block is intact. Also returns the payloads of all blocks,
/// including damaged ones.
pub(super) fn read_payloads_for_salvage(file: &File) -> io::Result<(Option<u64>, Vec<u8>)> {
    let mut log_id = None;
    let mut payloads = Vec::new();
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
            Op::Vote(_) | Op::RecoveryState(_) | Op::Format(_) | Op::SnapshotChunk { .. } | Op::Sync => return None,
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
        let number = u64::from_le_bytes(*number);
        let bytes = Bytes::from(bytes);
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
    use super::*;
    use crate::disk::backend::InMemoryFileOverlay;

    fn entry(index: u64, size: usize) -> Op {
        Op::Append(vec![(index, vec![index as u8; size].into())])
    }

    /// Returns a journal with three records: in block 0, in block 1, and in blocks 2 to 4.
    fn journal_with_three_records() -> Journal {
        let mut journal = Journal::new(Box::new(InMemoryFileOverlay::default()), 9, 1);
        journal.file.set_len((JOURNAL_BLOCKS * BLOCK_BYTES) as u64).unwrap();
        journal.mark_blocks_unused(&Vec::from_iter(0..JOURNAL_BLOCKS)).unwrap();
        for op in [entry(1, 10), entry(2, 10), entry(3, 10_000)] {
            assert!(journal.append(&[op]).unwrap());
        }
        journal
    }

    /// Scans a journal. Returns the number of operations and whether the tail is torn, or `None` if the journal is
    /// damaged.
    fn summarize_scan(journal: &Journal) -> Option<(usize, bool)> {
        scan(&journal.file, 9, journal.round).ok().map(|scan| (scan.ops.len(), scan.has_torn_tail))
    }

    #[test]
    fn a_journal_scan_fails_with_a_wrong_log_id_or_an_old_round_number() {
        let mut journal = journal_with_three_records();
        journal.start_next_round();
        let ops = [Op::Truncate { from: 3 }, entry(3, 0), Op::Committed([1].into())];
        journal.append(&ops).unwrap();

        assert_eq!(scan(&journal.file, 9, 2).unwrap().ops, ops);
        assert!(scan(&journal.file, 9, 1).is_err() && scan(&journal.file, 8, 2).is_err());
    }

    #[test]
    fn zeroed_blocks_are_reported_as_damage_unless_they_look_like_a_torn_write() {
        let torn = Some((2, true));
        let intact = Some((3, false));
        let cases =
            [(0..1, None), (1..3, None), (3..4, torn), (2..5, torn), (4..6, None), (2..30, None), (6..99, intact)];
        for (blocks, expected) in cases {
            let journal = journal_with_three_records();
            journal.file.write((blocks.start * BLOCK_BYTES) as u64, &vec![0; blocks.len() * BLOCK_BYTES]).unwrap();
            assert_eq!(summarize_scan(&journal), expected, "{blocks:?}");
        }
    }

    #[test]
    fn a_scan_discards_a_partly_written_last_record_without_reporting_damage() {
        for unwritten in 2..5 {
            let mut journal = journal_with_three_records();
            journal.mark_blocks_unused(&[unwritten]).unwrap();
            assert_eq!(summarize_scan(&journal), Some((2, false)));
        }
    }

    #[test]
    fn a_full_journal_rejects_appends_and_all_its_records_stay_readable() {
        let mut journal = journal_with_three_records();
        while journal.append(&[entry(4, 1)]).unwrap() {}
        assert_eq!(summarize_scan(&journal), Some((JOURNAL_BLOCKS - 2, false)));
    }
}
