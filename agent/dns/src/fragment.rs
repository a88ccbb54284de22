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
    pub(super) behind: usize,
    /// An ID shared by groups whose answers look identical to a client.
    pub(super) same: usize,
    /// An ID shared by groups with the same target name.
    pub(super) name: usize,
}

impl RecordGroup {
    /// Parses a packet that has one answer record and its additional records. These records begin at offset `start`,
    /// where the question ends. Compression pointers may appear only at the end of owner names. Returns `None` if there
    /// is no answer.
    pub(super) fn read(packet: &[u8], start: usize, same: usize, name: usize) -> Option<RecordGroup> {
        let bytes = packet.get(start..)?.to_vec();
        let (mut ends, mut pointers) = (Vec::new(), Vec::new());
        let mut at = 0;
        while at < bytes.len() {
            while let length @ 1..=63 = *bytes.get(at)? {
                at += 1 + usize::from(length);
            }
            if bytes[at] != 0 {
                let target = usize::from(u16::from_be_bytes([bytes[at], *bytes.get(at + 1)?]) & 0x3fff);
                // Record only the pointers of additional records. The answer record points to the question, whose
                // offset never changes.
                if !ends.is_empty() {
                    pointers.push((at, target.checked_sub(start)?));
                }
                at += 1;
            }
            // Skip the type, class and TTL, then read the data length.
            at += 9;
            at += 2 + usize::from(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]));
            ends.push(at);
        }
        let answer_end = *ends.first()?;
        let first_end = *ends.get(1).unwrap_or(&answer_end);
        Some(RecordGroup { bytes, answer_end, first_end, pointers, behind: ends.len() - 1, same, name })
    }

    /// Returns the memory used, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        size_of::<RecordGroup>() + self.bytes.len() + size_of_val(&self.pointers[..])
    }

    /// Returns the encoded answer record.
    pub(super) fn answer(&self) -> &[u8] {
        &self.bytes[..self.answer_end]
    }

    /// Returns the answer with all additional records.
    pub(super) fn answer_with_all_additionals(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the answer with only the first additional record.
    pub(super) fn answer_with_first_additional(&self) -> &[u8] {
        &self.bytes[..self.first_end]
    }

    /// Appends additional records to the packet in `out`: all of them if `all` is set, and otherwise only the first.
    /// `answer_at` is the offset of this group's answer record in the packet. Returns the number of records written.
    pub(super) fn write_additionals(&self, all: bool, answer_at: usize, out: &mut Vec<u8>) -> usize {
        let end = if all { self.bytes.len() } else { self.first_end };
        let behind_at = out.len();
        out.extend_from_slice(&self.bytes[self.answer_end..end]);
        for (at, target) in self.pointers.iter().filter(|(at, _)| *at < end) {
            let base = if *target < self.answer_end { answer_at } else { behind_at - self.answer_end };
            let at = behind_at - self.answer_end + at;
            let pointer = 0xc000 | (base + target) as u16;
            out[at..at + 2].copy_from_slice(&pointer.to_be_bytes());
        }
        if all { self.behind } else { self.behind.min(1) }
    }
}
