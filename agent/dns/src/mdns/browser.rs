//! Resolves a DNS-SD service to socket addresses: PTR, then SRV, then A and AAAA records. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use agent_compat::sort::CompactSort;
use agent_node_rules::auto_join::MdnsQuery;
use hickory_proto::op::{Header, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

const INSTANCES_MAX: usize = 32;
const ADDRESSES_PER_HOST_MAX: usize = 8;
const ATTRIBUTES_MAX: usize = 16;

/// A resolved instance of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// The addresses of the instance.
    pub addresses: Vec<SocketAddr>,
    /// The `key=value` strings of the TXT record. The browser never queries for that record, so the list is empty
    /// unless the responder included the record anyway.
    pub attributes: Vec<String>,
}

impl Instance {
    /// The value of an attribute.
    pub fn attribute(&self, key: &str) -> Option<&str> {
        self.attributes.iter().find_map(|attribute| attribute.strip_prefix(key)?.strip_prefix('='))
    }
}

/// The records of one service that have been received so far.
pub struct Browser {
    service: Name,
    /// The types of address records to use.
    families: Vec<RecordType>,
    /// The host and port of each instance, once its SRV record has arrived.
    instances: BTreeMap<Name, Option<(Name, u16)>>,
    /// The strings in the TXT records of the instances.
    attributes: BTreeMap<Name, Vec<String>>,
    /// The addresses of the hosts that SRV records have named.
    hosts: BTreeMap<Name, BTreeSet<IpAddr>>,
}

impl Browser {
    /// Creates a browser that has no records yet.
    ///
    /// # Errors
    /// The query's name is not a valid DNS name.
    pub fn new(query: &MdnsQuery) -> Result<Browser, String> {
        let service = Name::from_ascii(&query.name).map_err(|error| format!("invalid service name: {error}"))?;
        let families = [(query.v4, RecordType::A), (query.v6, RecordType::AAAA)];
        let families = families.into_iter().filter_map(|(is_used, kind)| is_used.then_some(kind)).collect();
        Ok(Browser {
            service,
            families,
            instances: BTreeMap::new(),
            attributes: BTreeMap::new(),
            hosts: BTreeMap::new(),
        })
    }

    /// Returns a query packet for each SRV or address record that the browser still needs. If `browses` is set, also
    /// returns a query for the list of instances.
    pub fn build_query_packets(&self, browses: bool) -> Vec<Vec<u8>> {
        let mut questions = Vec::from_iter(browses.then_some((&self.service, RecordType::PTR)));
        let unresolved = self.instances.iter().filter(|(_, target)| target.is_none());
        questions.extend(unresolved.map(|(instance, _)| (instance, RecordType::SRV)));
        for (host, _) in self.hosts.iter().filter(|(_, addresses)| addresses.is_empty()) {
            questions.extend(self.families.iter().map(|kind| (host, *kind)));
        }
        let packets = questions.into_iter().filter_map(|(name, kind)| {
            let mut message = Message::new(0, MessageType::Query, OpCode::Query);
            message.add_query(Query::query(name.clone(), kind));
            message.to_vec().ok()
        });
        packets.collect()
    }

    /// Stores the service's records from a response packet. Ignores packets that are not responses.
    pub fn receive(&mut self, packet: &[u8]) {
        let mut records = decode_records(packet).unwrap_or_default();
        // A TTL of zero withdraws a record.
        records.retain(|record| record.ttl > 0);
        // Process PTR records first, then SRV records, then addresses. The browser ignores records for unknown names.
        // It learns instance names from PTR records, and host names from SRV records.
        records.compact_sort_by_key(|record| {
            (record.record_type() != RecordType::PTR, record.record_type() != RecordType::SRV)
        });
        records.into_iter().for_each(|record| self.store(record));
    }

    fn store(&mut self, record: Record) {
        let is_wanted_address = self.families.contains(&record.record_type());
        let address: IpAddr = match record.data {
            RData::PTR(instance) if record.name == self.service && self.instances.len() < INSTANCES_MAX => {
                self.instances.entry(instance.0).or_default();
                return;
            }
            RData::SRV(srv) => {
                if let Some(target @ None) = self.instances.get_mut(&record.name) {
                    self.hosts.entry(srv.target.clone()).or_default();
                    *target = Some((srv.target, srv.port));
                }
                return;
            }
            RData::TXT(txt) if self.instances.contains_key(&record.name) => {
                let strings = txt.txt_data.iter().take(ATTRIBUTES_MAX);
                self.attributes.insert(record.name, strings.map(|text| String::from_utf8_lossy(text).into()).collect());
                return;
            }
            RData::A(address) => address.0.into(),
            // Skip link-local addresses. They are usable only together with an interface index, so gossip cannot use
            // them.
            RData::AAAA(address) if !address.0.is_unicast_link_local() => address.0.into(),
            _ => return,
        };
        let is_remote = !(address.is_loopback() || address.is_unspecified() || address.is_multicast());
        if let Some(addresses) = self.hosts.get_mut(&record.name)
            && is_wanted_address
            && is_remote
            && addresses.len() < ADDRESSES_PER_HOST_MAX
        {
            addresses.insert(address);
        }
    }

    /// Every address of every resolved instance.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let unique: BTreeSet<SocketAddr> = self.instances().into_iter().flat_map(|found| found.addresses).collect();
        unique.into_iter().collect()
    }

    /// Every instance whose SRV record has arrived.
    pub fn instances(&self) -> Vec<Instance> {
        let resolve = |(name, target): (&Name, &Option<(Name, u16)>)| {
            let (host, port) = target.as_ref()?;
            let addresses = self.hosts.get(host)?.iter().map(|address| SocketAddr::new(*address, *port)).collect();
            Some(Instance { addresses, attributes: self.attributes.get(name).cloned().unwrap_or_default() })
        };
        self.instances.iter().filter_map(resolve).collect()
    }
}

/// Decodes the records of a response, up to the first malformed record. [`Message`] is not used for the records,
/// because it would reject the whole response if a TXT record is empty. Empty TXT records are common in mDNS.
fn decode_records(packet: &[u8]) -> Option<Vec<Record>> {
    let mut decoder = BinDecoder::new(packet);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    if metadata.message_type != MessageType::Response {
        return None;
    }
    Message::read_queries(&mut decoder, counts.queries.into()).ok()?;
    let count: usize = [counts.answers, counts.authorities, counts.additionals].map(usize::from).iter().sum();
    Some((0..count).map_while(|_| Record::read(&mut decoder).ok()).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).expect("a valid name")
    }

    fn encode_mdns_response(records: &[(&str, RData)]) -> Vec<u8> {
        let mut message = Message::response(0, OpCode::Query);
        message.add_answers(records.iter().map(|(owner, data)| Record::from_rdata(name(owner), 120, data.clone())));
        message.to_vec().expect("the records can be encoded")
    }

    #[test]
    fn the_browser_requests_missing_records_and_ignores_unrelated_records() {
        let query = MdnsQuery { name: "_a._tcp.local.".to_owned(), timeout: Duration::ZERO, v4: true, v6: false };
        let mut browser = Browser::new(&query).unwrap();
        let pending = |browser: &Browser| -> Vec<RecordType> {
            browser
                .build_query_packets(false)
                .iter()
                .map(|packet| Message::from_vec(packet).unwrap().queries[0].query_type)
                .collect()
        };
        browser.receive(&encode_mdns_response(&[
            ("_a._tcp.local.", RData::Update0(RecordType::TXT)),
            ("_A._tcp.local.", RData::PTR(PTR(name("one._a._tcp.local.")))),
            ("_b._tcp.local.", RData::PTR(PTR(name("two._b._tcp.local.")))),
        ]));
        assert_eq!(pending(&browser), [RecordType::SRV]);
        browser.receive(&encode_mdns_response(&[(
            "one._a._tcp.local.",
            RData::SRV(SRV::new(0, 0, 8301, name("host.local."))),
        )]));
        assert_eq!(pending(&browser), [RecordType::A]);
        browser.receive(&encode_mdns_response(&[
            ("host.local.", RData::A(A([10, 0, 0, 1].into()))),
            ("host.local.", RData::A(A([127, 0, 0, 1].into()))),
            ("host.local.", RData::AAAA(AAAA("fd00::1".parse().unwrap()))),
            ("other.local.", RData::A(A([10, 0, 0, 2].into()))),
        ]));
        assert_eq!((pending(&browser), browser.addresses()), (vec![], vec![SocketAddr::from(([10, 0, 0, 1], 8301))]));
    }
}
