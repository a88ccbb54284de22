//! A cache of encoded service answers.
//!
//! The key is the request without its ID: the flags, the counts, the lowercase question and an OPT record without
//! options. An entry holds one record group for each service instance: an answer record and its additional records.
//!
//! ```text
//! hit, and the service's index is unchanged -> copy the record groups into the packet in random order
//! otherwise                                 -> call `try_build_cacheable_answer`, then encode and cache the result
//! ```
//!
//! The cache never serves a stale entry, for three reasons:
//!
//! - A service's index changes whenever its answers change.
//! - The cache is cleared whenever the `Arc` of the DNS configuration is replaced.
//! - Records that contain the current time expire after 1 second.
//!
//! `respond` handles uncacheable questions and truncated answers. Each receive loop has its own size-limited cache, so
//! no lock is needed.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::eviction::evict_neighbor;
use agent_core::split_mix::SplitMix64;
use agent_core::state::State;
use agent_core::state::tables::{Index, ServiceName};
use agent_query_rules::dns::trim::SizeLimit;
use agent_query_rules::dns::{
    Answer, AnswerInputs, CacheableAnswer, DnsConfig, InstanceRecords, RecordData, ResponseCode, UncacheableAnswer,
    try_build_cacheable_answer,
};

use super::packet::{self, EncodeOptions, HEADER_BYTES, Request};
use super::record_group::RecordGroup;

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
    permissions_fingerprint: Option<Digest>,
    kept: BTreeMap<Vec<u8>, Entry>,
    size_bytes: usize,
    key: Vec<u8>,
}

/// The cached state of one question.
enum Entry {
    Cached(Box<CachedAnswer>),
    /// The answer to this question cannot be cached. This holds until the queried service changes.
    Uncacheable(UncacheableAnswer),
}

/// The encoded parts from which responses to one question are assembled.
struct CachedAnswer {
    service: ServiceName,
    index: Index,
    /// If set, the entry is valid only during this second of Unix time. Set only for an empty answer, whose SOA record
    /// contains the current time.
    second: Option<u32>,
    /// The header for each response. Its record counts do not include the records of the service instances yet.
    head: [u8; HEADER_BYTES],
    /// The bytes that end each response, after the records of the service instances. They hold the SOA and OPT records,
    /// if any.
    tail: Vec<u8>,
    pieces: Vec<RecordGroup>,
    /// The number of answer records in an untruncated response. Duplicates count once, and the configured answer limit
    /// applies.
    answer_count: usize,
    room: SizeLimit,
    /// Whether two or more instances yield identical answer records, for example the same IP address.
    has_duplicates: bool,
    enable_truncate: bool,
    /// The record order of the previous response, which is reshuffled for the next response.
    order: Vec<usize>,
}

impl Cache {
    /// Creates an empty cache.
    pub(super) fn new() -> Self {
        Cache {
            config: Arc::default(),
            permissions_fingerprint: None,
            kept: BTreeMap::new(),
            size_bytes: 0,
            key: Vec::new(),
        }
    }

    /// Answers the request `bytes` from the cache, and fills the cache on a miss. Returns `false` if [`super::respond`]
    /// must answer instead.
    pub(super) fn answer(
        &mut self,
        view: &AnswerInputs<'_>,
        config: &Arc<DnsConfig>,
        permissions_fingerprint: Option<Digest>,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> bool {
        if !Arc::ptr_eq(&self.config, config) || self.permissions_fingerprint != permissions_fingerprint {
            self.evict_all();
            self.permissions_fingerprint = permissions_fingerprint;
            self.config = Arc::clone(config);
        }
        let Some(end) = packet::question_end(bytes).filter(|end| bytes.len() <= end + OPT_BYTES) else { return false };
        self.key.clear();
        self.key.extend_from_slice(&bytes[2..]);
        self.key[HEADER_BYTES - 2..end - 2].make_ascii_lowercase();
        if let Some(entry) = self.kept.get_mut(&self.key)
            && entry.is_current(view.state, view.unix_s)
        {
            return entry.try_write_response(&bytes[..end], view.seed, out);
        }
        let Some(mut entry) = Entry::new(view, bytes) else { return false };
        let written = entry.try_write_response(&bytes[..end], view.seed, out);
        self.insert_entry(entry);
        written
    }

    /// Inserts an entry under `self.key`, the key of the request being answered.
    fn insert_entry(&mut self, kept: Entry) {
        let size_bytes = kept.size_bytes() + self.key.len();
        let before = self.kept.remove(&self.key).map_or(0, |kept| kept.size_bytes() + self.key.len());
        self.size_bytes -= before;
        if size_bytes <= CACHE_BYTES_MAX {
            while self.size_bytes + size_bytes > CACHE_BYTES_MAX
                && let Some((key, evicted)) = evict_neighbor(&mut self.kept, &self.key)
            {
                self.size_bytes -= evicted.size_bytes() + key.len();
            }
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
    fn new(view: &AnswerInputs<'_>, bytes: &[u8]) -> Option<Entry> {
        let config = view.config;
        let request = packet::decode(bytes).ok().filter(|_| !config.disable_compression)?;
        let room = SizeLimit::udp(config, request.edns.as_ref().map(|edns| edns.payload_bytes));
        if room.bytes_max > PACKET_BYTES_MAX {
            return None;
        }
        let CacheableAnswer { service, index, list, base, answers_max } =
            match try_build_cacheable_answer(view, &request.name, request.kind)? {
                Ok(shares) => shares,
                Err(unshared) => return Some(Entry::Uncacheable(unshared)),
            };
        let mut empty = Vec::new();
        let encoding = EncodeOptions { recursion_available: !config.recursors.is_empty(), compress: true, edns: true };
        packet::encode(bytes, &request, &base, encoding, &mut empty);
        let pieces = encode_record_groups(bytes, &request, list)?;
        let different = pieces.iter().map(|piece| piece.dedup_key + 1).max().unwrap_or(0);
        let head = *empty.first_chunk().expect("a packet has a header");
        Some(Entry::Cached(Box::new(CachedAnswer {
            service,
            index,
            second: pieces.is_empty().then_some(view.unix_s),
            head,
            tail: empty.split_off(request.question_end),
            answer_count: if answers_max == 0 { different } else { different.min(answers_max) },
            room,
            has_duplicates: different < pieces.len(),
            enable_truncate: config.enable_truncate,
            order: (0..pieces.len()).collect(),
            pieces,
        })))
    }

    fn is_current(&self, state: &State, unix_s: u32) -> bool {
        match self {
            Entry::Cached(kept) => kept.is_current(state, unix_s),
            Entry::Uncacheable(UncacheableAnswer { service, index }) => *index == state.service_index(service),
        }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Entry::Cached(kept) => kept.size_bytes(),
            Entry::Uncacheable(UncacheableAnswer { service, .. }) => ENTRY_OVERHEAD_BYTES + service.len(),
        }
    }

    fn try_write_response(&mut self, question: &[u8], seed: u64, out: &mut Vec<u8>) -> bool {
        match self {
            Entry::Cached(kept) => kept.try_write_response(question, seed, out),
            Entry::Uncacheable(_) => false,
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
    /// not even one record fits. Records are dropped as in [`agent_query_rules::dns::trim::trim`].
    fn try_write_response(&mut self, question: &[u8], seed: u64, out: &mut Vec<u8>) -> bool {
        let most = self.answer_count.min(self.room.records_max());
        self.pick_random_instances(most, seed);
        let room = self.room.bytes_max.saturating_sub(question.len() + self.tail.len());
        let whole: usize = self.order[..most].iter().map(|at| self.pieces[*at].as_bytes().len()).sum();
        let (count, whole) = if most == self.answer_count && whole <= room {
            (most, true)
        } else {
            // The response must be trimmed, so count how many records fit. If the record limit allows all records
            // (`most == self.answer_count`), the problem was the size in bytes. Drop at least one record in that case.
            (
                self.count_record_groups_that_fit(
                    if most == self.answer_count { most.saturating_sub(1) } else { most },
                    room,
                ),
                false,
            )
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
        if self.enable_truncate && count < self.answer_count {
            out[2] |= TRUNCATED_FLAG;
        }
        out.extend_from_slice(&self.tail);
        true
    }

    /// Picks `most` service instances at random, and moves them to the front of `self.order`. Skips an instance whose
    /// answer record is identical to one that was already picked.
    fn pick_random_instances(&mut self, most: usize, seed: u64) {
        let mut sequence = SplitMix64::new(seed);
        let mut drawn = 0;
        let mut at = 0;
        while drawn < most {
            let other = at + sequence.next_below(self.order.len() - at);
            self.order.swap(at, other);
            let dedup_key = self.pieces[self.order[at]].dedup_key;
            if !self.has_duplicates
                || self.order[..drawn].iter().all(|other| self.pieces[*other].dedup_key != dedup_key)
            {
                self.order.swap(drawn, at);
                drawn += 1;
            }
            at += 1;
        }
    }

    /// Returns how many service instances fit in `room` bytes, taken from the front of `self.order`. The result is at
    /// most `most`.
    ///
    /// Each instance takes the space of its answer record. The first instance with a given SRV target also takes the
    /// space of one additional record.
    fn count_record_groups_that_fit(&self, most: usize, room: usize) -> usize {
        let mut size_bytes = 0;
        let fits = |at: &usize| {
            let piece = &self.pieces[self.order[*at]];
            size_bytes += if self.has_new_srv_target(*at) {
                piece.answer_with_one_additional_record().len()
            } else {
                piece.answer_bytes().len()
            };
            size_bytes <= room
        };
        (0..most).take_while(fits).count()
    }

    /// Whether no entry before position `at` in `self.order` has the same SRV target as the entry at `at`.
    fn has_new_srv_target(&self, at: usize) -> bool {
        let name = self.pieces[self.order[at]].srv_target_id;
        self.order[..at].iter().all(|other| self.pieces[*other].srv_target_id != name)
    }

    /// Writes the records of the first `count` service instances in `self.order`: first all answer records, then the
    /// additional records. Returns the number of additional records.
    ///
    /// If `whole` is `false`, writes only one additional record for each SRV target.
    fn write_record_groups(&self, count: usize, whole: bool, out: &mut Vec<u8>) -> usize {
        let answers_at = out.len();
        for at in &self.order[..count] {
            out.extend_from_slice(self.pieces[*at].answer_bytes());
        }
        let mut answer_at = answers_at;
        let mut additionals = 0;
        for (at, piece) in self.order[..count].iter().map(|at| &self.pieces[*at]).enumerate() {
            if whole || self.has_new_srv_target(at) {
                additionals += piece.write_additional_records(whole, answer_at, out);
            }
            answer_at += piece.answer_bytes().len();
        }
        additionals
    }
}

/// Encodes each instance's answer record and additional records as one `RecordGroup`. Returns `None` if any instance's
/// records cannot be encoded.
fn encode_record_groups(bytes: &[u8], request: &Request, list: Vec<InstanceRecords>) -> Option<Vec<RecordGroup>> {
    let mut names = BTreeMap::new();
    let mut pieces = Vec::with_capacity(list.len());
    let mut packet = Vec::new();
    let encoding = EncodeOptions { recursion_available: false, compress: true, edns: false };
    for share in list {
        let next = names.len();
        let name = match &share.answer.data {
            RecordData::Srv { target, .. } => target.clone(),
            _ => String::new(),
        };
        let name = *names.entry(name).or_insert(next);
        let alone = Answer {
            answers: vec![share.answer],
            additionals: share.additionals,
            ..Answer::empty(ResponseCode::NoError)
        };
        packet::encode(bytes, request, &alone, encoding, &mut packet);
        let piece = RecordGroup::parse(&packet, request.question_end, share.dedup_key, name)?;
        if piece.additional_count != alone.additionals.len() {
            return None;
        }
        pieces.push(piece);
    }
    Some(pieces)
}

#[cfg(test)]
mod tests;
