//! The encoded records of one service instance, which can be copied to any position in a packet.
//!
//! Names in additional records may be compression pointers (RFC 1035, section 4.1.4). A record group adjusts its
//! pointers when it is copied, and never points into another group.

/// An answer record and its additional records.
pub(super) struct RecordGroup {
    /// The answer record, followed by the additional records.
    bytes: Vec<u8>,
    answer_end: usize,
    /// The end offset of the first additional record.
    first_end: usize,
    /// The offset and target of each compression pointer, both relative to `bytes`.
    pointers: Vec<(usize, usize)>,
    /// The number of additional records.
    pub(super) additional_count: usize,
    /// The deduplication key. Groups have the same key if their answer records look identical to a client.
    pub(super) dedup_key: usize,
    /// If this group's answer record is an SRV record, this ID stands for its target host name. Groups with the same
    /// target have the same ID. Groups with other record types all share one ID.
    pub(super) srv_target_id: usize,
}

impl RecordGroup {
    /// Parses a packet that has one answer record and its additional records. Returns `None` if there is no answer
    /// record.
    ///
    /// The records begin at offset `start`, where the question ends. The name at the start of a record may be
    /// compressed. Names inside a record's data, such as an SRV target, must not be.
    ///
    /// `dedup_key` and `srv_target_id` are stored in the fields of the same names.
    pub(super) fn parse(packet: &[u8], start: usize, dedup_key: usize, srv_target_id: usize) -> Option<RecordGroup> {
        let bytes = packet.get(start..)?.to_vec();
        let mut ends = Vec::new();
        let mut pointers = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            while let length @ 1..=63 = *bytes.get(at)? {
                at += 1 + usize::from(length);
            }
            if bytes[at] != 0 {
                let target = usize::from(u16::from_be_bytes([bytes[at], *bytes.get(at + 1)?]) & 0x3fff);
                // The name ends in a compression pointer. Remember it, because it must be adjusted when the record is
                // copied. The first record (the answer) is an exception: it points to the question, which never moves.
                if !ends.is_empty() {
                    pointers.push((at, target.checked_sub(start)?));
                }
                at += 1;
            }
            // One byte of the name remains: its terminating zero, or the second byte of its compression pointer. Skip
            // that byte, the type (2), the class (2) and the TTL (4). Then skip the data length and the data.
            at += 9;
            at += 2 + usize::from(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]));
            ends.push(at);
        }
        let answer_end = *ends.first()?;
        let first_end = *ends.get(1).unwrap_or(&answer_end);
        Some(RecordGroup {
            bytes,
            answer_end,
            first_end,
            pointers,
            additional_count: ends.len() - 1,
            dedup_key,
            srv_target_id,
        })
    }

    /// Returns the memory used, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        size_of::<RecordGroup>() + self.bytes.len() + size_of_val(&self.pointers[..])
    }

    /// Returns the encoded answer record.
    pub(super) fn answer_bytes(&self) -> &[u8] {
        &self.bytes[..self.answer_end]
    }

    /// Returns the answer with all additional records.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bytes of the answer record, followed by the first additional record if there is one.
    pub(super) fn answer_with_one_additional_record(&self) -> &[u8] {
        &self.bytes[..self.first_end]
    }

    /// Appends additional records to the packet in `out`: all of them if `all` is set, and otherwise only the first.
    /// `answer_at` is the offset of this group's answer record in the packet. Returns the number of records written.
    pub(super) fn write_additional_records(&self, all: bool, answer_at: usize, out: &mut Vec<u8>) -> usize {
        let end = if all { self.bytes.len() } else { self.first_end };
        let behind_at = out.len();
        out.extend_from_slice(&self.bytes[self.answer_end..end]);
        for (at, target) in self.pointers.iter().filter(|(at, _)| *at < end) {
            let base = if *target < self.answer_end { answer_at } else { behind_at - self.answer_end };
            let at = behind_at - self.answer_end + at;
            let pointer = 0xc000 | (base + target) as u16;
            out[at..at + 2].copy_from_slice(&pointer.to_be_bytes());
        }
        if all { self.additional_count } else { self.additional_count.min(1) }
    }
}
