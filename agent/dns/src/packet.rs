//! Decodes DNS requests and encodes answers.
//!
//! hickory decodes requests. Answers are written directly into the receive loop's buffer. Most records use a 2-byte
//! compression pointer to the question name. SRV targets are written in full (RFC 2782), and later records may point to
//! those targets.

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use agent_query_rules::dns::HEADER_BYTES;
use agent_query_rules::dns::{Answer, OwnerName, QueryType, Record, RecordData, ResponseCode};
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};

/// The largest offset that a compression pointer can address.
const COMPRESSION_POINTER_OFFSET_MAX: usize = 0x3fff;

const RESPONSE_FLAG: u16 = 0x8000;
const OPCODE_MASK: u16 = 0x7800;
const AUTHORITATIVE_FLAG: u16 = 0x0400;
const TRUNCATED_FLAG: u16 = 0x0200;
const RECURSION_DESIRED_FLAG: u16 = 0x0100;
const RECURSION_AVAILABLE_FLAG: u16 = 0x0080;
const CHECKING_DISABLED_FLAG: u16 = 0x0010;
const OPCODE_NOTIFY: u16 = 4 << 11;

/// A decoded DNS request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The lowercase name without the trailing dot. A dot inside a label is replaced with U+FFFD.
    pub name: String,
    /// The query type.
    pub kind: QueryType,
    /// The request's OPT record, if any.
    pub edns: Option<Edns>,
    /// The offset at which the question ends.
    pub question_end: usize,
    flags: u16,
}

/// The fields of a request's OPT record that the answer echoes.
#[derive(Clone, Debug)]
pub struct Edns {
    /// The client's maximum UDP payload size, in bytes. Values below 512 are treated as 512 (RFC 6891).
    pub payload_bytes: u16,
    subnet: Option<(IpAddr, u8)>,
}

/// Why a packet gets no regular answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketError {
    /// The packet is shorter than a header or is itself a response, so no reply is sent.
    Drop,
    /// Reply with only this response code: 1 means "format error", and 4 means "not implemented".
    Reply(u8),
}

/// Decodes a request.
///
/// # Errors
/// The packet is not a valid question; see [`PacketError`].
pub fn decode(bytes: &[u8]) -> Result<Request, PacketError> {
    let header = bytes.first_chunk::<HEADER_BYTES>().ok_or(PacketError::Drop)?;
    let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let flags = word(2);
    if flags & RESPONSE_FLAG != 0 {
        return Err(PacketError::Drop);
    }
    if flags & OPCODE_MASK != 0 && flags & OPCODE_MASK != OPCODE_NOTIFY {
        return Err(PacketError::Reply(4));
    }
    // Require exactly one question, and at most 1 answer, 1 authority and 2 additional records.
    if word(4) != 1 || word(6) > 1 || word(8) > 1 || word(10) > 2 {
        return Err(PacketError::Reply(1));
    }
    let question_end = question_end(bytes).ok_or(PacketError::Reply(1))?;
    if bytes.len() == question_end && [word(6), word(8), word(10)] == [0; 3] {
        return Ok(decode_question_only_request(bytes, flags, question_end));
    }
    let message = Message::from_vec(bytes).map_err(|_| PacketError::Reply(1))?;
    let query = message.queries.first().ok_or(PacketError::Reply(1))?;
    let edns = message.edns.as_ref().map(|edns| Edns {
        payload_bytes: edns.max_payload(),
        subnet: edns.option(EdnsCode::Subnet).and_then(|option| match option {
            EdnsOption::Subnet(subnet) => Some((subnet.addr(), subnet.source_prefix())),
            _ => None,
        }),
    });
    Ok(Request {
        name: lowercase_name(query.name().iter()),
        kind: query_kind_of_record_type(query.query_type()),
        edns,
        question_end,
        flags,
    })
}

/// Decodes the common case: a question with no other records.
fn decode_question_only_request(bytes: &[u8], flags: u16, question_end: usize) -> Request {
    let mut rest = &bytes[HEADER_BYTES..question_end - 4];
    let labels = std::iter::from_fn(|| {
        let (length, after) = rest.split_first().filter(|(length, _)| **length > 0)?;
        let (label, after) = after.split_at(usize::from(*length));
        rest = after;
        Some(label)
    });
    let name = lowercase_name(labels);
    let record_type = u16::from_be_bytes([bytes[question_end - 4], bytes[question_end - 3]]);
    Request { name, kind: query_kind_of_record_type(record_type.into()), edns: None, question_end, flags }
}

fn lowercase_name<'l>(labels: impl Iterator<Item = &'l [u8]>) -> String {
    let mut name = String::with_capacity(64);
    for label in labels {
        if !name.is_empty() {
            name.push('.');
        }
        for byte in label {
            let c = char::from(byte.to_ascii_lowercase());
            name.push(if c == '.' { char::REPLACEMENT_CHARACTER } else { c });
        }
    }
    name
}

fn query_kind_of_record_type(record_type: RecordType) -> QueryType {
    match record_type {
        RecordType::A => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::ANY => QueryType::Any,
        RecordType::SRV => QueryType::Srv,
        RecordType::TXT => QueryType::Txt,
        RecordType::NS => QueryType::Ns,
        RecordType::SOA => QueryType::Soa,
        RecordType::AXFR => QueryType::Axfr,
        _ => QueryType::Other,
    }
}

/// Returns the offset at which the first question ends. The question's name cannot be compressed, because no name
/// precedes it.
pub(crate) fn question_end(bytes: &[u8]) -> Option<usize> {
    let mut at = HEADER_BYTES;
    loop {
        let length = usize::from(*bytes.get(at)?);
        at += 1 + length;
        match length {
            0 => break,
            1..=63 => {}
            _ => return None,
        }
    }
    (at - HEADER_BYTES <= 255 && at + 4 <= bytes.len()).then_some(at + 4)
}

/// Writes a header-only reply with the response code `code`.
pub(crate) fn encode_refusal(request: &[u8], code: u8, out: &mut Vec<u8>) {
    out.clear();
    let Some(header) = request.first_chunk::<HEADER_BYTES>() else { return };
    let opcode = if code == 4 { header[2] & 0x78 } else { 0 };
    out.extend_from_slice(&[header[0], header[1], 0x80 | opcode | (header[2] & 1), code]);
    out.extend_from_slice(&[0; HEADER_BYTES - 4]);
}

/// Options for encoding an answer.
#[derive(Clone, Copy, Debug)]
pub struct EncodeOptions {
    /// Whether to set the RA (recursion available) flag.
    pub recursion_available: bool,
    /// Whether to use name compression.
    pub compress: bool,
    /// Whether to include an OPT record if the request has one.
    pub edns: bool,
}

/// Writes the answer to `request`, whose packet is `bytes`, into `out`.
pub fn encode(bytes: &[u8], request: &Request, answer: &Answer, encoding: EncodeOptions, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&bytes[..request.question_end]);
    let mut flags = RESPONSE_FLAG | (request.flags & (OPCODE_MASK | RECURSION_DESIRED_FLAG | CHECKING_DISABLED_FLAG));
    for (set, flag) in [
        (answer.authoritative, AUTHORITATIVE_FLAG),
        (answer.truncated, TRUNCATED_FLAG),
        (encoding.recursion_available, RECURSION_AVAILABLE_FLAG),
    ] {
        flags |= if set { flag } else { 0 };
    }
    write_u16_at(out, 2, flags | rcode_number(answer.code));
    let mut writer = Writer { out, names: BTreeMap::new(), compress: encoding.compress };
    let counts = [&answer.answers, &answer.authorities, &answer.additionals]
        .map(|section| section.iter().filter(|record| writer.write_record(record)).count() as u16);
    let edns = request.edns.as_ref().filter(|_| encoding.edns);
    if let Some(edns) = edns {
        write_edns(edns, out);
    }
    for (at, count) in [(4, 1), (6, counts[0]), (8, counts[1]), (10, counts[2] + u16::from(edns.is_some()))] {
        write_u16_at(out, at, count);
    }
}

fn rcode_number(code: ResponseCode) -> u16 {
    match code {
        ResponseCode::NoError => 0,
        ResponseCode::ServFail => 2,
        ResponseCode::NxDomain => 3,
        ResponseCode::NotImp => 4,
        ResponseCode::Refused => 5,
    }
}

fn write_u16_at(out: &mut [u8], at: usize, word: u16) {
    out[at..at + 2].copy_from_slice(&word.to_be_bytes());
}

/// Writes the OPT record (RFC 6891). The client subnet (RFC 7871) is echoed with scope zero, because answers do not
/// depend on the subnet.
fn write_edns(edns: &Edns, out: &mut Vec<u8>) {
    out.extend_from_slice(&[0, 0, 41]);
    out.extend_from_slice(&edns.payload_bytes.to_be_bytes());
    out.extend_from_slice(&[0; 4]);
    let Some((address, prefix)) = edns.subnet else { return out.extend_from_slice(&[0; 2]) };
    let (family, octets, bits) = match address {
        IpAddr::V4(ip) => (1_u8, ip.octets().to_vec(), 32),
        IpAddr::V6(ip) => (2, ip.octets().to_vec(), 128),
    };
    let prefix = prefix.min(bits);
    let octets = &octets[..usize::from(prefix.div_ceil(8))];
    let length = 4 + octets.len() as u16;
    out.extend_from_slice(&(length + 4).to_be_bytes());
    out.extend_from_slice(&[0, 8]);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&[0, family, prefix, 0]);
    out.extend_from_slice(octets);
}

struct Writer<'a, 'b> {
    out: &'b mut Vec<u8>,
    /// The offsets of the names and name suffixes written so far.
    names: BTreeMap<&'a str, u16>,
    compress: bool,
}

impl<'a> Writer<'a, '_> {
    /// Writes a record. Writes nothing and returns `false` if it contains an invalid name.
    fn write_record(&mut self, record: &'a Record) -> bool {
        let start = self.out.len();
        let written = self.try_write_record(record);
        if written.is_none() {
            self.out.truncate(start);
            self.names.retain(|_, at| usize::from(*at) < start);
        }
        written.is_some()
    }

    fn try_write_record(&mut self, record: &'a Record) -> Option<()> {
        match &record.owner {
            // With compression, point to the question's name, which directly follows the header. Without compression,
            // copy that name.
            OwnerName::Question if self.compress => self.out.extend_from_slice(&[0xc0, HEADER_BYTES as u8]),
            OwnerName::Question => self.copy_question(),
            OwnerName::Name(name) => self.write_name(name, self.compress)?,
        }
        let record_type: u16 = match record.data {
            RecordData::A(_) => 1,
            RecordData::Ns(_) => 2,
            RecordData::Cname(_) => 5,
            RecordData::Soa { .. } => 6,
            RecordData::Ptr(_) => 12,
            RecordData::Txt(_) => 16,
            RecordData::Aaaa(_) => 28,
            RecordData::Srv { .. } => 33,
        };
        self.out.extend_from_slice(&record_type.to_be_bytes());
        self.out.extend_from_slice(&[0, 1]);
        self.out.extend_from_slice(&record.ttl_s.to_be_bytes());
        let length_at = self.out.len();
        self.out.extend_from_slice(&[0, 0]);
        self.write_record_data(&record.data)?;
        let length = u16::try_from(self.out.len() - length_at - 2).ok()?;
        write_u16_at(self.out, length_at, length);
        Some(())
    }

    fn write_record_data(&mut self, data: &'a RecordData) -> Option<()> {
        match data {
            RecordData::A(ip) => self.out.extend_from_slice(&ip.octets()),
            RecordData::Aaaa(ip) => self.out.extend_from_slice(&ip.octets()),
            RecordData::Cname(name) | RecordData::Ns(name) | RecordData::Ptr(name) => {
                self.write_name(name, self.compress)?
            }
            RecordData::Srv { weight, port, target } => {
                for word in [1, *weight, *port] {
                    self.out.extend_from_slice(&word.to_be_bytes());
                }
                self.write_name(target, false)?;
            }
            RecordData::Txt(text) => {
                for chunk in text.as_bytes().chunks(255) {
                    self.out.push(chunk.len() as u8);
                    self.out.extend_from_slice(chunk);
                }
                if text.is_empty() {
                    self.out.push(0);
                }
            }
            RecordData::Soa { primary, mailbox, serial, timers_s } => {
                self.write_name(primary, self.compress)?;
                self.write_name(mailbox, self.compress)?;
                for word in [&[*serial][..], timers_s].concat() {
                    self.out.extend_from_slice(&word.to_be_bytes());
                }
            }
        }
        Some(())
    }

    fn copy_question(&mut self) {
        let end = question_end(self.out).map_or(HEADER_BYTES, |end| end - 4);
        self.out.extend_from_within(HEADER_BYTES..end);
    }

    /// Writes a name, using a compression pointer if `point` is set. Returns `None` if `name` is not a valid DNS name.
    fn write_name(&mut self, name: &'a str, point: bool) -> Option<()> {
        if name.len() > 253 {
            return None;
        }
        let mut rest = name;
        while !rest.is_empty() {
            if let (true, Some(at)) = (point, self.names.get(rest)) {
                self.out.extend_from_slice(&(0xc000 | at).to_be_bytes());
                return Some(());
            }
            if self.compress && self.out.len() <= COMPRESSION_POINTER_OFFSET_MAX {
                self.names.entry(rest).or_insert(self.out.len() as u16);
            }
            let (label, after) = rest.split_once('.').unwrap_or((rest, ""));
            let length = u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?;
            self.out.push(length);
            self.out.extend_from_slice(label.as_bytes());
            rest = after;
        }
        self.out.push(0);
        Some(())
    }
}
