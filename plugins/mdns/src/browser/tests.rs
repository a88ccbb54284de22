//! Tests responses that a well-behaved device does not send: partial, withdrawn, excessive and damaged responses.
#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;

use simple_dns::rdata::{PTR, RData, SRV, TXT};
use simple_dns::{ParsingOptions, ResourceRecord};

use super::*;

const DEVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 7));
const INSTANCE: &str = "Lobby._ipp._tcp.local";

fn browser(service_type: &str) -> Result<Browser> {
    Browser::new(vec![WantedServiceType { service_type: service_type.into(), name: None, tags: Vec::new(), txt: None }])
}

fn record<'a>(name: &'a str, rdata: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(Name::new_unchecked(name), CLASS::IN, 120, rdata)
}

fn ptr_record<'a>(name: &'a str, instance: &'a str) -> ResourceRecord<'a> {
    record(name, RData::PTR(PTR(Name::new_unchecked(instance))))
}

fn ipv4_record(ip: [u8; 4]) -> ResourceRecord<'static> {
    record("LOBBY.local", RData::A(Ipv4Addr::from(ip).into()))
}

/// The PTR, SRV, TXT and A records of a printer.
fn printer_records() -> [ResourceRecord<'static>; 4] {
    let srv = SRV { priority: 0, weight: 0, port: 631, target: Name::new_unchecked("lobby.local") };
    let txt = TXT::new().with_string("Note=first").unwrap().with_string("note=second").unwrap();
    [
        ptr_record("_ipp._tcp.local", INSTANCE),
        record(INSTANCE, RData::SRV(srv)),
        record(INSTANCE, RData::TXT(txt)),
        ipv4_record([10, 0, 0, 7]),
    ]
}

fn encode_response(records: &[ResourceRecord<'_>]) -> Vec<u8> {
    let mut packet = Packet::new_reply(0);
    packet.answers = records.to_vec();
    packet.build_bytes_vec_compressed().unwrap()
}

fn questions_for_missing_records(browser: &Browser) -> Vec<String> {
    let queries = browser.build_query_packets(false).unwrap();
    let questions = queries
        .iter()
        .flat_map(|query| Packet::parse_with(query, ParsingOptions::default().mdns(true)).unwrap().questions);
    questions.map(|question| format!("{} {:?}", question.qname, question.qtype)).collect()
}

#[test]
fn the_browser_queries_for_the_records_that_an_instance_still_lacks() {
    let mut browser = browser("_IPP._tcp.local.").unwrap();
    let [pointer, srv, txt, a] = printer_records();
    browser.receive(&encode_response(&[pointer]), DEVICE).unwrap();
    assert_eq!(
        questions_for_missing_records(&browser),
        ["lobby._ipp._tcp.local TYPE(SRV)", "lobby._ipp._tcp.local TYPE(TXT)"]
    );
    browser.receive(&encode_response(&[srv, txt]), DEVICE).unwrap();
    assert_eq!(questions_for_missing_records(&browser), ["lobby.local TYPE(A)", "lobby.local TYPE(AAAA)"]);
    assert!(browser.services().is_empty());
    browser.receive(&encode_response(&[ipv4_record([10, 0, 0, 1]), a]), DEVICE).unwrap();
    assert!(questions_for_missing_records(&browser).is_empty());
    let Service { id, name, address, port, meta, .. } = browser.services().remove(0);
    assert_eq!((&*id, &*name, &*address, port), ("lobby._ipp._tcp", "ipp", "10.0.0.7", 631));
    assert_eq!(meta[3..], [("txt-note".to_owned(), "first".to_owned())]);
}

#[test]
fn a_service_is_removed_when_one_of_its_records_arrives_with_ttl_zero() {
    for withdrawn in [0, 1, 3] {
        let mut browser = browser("_ipp._tcp").unwrap();
        browser.receive(&encode_response(&printer_records()), DEVICE).unwrap();
        assert_eq!(browser.services().len(), 1);
        browser
            .receive(&encode_response(&[ResourceRecord { ttl: 0, ..printer_records()[withdrawn].clone() }]), DEVICE)
            .unwrap();
        assert!(browser.services().is_empty(), "record {withdrawn}");
    }
}

#[test]
fn a_malformed_record_does_not_hide_the_other_records_of_its_packet() {
    let malformed: [(&str, &[u8]); 5] = [
        ("an NSEC record with a bad pointer", b"\0\0\x2f\0\x01\0\0\0\x78\0\x02\xff\xff"),
        ("a TXT string that exceeds its record", b"\0\0\x10\0\x01\0\0\0\x78\0\x02\x09a"),
        ("an address of 3 bytes", b"\0\0\x01\0\x01\0\0\0\x78\0\x03abc"),
        ("an unknown class", b"\0\0\x01\0\x63\0\0\0\x78\0\x04abcd"),
        ("a name that points to itself", b"\xc0\x0c\0\x01\0\x01\0\0\0\x78\0\x04abcd"),
    ];
    let mut intact = Packet::new_reply(0);
    intact.answers = printer_records().to_vec();
    let intact = intact.build_bytes_vec().unwrap();
    for (what, record) in malformed {
        let mut packet = [&intact[..12], record, &intact[12..]].concat();
        // Raise the header's answer count by 2: one for the malformed record, and one for a record that is missing from
        // the packet.
        packet[7] += 2;
        let mut browser = browser("_ipp._tcp").unwrap();
        browser.receive(&packet, DEVICE).unwrap();
        assert_eq!(browser.services().len(), 1, "{what}");
    }
}

#[test]
fn a_device_is_found_despite_a_dot_in_its_name_and_some_unusable_records() {
    let instance = "Room 1.2._ipp._tcp.local";
    let location = |port| {
        record(instance, RData::SRV(SRV { priority: 0, weight: 0, port, target: Name::new_unchecked("lobby.local") }))
    };
    let mut records = vec![ptr_record("_ipp._tcp.local", instance), location(631)];
    records.push(ResourceRecord { ttl: 0, ..location(80) });
    records.extend([[0, 0, 0, 0], [127, 0, 1, 1], [192, 168, 0, 9]].map(ipv4_record));
    let mut browser = browser("_ipp._tcp").unwrap();
    browser.receive(&encode_response(&records), DEVICE).unwrap();
    let Service { id, address, port, .. } = browser.services().remove(0);
    assert_eq!((&*id, &*address, port), ("room 1.2._ipp._tcp", "192.168.0.9", 631));
}

#[test]
fn browsing_for_a_service_subtype_returns_only_instances_of_that_subtype() {
    let mut browser = browser("_color._sub._ipp._tcp").unwrap();
    browser.receive(&encode_response(&printer_records()), DEVICE).unwrap();
    assert!(browser.services().is_empty());
    browser.receive(&encode_response(&[ptr_record("_color._sub._ipp._tcp.local", INSTANCE)]), DEVICE).unwrap();
    assert_eq!(browser.services()[0].name, "ipp");
}

#[test]
fn malformed_service_types_are_rejected() {
    for text in ["", "ipp", "ipp._tcp", "_._tcp", "_ipp._sctp", "_ipp._tcp.example.com", "._sub._ipp._tcp"] {
        assert!(browser(text).is_err(), "{text}");
    }
}

#[test]
fn browsing_fails_if_too_many_instances_are_announced() {
    let mut browser = browser("_ipp._tcp").unwrap();
    let mut announce = |number: usize| {
        browser
            .receive(&encode_response(&[ptr_record("_ipp._tcp.local", &format!("{number}._ipp._tcp.local"))]), DEVICE)
    };
    (0..INSTANCES_MAX).for_each(|number| announce(number).unwrap());
    assert!(announce(INSTANCES_MAX).is_err());
    assert_eq!(browser.build_query_packets(true).unwrap().len(), PACKETS_PER_QUERY_ROUND);
}

#[test]
fn a_damaged_packet_never_causes_an_error() {
    let intact = encode_response(&printer_records());
    for position in 0..intact.len() {
        for byte in 0..=u8::MAX {
            let mut browser = browser("_ipp._tcp").unwrap();
            let mut damaged = intact.clone();
            damaged[position] = byte;
            browser.receive(&damaged[..=position], DEVICE).unwrap();
            browser.receive(&damaged, DEVICE).unwrap();
            assert!(browser.build_query_packets(true).is_ok() && browser.services().len() <= 1);
        }
    }
}
