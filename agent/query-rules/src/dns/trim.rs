//! Trims an answer to the client's size limit.
//!
//! The records of an answer are in random order, so the excess records are dropped from the end. An additional record
//! is also dropped if only dropped records refer to it. As in Consul, a trimmed answer has one additional record per
//! name.
//!
//! CNAME records at the start of the answer section do not count toward `SizeLimit::answers_max`. If a CNAME chain is
//! trimmed, the client is told to retry over TCP, because an incomplete chain is useless.

use std::collections::BTreeMap;

use super::config::DnsConfig;
use super::record::{Answer, OwnerName, Record, RecordData};

/// The cap on `udp_answer_limit`, the number of answers sent over UDP without EDNS.
pub const UDP_ANSWERS_MAX: usize = 8;

/// The maximum size of a UDP packet without EDNS, in bytes (RFC 1035).
pub const PLAIN_UDP_BYTES_MAX: usize = 512;

/// The minimum record size: a name pointer, type, class, TTL and length.
pub(crate) const RECORD_BYTES_MIN: usize = 12;

/// The client's response size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimit {
    /// The maximum packet size in bytes.
    pub bytes_max: usize,
    /// The maximum number of answers.
    pub answers_max: usize,
}

impl SizeLimit {
    /// Returns the limit for a UDP query. `edns_bytes` is the payload size in its OPT record.
    pub fn udp(config: &DnsConfig, edns_bytes: Option<u16>) -> SizeLimit {
        let bytes_max = edns_bytes.map_or(PLAIN_UDP_BYTES_MAX, |bytes| usize::from(bytes).max(PLAIN_UDP_BYTES_MAX));
        // An IP packet holds less than 64 KiB, including up to 68 bytes of IP and UDP headers.
        let bytes_max = bytes_max.min(usize::from(u16::MAX) - 68);
        let limited = bytes_max == PLAIN_UDP_BYTES_MAX;
        let answers_max = if limited { config.udp_answer_limit.min(UDP_ANSWERS_MAX) } else { usize::MAX };
        SizeLimit { bytes_max, answers_max }
    }

    /// Returns the maximum number of answer records that can fit.
    pub fn records_max(self) -> usize {
        self.answers_max.min(self.bytes_max / RECORD_BYTES_MIN)
    }

    /// Returns the limit for a TCP query.
    pub fn tcp() -> SizeLimit {
        SizeLimit { bytes_max: usize::from(u16::MAX), answers_max: usize::MAX }
    }
}

/// Drops the records that exceed the size limit. `measure` returns the encoded packet size in bytes. `measure` is
/// called at most once if the answer fits, and O(log n) times otherwise.
pub fn trim(answer: &mut Answer, room: SizeLimit, config: &DnsConfig, mut measure: impl FnMut(&Answer) -> usize) {
    if !answer.trims {
        return;
    }
    let had = answer.answers.len();
    let aliases = answer.answers.iter().take_while(|record| matches!(record.data, RecordData::Cname(_))).count();
    let allowed = had.min(room.answers_max.saturating_add(aliases));
    // Every record has a minimum size, which limits how many records can fit. Drop the excess first, so that it is
    // never encoded.
    let mut count = allowed.min(room.bytes_max / RECORD_BYTES_MIN);
    if count < had {
        *answer = keep_first_answers(answer, count);
    }
    if count > 1 && measure(answer) > room.bytes_max {
        // At least one answer is kept, regardless of its size.
        let mut fits = 1;
        let mut too_many = count;
        while fits + 1 < too_many {
            let middle = fits.midpoint(too_many);
            if measure(&keep_first_answers(answer, middle)) <= room.bytes_max {
                fits = middle;
            } else {
                too_many = middle;
            }
        }
        count = fits;
        *answer = keep_first_answers(answer, count);
    }
    answer.truncated = config.enable_truncate && count < had || aliases > 0 && count < allowed;
}

/// Returns the first `count` answers and the additional records that they refer to.
fn keep_first_answers(answer: &Answer, count: usize) -> Answer {
    // Index the records by lowercase name, because a recursor may use different letter case in a CNAME's target and in
    // the target's own record.
    let mut behind: BTreeMap<String, &Record> = BTreeMap::new();
    for record in &answer.additionals {
        if let OwnerName::Name(name) = &record.owner {
            behind.entry(name.to_ascii_lowercase()).or_insert(record);
        }
    }
    let answers = answer.answers[..count].to_vec();
    let mut additionals = Vec::new();
    for mut record in &answer.answers[..count] {
        // Follow the chain of targets. Each target is removed from the map when it is visited, so the loop ends even if
        // the chain has a cycle.
        while let Some(next) = target_name(record).and_then(|name| behind.remove(&name.to_ascii_lowercase())) {
            additionals.push(next.clone());
            record = next;
        }
    }
    Answer {
        code: answer.code,
        authoritative: answer.authoritative,
        truncated: answer.truncated,
        trims: answer.trims,
        answers,
        authorities: answer.authorities.clone(),
        additionals,
        unresolved: answer.unresolved.clone(),
        failover: None,
    }
}

fn target_name(record: &Record) -> Option<&str> {
    match &record.data {
        RecordData::Srv { target, .. } => Some(target),
        RecordData::Cname(target) => Some(target),
        RecordData::A(_)
        | RecordData::Aaaa(_)
        | RecordData::Txt(_)
        | RecordData::Ns(_)
        | RecordData::Soa { .. }
        | RecordData::Ptr(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::ResponseCode;

    const TEST_RECORD_BYTES: usize = 40;

    fn cname_record(owner: &str, to: &str) -> Record {
        Record { owner: OwnerName::Name(owner.to_owned()), ttl_s: 0, data: RecordData::Cname(to.to_owned()) }
    }

    fn a_record(owner: &str, last: u8) -> Record {
        Record { owner: OwnerName::Name(owner.to_owned()), ttl_s: 0, data: RecordData::A([10, 0, 0, last].into()) }
    }

    /// A service with an external name: a chain of 3 CNAMEs followed by 4 addresses.
    fn cname_chain_answer() -> Answer {
        let aliases = [cname_record("web", "a"), cname_record("a", "b"), cname_record("b", "c")];
        let answers = aliases.into_iter().chain((1..=4).map(|last| a_record("c", last))).collect();
        Answer { trims: true, answers, ..Answer::empty(ResponseCode::NoError) }
    }

    /// Returns the number of answers kept and the truncated flag, if every record takes [`TEST_RECORD_BYTES`].
    fn trim_result(mut answer: Answer, room: SizeLimit, enable_truncate: bool) -> (usize, bool) {
        let config = DnsConfig { enable_truncate, ..DnsConfig::default() };
        trim(&mut answer, room, &config, |answer| TEST_RECORD_BYTES * answer.answers.len());
        (answer.answers.len(), answer.truncated)
    }

    #[test]
    fn the_answer_limit_does_not_count_leading_cnames() {
        let room = |answers_max| SizeLimit { bytes_max: PLAIN_UDP_BYTES_MAX, answers_max };
        for (answers_max, told, expected) in
            [(1, false, (4, false)), (3, false, (6, false)), (3, true, (6, true)), (4, true, (7, false))]
        {
            assert_eq!(trim_result(cname_chain_answer(), room(answers_max), told), expected, "{answers_max}");
        }
    }

    #[test]
    fn the_truncated_flag_is_set_if_a_cname_chain_exceeds_the_size_limit() {
        for (fitting, expected) in [(7, (7, false)), (5, (5, true)), (2, (2, true))] {
            let room = SizeLimit { bytes_max: TEST_RECORD_BYTES * fitting, answers_max: usize::MAX };
            assert_eq!(trim_result(cname_chain_answer(), room, false), expected, "{fitting}");
        }
    }

    #[test]
    fn trimming_matches_additional_records_to_targets_case_insensitively() {
        let srv = RecordData::Srv { weight: 1, port: 80, target: "www.News.test".to_owned() };
        let answers = vec![Record { owner: OwnerName::Question, ttl_s: 0, data: srv }; 2];
        let additionals = vec![cname_record("www.news.test", "edge.CDN.test"), a_record("Edge.cdn.test", 1)];
        let mut answer = Answer { trims: true, answers, additionals, ..Answer::empty(ResponseCode::NoError) };

        trim(&mut answer, SizeLimit { bytes_max: PLAIN_UDP_BYTES_MAX, answers_max: 1 }, &DnsConfig::default(), |_| 0);

        assert_eq!((answer.answers.len(), answer.additionals.len()), (1, 2));
    }
}
