//! DNS test cases. Each case has a catalog, DNS questions, and all records of the expected answers.

use std::collections::BTreeMap;
use std::fmt::Write;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};

/// The DNS server under test.
pub trait DnsTarget {
    /// Registers a `PUT /v1/catalog/register` body.
    fn register(&mut self, json: &str);

    /// Sends a query over UDP or TCP and returns the reply.
    fn ask(&mut self, packet: &[u8], tcp: bool) -> Vec<u8>;
}

/// Returns the `dns_config` that a case requires, as JSON.
pub fn required_dns_config(case: &str) -> Option<&str> {
    case.lines().find_map(|line| line.strip_prefix("config "))
}

/// Runs a case against `world`, and returns the text of the case with the recorded answers replaced by the actual
/// answers.
pub fn replay_and_record_answers(case: &str, world: &mut impl DnsTarget) -> String {
    let mut out = String::new();
    for line in case.lines().filter(|line| !line.starts_with("  ")) {
        writeln!(out, "{line}").expect("a String takes all that is written");
        if let Some(json) = line.strip_prefix("register ") {
            world.register(json);
        } else if let Some(question) = line.strip_prefix("? ") {
            for line in ask_question(question, world) {
                writeln!(out, "  {line}").expect("a String takes all that is written");
            }
        }
    }
    out
}

/// Returns the answer to one question. The question and the answer use the case file notation.
pub fn ask_question(question: &str, world: &mut impl DnsTarget) -> Vec<String> {
    let reply = world.ask(&encode_question(question), question.contains(" tcp"));
    format_reply(&reply, question.ends_with(" count"))
}

/// Lists the questions whose recorded and actual answers differ, with both answers. The result is empty if the two
/// texts are equal.
pub fn differences(recorded: &str, answered: &str) -> String {
    let split = |text: &str| text.split("\n? ").map(str::to_owned).collect::<Vec<_>>();
    let recorded = split(recorded);
    let answered = split(answered);
    let differing =
        recorded.iter().zip(&answered).filter(|(recorded, answered)| recorded.trim_end() != answered.trim_end());
    differing.map(|(recorded, answered)| format!("recorded ? {recorded}\nanswered ? {answered}\n")).collect()
}

/// Encodes a question such as `web.service.consul SRV edns=4096` as a packet.
///
/// # Panics
/// If the question is malformed.
pub fn encode_question(question: &str) -> Vec<u8> {
    let mut words = question.split(' ');
    let name = words.next().expect("a name").trim_end_matches('.');
    let kind: RecordType = words.next().expect("a type").parse().expect("a known type");
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).expect("a name"), kind));
    for payload in words.filter_map(|word| word.strip_prefix("edns=")) {
        let mut edns = Edns::new();
        edns.set_max_payload(payload.parse().expect("a number"));
        message.set_edns(edns);
    }
    message.to_vec().expect("it fits")
}

/// Formats a reply in the case file notation.
///
/// # Panics
/// If the reply is not a valid DNS message.
pub fn format_reply(reply: &[u8], count: bool) -> Vec<String> {
    let message = Message::from_vec(reply).expect("the reply is a DNS message");
    let sections =
        [("answer", &message.answers), ("authority", &message.authorities), ("additional", &message.additionals)];
    let records = sections.iter().flat_map(|(section, records)| records.iter().map(move |record| (section, record)));
    let mut lines: Vec<String> = match count {
        false => records.map(|(section, record)| format!("{section} {}", describe_record(record))).collect(),
        true => {
            let mut counts: BTreeMap<String, usize> = BTreeMap::new();
            for (section, record) in records {
                *counts.entry(format!("{section} {}", record.record_type())).or_default() += 1;
            }
            counts.into_iter().map(|(kind, count)| format!("{count} {kind}")).collect()
        }
    };
    if message.edns.is_some() {
        // Read the EDNS payload size from the raw reply, where it starts 8 bytes before the end. The DNS library would
        // round small values up.
        let at = reply.len() - 8;
        lines.push(format!("edns {}", u16::from_be_bytes([reply[at], reply[at + 1]])));
    }
    lines.sort();
    lines.insert(0, describe_head(&message));
    lines
}

fn describe_head(message: &Message) -> String {
    let metadata = &message.metadata;
    let code = match metadata.response_code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::Refused => "REFUSED",
        _ => "another code",
    };
    let flags = [(metadata.authoritative, " aa"), (metadata.truncation, " tc"), (metadata.recursion_available, " ra")];
    let flags: String = flags.iter().filter(|(set, _)| *set).map(|(_, name)| *name).collect();
    format!("{code}{flags}")
}

fn describe_record(record: &Record) -> String {
    let data = match &record.data {
        RData::SOA(soa) => {
            format!("{} {} * {} {} {} {}", soa.mname, soa.rname, soa.refresh, soa.retry, soa.expire, soa.minimum)
        }
        RData::TXT(txt) => {
            let texts = txt.txt_data.iter().map(|text| format!("\"{}\"", String::from_utf8_lossy(text)));
            texts.collect::<Vec<_>>().join(" ")
        }
        other => other.to_string(),
    };
    format!("{} {} {} {data}", record.name, record.ttl, record.record_type())
}
