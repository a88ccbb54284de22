//! A cache of encoded service answers.
//!
//! ```text
//! request -> key: flags, counts, lowercase question, OPT record without options
//!   cached, and the service's index is unchanged  -> record groups in random order -> packet
//!   otherwise                                     -> `shares`, encoded             -> cache
//! ```
//!
//! The cache never serves a stale entry, for three reasons: a service's index changes whenever its answers change, the
//! DNS policy is compared by pointer identity, and records that contain the current time expire after 1 second.
//! `respond` handles uncacheable questions and truncated answers. Each receive loop has its own size-limited cache, so
//! no lock is needed.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::dns::trim::SizeLimit;
use agent_core::dns::{
    Answer, CacheableAnswer, DnsConfig, InstanceRecords, RecordData, ResponseCode, UncacheableAnswer, View,
    cacheable_answer,
};
use agent_core::split_mix::SplitMix64;
use agent_core::state::State;
use agent_core::state::tables::{Index, ServiceName};

use super::fragment::RecordGroup;
use super::packet::{self, Encoding, HEADER_BYTES, Request};

/// The cache's size limit in bytes, including per-entry overhead.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// The approximate overhead of an entry, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Answers are cached only for clients whose maximum payload size is at most this many bytes. EDNS clients usually
/// advertise a smaller size.
const PACKET_BYTES_MAX: usize = 4096;

/// The TC (truncated) bit in the header's third byte.
const TRUNCATED_FLAG: u8 = 0x02;

/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;

/// Maps each question to its encoded answer. Only the order of the records is chosen anew for each response.
pub(super) struct Cache {
    config: Arc<DnsConfig>,
    /// The fingerprint of the ACL permissions that the answers were computed with.
    mark: Option<Digest>,
    kept: BTreeMap<Vec<u8>, Entry>,
    size_bytes: usize,
    key: Vec<u8>,
}

/// The cached state of one question.
enum Entry {
    Shared(Box<CachedAnswer>),
    /// The question cannot be answered from the cache until its service changes.
    Unshared(UncacheableAnswer),
}

/// The encoded parts from which responses to one question are assembled.
struct CachedAnswer {
    service: ServiceName,
    index: Index,
    /// If set, the entry is valid only during this second of Unix time. Set only for an empty answer, whose SOA record
    /// contains the current time.
    second: Option<u32>,
    /// The header of the empty answer (the response without any record groups).
    head: [u8; HEADER_BYTES],
    /// The bytes that follow the question in the empty answer.
    tail: Vec<u8>,
    pieces: Vec<RecordGroup>,
    /// The number of distinct record groups, capped at the policy's answer limit.
    had: usize,
    room: SizeLimit,
    /// Whether some record groups have duplicate answers.
    repeats: bool,
    enable_truncate: bool,
    /// The record order of the previous response, which is reshuffled for the next response.
    order: Vec<usize>,
}

impl Cache {
    /// Creates an empty cache.
    pub(super) fn new() -> Self {
        Cache { config: Arc::default(), mark: None, kept: BTreeMap::new(), size_bytes: 0, key: Vec::new() }
    }

    /// Answers the request `bytes` from the cache, and fills the cache on a miss. Returns `false` if [`super::respond`]
    /// must answer instead.
    pub(super) fn answer(
        &mut self,
        view: &View<'_>,
        config: &Arc<DnsConfig>,
        mark: Option<Digest>,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> bool {
        if !Arc::ptr_eq(&self.config, config) || self.mark != mark {
            self.evict_all();
            self.mark = mark;
            self.config = Arc::clone(config);
        }
        let Some(end) = packet::question_end(bytes).filter(|end| bytes.len() <= end + OPT_BYTES) else { return false };
        self.key.clear();
        self.key.extend_from_slice(&bytes[2..]);
        self.key[HEADER_BYTES - 2..end - 2].make_ascii_lowercase();
        if let Some(entry) = self.kept.get_mut(&self.key)
            && entry.is_current(view.state, view.unix_s)
        {
            return entry.write(&bytes[..end], view.seed, out);
        }
        let Some(mut entry) = Entry::new(view, bytes) else { return false };
        let written = entry.write(&bytes[..end], view.seed, out);
        self.insert_entry(entry);
        written
    }

    /// Inserts an entry under the current key. A full cache is cleared first; frequent questions soon refill it.
    fn insert_entry(&mut self, kept: Entry) {
        let size_bytes = kept.size_bytes() + self.key.len();
        let before = self.kept.remove(&self.key).map_or(0, |kept| kept.size_bytes() + self.key.len());
        self.size_bytes -= before;
        if self.size_bytes + size_bytes > CACHE_BYTES_MAX {
            self.evict_all();
        }
        if size_bytes <= CACHE_BYTES_MAX {
            self.size_bytes += size_bytes;
            self.kept.insert(self.key.clone(), kept);
        }
    }

    fn evict_all(&mut self) {
        self.kept.clear();
        self.size_bytes = 0;
    }
}

impl Entry {
    /// Builds the entry for a request. Returns `None` if the question is not cacheable.
    fn new(view: &View<'_>, bytes: &[u8]) -> Option<Entry> {
        let config = view.config;
        let request = packet::decode(bytes).ok().filter(|_| !config.disable_compression)?;
        let room = SizeLimit::udp(config, request.edns.as_ref().map(|edns| edns.payload_bytes));
        if room.bytes_max > PACKET_BYTES_MAX {
            return None;
        }
        let CacheableAnswer { service, index, list, without, answers_max } =
            match cacheable_answer(view, &request.name, request.kind)? {
                Ok(shares) => shares,
                Err(unshared) => return Some(Entry::Unshared(unshared)),
            };
        let mut empty = Vec::new();
        let encoding = Encoding { recursion_available: !config.recursors.is_empty(), compress: true, edns: true };
        packet::encode(bytes, &request, &without, encoding, &mut empty);
        let pieces = encode_record_groups(bytes, &request, list)?;
        let different = pieces.iter().map(|piece| piece.same + 1).max().unwrap_or(0);
        let head = *empty.first_chunk().expect("a packet has a header");
        Some(Entry::Shared(Box::new(CachedAnswer {
            service,
            index,
            second: pieces.is_empty().then_some(view.unix_s),
            head,
            tail: empty.split_off(request.question_end),
            had: if answers_max == 0 { different } else { different.min(answers_max) },
            room,
            repeats: different < pieces.len(),
            enable_truncate: config.enable_truncate,
            order: (0..pieces.len()).collect(),
            pieces,
        })))
    }

    fn is_current(&self, state: &State, unix_s: u32) -> bool {
        match self {
            Entry::Shared(kept) => kept.is_current(state, unix_s),
            Entry::Unshared(UncacheableAnswer { service, index }) => *index == state.service_index(service),
        }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Entry::Shared(kept) => kept.size_bytes(),
            Entry::Unshared(UncacheableAnswer { service, .. }) => ENTRY_OVERHEAD_BYTES + service.len(),
        }
    }

    fn write(&mut self, question: &[u8], seed: u64, out: &mut Vec<u8>) -> bool {
        match self {
            Entry::Shared(kept) => kept.write(question, seed, out),
            Entry::Unshared(_) => false,
        }
    }
}

impl CachedAnswer {
    fn is_current(&self, state: &State, unix_s: u32) -> bool {
        self.second.is_none_or(|second| second == unix_s) && self.index == state.service_index(&self.service)
    }

    fn size_bytes(&self) -> usize {
        let pieces: usize = self.pieces.iter().map(RecordGroup::size_bytes).sum();
        ENTRY_OVERHEAD_BYTES + self.service.len() + self.tail.len() + pieces + size_of_val(&self.order[..])
    }

    /// Writes a response to `out`. `question` is the request up to the end of its question section. Returns `false` if
    /// not even one record fits. Records are dropped as in [`agent_core::dns::trim::trim`].
    fn write(&mut self, question: &[u8], seed: u64, out: &mut Vec<u8>) -> bool {
        let most = self.had.min(self.room.records_max());
        self.shuffle_distinct(most, seed);
        let room = self.room.bytes_max.saturating_sub(question.len() + self.tail.len());
        let whole: usize =
            self.order[..most].iter().map(|at| self.pieces[*at].answer_with_all_additionals().len()).sum();
        let (count, whole) = if most == self.had && whole <= room {
            (most, true)
        } else {
            // If the complete response is too large, drop at least one record.
            (self.count_fitting_groups(if most == self.had { most.saturating_sub(1) } else { most }, room), false)
        };
        if count == 0 && most > 0 {
            return false;
        }
        out.clear();
        out.extend_from_slice(question);
        out[2..HEADER_BYTES].copy_from_slice(&self.head[2..]);
        let additionals = self.write_record_groups(count, whole, out);
        for (at, more) in [(6, count), (10, additionals)] {
            let before = u16::from_be_bytes([out[at], out[at + 1]]);
            out[at..at + 2].copy_from_slice(&(before + more as u16).to_be_bytes());
        }
        if self.enable_truncate && count < self.had {
            out[2] |= TRUNCATED_FLAG;
        }
        out.extend_from_slice(&self.tail);
        true
    }

    /// Moves `most` random, distinct record groups to the front of the order.
    fn shuffle_distinct(&mut self, most: usize, seed: u64) {
        let mut sequence = SplitMix64::new(seed);
        let (mut drawn, mut at) = (0, 0);
        while drawn < most {
            let other = at + sequence.next_below(self.order.len() - at);
            self.order.swap(at, other);
            let same = self.pieces[self.order[at]].same;
            if !self.repeats || self.order[..drawn].iter().all(|other| self.pieces[*other].same != same) {
                self.order.swap(drawn, at);
                drawn += 1;
            }
            at += 1;
        }
    }

    /// Returns how many of the first `most` record groups fit in `room` bytes. The size includes one additional record
    /// for each target name.
    fn count_fitting_groups(&self, most: usize, room: usize) -> usize {
        let mut size_bytes = 0;
        let fits = |at: &usize| {
            let piece = &self.pieces[self.order[*at]];
            size_bytes += if self.is_first_group_for_target_name(*at) {
                piece.answer_with_first_additional().len()
            } else {
                piece.answer().len()
            };
            size_bytes <= room
        };
        (0..most).take_while(fits).count()
    }

    /// Whether the record group at position `at` in `order` is the first group with its target name.
    fn is_first_group_for_target_name(&self, at: usize) -> bool {
        let name = self.pieces[self.order[at]].name;
        self.order[..at].iter().all(|other| self.pieces[*other].name != name)
    }

    /// Writes the answers of the first `count` record groups, then their additional records. Returns the number of
    /// additional records.
    fn write_record_groups(&self, count: usize, whole: bool, out: &mut Vec<u8>) -> usize {
        let answers_at = out.len();
        for at in &self.order[..count] {
            out.extend_from_slice(self.pieces[*at].answer());
        }
        let (mut answer_at, mut additionals) = (answers_at, 0);
        for (at, piece) in self.order[..count].iter().map(|at| &self.pieces[*at]).enumerate() {
            if whole || self.is_first_group_for_target_name(at) {
                additionals += piece.write_additionals(whole, answer_at, out);
            }
            answer_at += piece.answer().len();
        }
        additionals
    }
}

/// Encodes the records of each instance as one record group. Returns `None` if any instance's records cannot be
/// encoded.
fn encode_record_groups(bytes: &[u8], request: &Request, list: Vec<InstanceRecords>) -> Option<Vec<RecordGroup>> {
    let mut names = BTreeMap::new();
    let mut pieces = Vec::with_capacity(list.len());
    let mut packet = Vec::new();
    let encoding = Encoding { recursion_available: false, compress: true, edns: false };
    for share in list {
        let next = names.len();
        let name = match &share.answer.data {
            RecordData::Srv { target, .. } => target.clone(),
            _ => String::new(),
        };
        let name = *names.entry(name).or_insert(next);
        let alone =
            Answer { answers: vec![share.answer], additionals: share.behind, ..Answer::empty(ResponseCode::NoError) };
        packet::encode(bytes, request, &alone, encoding, &mut packet);
        let piece = RecordGroup::read(&packet, request.question_end, share.same, name)?;
        if piece.behind != alone.additionals.len() {
            return None;
        }
        pieces.push(piece);
    }
    Some(pieces)
}

#[cfg(test)]
mod tests;
