//! Encodes the mDNS records that describe a server, and recognizes the queries for those records. Performs no I/O.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::op::{Header, Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{PTR, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

/// The service that servers announce.
pub const SERVER_SERVICE_TYPE: &str = "_lictor._tcp.local.";

/// The TTL of the records, in seconds. The TTL is short because a server does not withdraw its records when it stops.
/// This value is also the maximum TTL allowed in a unicast response.
const TTL: u32 = 10;

/// The maximum number of questions that are read from a query.
const QUESTIONS_MAX: u16 = 64;

/// The maximum length of a string in a TXT record, in bytes.
const ATTRIBUTE_BYTES_MAX: usize = 255;

/// The instance of [`SERVER_SERVICE_TYPE`] that a server announces.
#[derive(Clone, Debug)]
pub struct Announcement {
    service: Name,
    instance: Name,
    host: Name,
    gossip: SocketAddr,
    listens_on_all_links: bool,
}

impl Announcement {
    /// Creates the announcement of the server with this node ID and gossip address. The DNS names are derived from the
    /// ID, so they do not conflict with the names of other servers or with the host name that Avahi announces.
    ///
    /// # Errors
    /// The ID is not valid in a DNS name.
    pub fn new(node_id: &str, gossip: SocketAddr, listens_on_all_links: bool) -> Result<Announcement, String> {
        let name = |text: &str| Name::from_ascii(text).map_err(|error| format!("invalid name {text:?}: {error}"));
        Ok(Announcement {
            service: name(SERVER_SERVICE_TYPE)?,
            instance: name(&format!("lictor-{node_id}.{SERVER_SERVICE_TYPE}"))?,
            host: name(&format!("lictor-{node_id}.local."))?,
            gossip,
            listens_on_all_links,
        })
    }

    /// Returns the ID of a query and its first question about this server; `None` for any other packet.
    pub(super) fn find_question(&self, packet: &[u8]) -> Option<(u16, Query)> {
        let mut decoder = BinDecoder::new(packet);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        if metadata.message_type != MessageType::Query || metadata.op_code != OpCode::Query {
            return None;
        }
        let mut questions = (0..counts.queries.min(QUESTIONS_MAX)).map_while(|_| Query::read(&mut decoder).ok());
        questions.find(|question| self.has_answer(question)).map(|question| (metadata.id, question))
    }

    /// The address to announce on a link that has the addresses `link`, if the server can be reached there. `all` has
    /// the addresses of all links.
    pub(super) fn address_on(&self, link: &[IpAddr], all: &[IpAddr]) -> Option<IpAddr> {
        let is_usable = |own: &IpAddr| match own {
            IpAddr::V4(_) => self.gossip.is_ipv4(),
            IpAddr::V6(own) => self.gossip.is_ipv6() && !own.is_unicast_link_local(),
        };
        if link.contains(&self.gossip.ip()) {
            Some(self.gossip.ip())
        } else if self.listens_on_all_links {
            link.iter().copied().find(is_usable)
        } else {
            // An address that belongs to no link, such as one behind NAT, may be reachable from any of them.
            Some(self.gossip.ip()).filter(|address| !all.contains(address))
        }
    }

    fn has_answer(&self, question: &Query) -> bool {
        let address = if self.gossip.is_ipv4() { RecordType::A } else { RecordType::AAAA };
        let instance = &self.instance;
        let host = &self.host;
        [(&self.service, RecordType::PTR), (instance, RecordType::SRV), (instance, RecordType::TXT), (host, address)]
            .into_iter()
            .any(|(name, kind)| question.name == *name && [kind, RecordType::ANY].contains(&question.query_type))
    }

    /// Encodes a response with all records. A unicast response repeats the ID and the question of its query.
    pub(super) fn response(
        &self,
        address: IpAddr,
        mut attributes: Vec<String>,
        unicast: Option<(u16, Query)>,
    ) -> Option<Vec<u8>> {
        let mut message = Message::response(unicast.as_ref().map_or(0, |(id, _)| *id), OpCode::Query);
        message.metadata.authoritative = true;
        message.add_queries(unicast.map(|(_, question)| question));
        attributes.retain(|attribute| attribute.len() <= ATTRIBUTE_BYTES_MAX);
        let records = [
            (&self.service, RData::PTR(PTR(self.instance.clone()))),
            (&self.instance, RData::SRV(SRV::new(0, 0, self.gossip.port(), self.host.clone()))),
            (&self.instance, RData::TXT(TXT::try_new(attributes.into_iter().map(String::into_bytes)).ok()?)),
            (&self.host, RData::from(address)),
        ];
        message.add_answers(records.map(|(name, data)| Record::from_rdata(name.clone(), TTL, data)));
        message.to_vec().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use agent_node_rules::auto_join::MdnsQuery;

    use super::*;
    use crate::mdns::{Browser, Instance};

    fn browser(service: &str) -> Browser {
        Browser::new(&MdnsQuery { name: service.to_owned(), timeout: Duration::ZERO, v4: true, v6: true }).unwrap()
    }

    #[test]
    fn each_link_gets_its_own_address() {
        let [modem, lan, ipv6] = ["100.70.0.2", "192.168.1.2", "fd00::2"].map(|text| text.parse().unwrap());
        let server = Announcement::new("7a1a", SocketAddr::new(modem, 8301), true).unwrap();
        assert_eq!(
            [&[ipv6, lan][..], &[lan, modem], &[ipv6]].map(|link| server.address_on(link, &[modem, lan, ipv6])),
            [Some(lan), Some(modem), None]
        );
    }

    #[test]
    fn a_bound_server_is_announced_only_on_the_link_of_its_address() {
        let [uplink, lan] = ["100.70.0.2", "192.168.1.2"].map(|text| text.parse().unwrap());
        let server = Announcement::new("7a1a", SocketAddr::new(lan, 8301), false).unwrap();
        assert_eq!([lan, uplink].map(|link| server.address_on(&[link], &[uplink, lan])), [Some(lan), None]);
        assert_eq!(server.address_on(&[uplink], &[uplink]), Some(lan));
    }

    #[test]
    fn a_server_is_discovered_from_a_single_mdns_response() {
        let address = SocketAddr::from(([10, 0, 0, 1], 8301));
        let server = Announcement::new("7a1a", address, true).unwrap();
        let mut client = browser(SERVER_SERVICE_TYPE);
        let question =
            server.find_question(&client.build_query_packets(true)[0]).expect("the query is for the service");
        let response =
            server.response(address.ip(), vec!["dc=shop".to_owned(), "x".repeat(256)], Some(question)).unwrap();
        client.receive(&response);
        assert_eq!(client.instances(), [Instance { addresses: vec![address], attributes: vec!["dc=shop".to_owned()] }]);

        assert!(server.find_question(&response).is_none());
        assert!(server.find_question(&browser("_ipp._tcp.local.").build_query_packets(true)[0]).is_none());
        assert!(server.find_question(&[0; 5]).is_none());
    }
}
