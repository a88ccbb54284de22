//! Checksummed blocks and frames.
//!
//! Each value in the database and each log entry in the journal is wrapped in a frame. A frame starts with the random
//! ID of its log. This ID lets a salvage operation find entries in a file whose structure is lost. The ID also prevents
//! data inside a stored value from being mistaken for a frame.
//!
//! ```text
//! frame: log ID (8 bytes), length of the value (4), index (8), epoch (4), value, CRC-32 of all that (4)
//! ```

use std::io;

use super::Bytes;
use super::directory::damage_error;

/// The size of a checksum, in bytes.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// The size of the fields that precede a frame's value, in bytes.
pub(super) const FRAME_HEAD_BYTES: usize = 24;

/// Every frame has an `index` field for the index of a log entry. A frame that holds other data, such as metadata,
/// stores this value there.
pub(super) const NO_ENTRY_INDEX: u64 = u64::MAX;

/// Overwrites the end of `block` with the checksum of the rest.
pub(super) fn write_checksum(block: &mut [u8]) {
    let (content, checksum) = block.split_last_chunk_mut().expect("callers reserve space for the checksum");
    *checksum = crc32fast::hash(content).to_le_bytes();
}

/// Returns `block` without its trailing checksum, if the checksum matches.
pub(super) fn verify_and_strip_checksum(block: &[u8]) -> Option<&[u8]> {
    let (content, checksum) = block.split_last_chunk()?;
    (crc32fast::hash(content).to_le_bytes() == *checksum).then_some(content)
}

/// A decoded frame: a stored value, with its log ID, index and epoch.
pub(super) struct Frame<'a> {
    pub log_id: u64,
    pub index: u64,
    /// The number of log truncations before the value was appended; see [`super::manifest::LogHistory`].
    pub epoch: u32,
    pub value: &'a [u8],
}

impl<'a> Frame<'a> {
    pub fn encode(&self) -> Bytes {
        let length = u32::try_from(self.value.len()).expect("entries are bounded by the message size").to_le_bytes();
        let id = self.log_id.to_le_bytes();
        let index = self.index.to_le_bytes();
        let epoch = self.epoch.to_le_bytes();
        let mut bytes = [&id[..], &length, &index, &epoch, self.value, &[0; CHECKSUM_BYTES]].concat();
        write_checksum(&mut bytes);
        bytes.into()
    }

    /// The size that the frame at the start of `head` claims to have.
    pub fn size(head: &[u8]) -> Option<usize> {
        let length = u32::from_le_bytes(*head.get(8..)?.first_chunk()?);
        (length as usize).checked_add(FRAME_HEAD_BYTES + CHECKSUM_BYTES)
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Frame<'a>> {
        let (id, rest) = verify_and_strip_checksum(bytes)?.split_first_chunk()?;
        let (index, rest) = rest.get(4..)?.split_first_chunk()?;
        let (epoch, value) = rest.split_first_chunk()?;
        let log_id = u64::from_le_bytes(*id);
        let index = u64::from_le_bytes(*index);
        let epoch = u32::from_le_bytes(*epoch);
        Some(Frame { log_id, index, epoch, value })
    }

    /// Decodes the frame in `bytes` and returns its value. Fails if the frame is damaged or its index is not `index`.
    pub fn decode_value_at_index(bytes: &'a [u8], index: u64) -> io::Result<&'a [u8]> {
        match Frame::decode(bytes).filter(|frame| frame.index == index) {
            Some(frame) => Ok(frame.value),
            None if index == NO_ENTRY_INDEX => Err(damage_error("checksum mismatch in the log metadata")),
            None => Err(damage_error(format!("checksum mismatch in log entry {index}"))),
        }
    }
}
