//! Parses a DNS name into a lookup.
//!
//! ```text
//! [tag.]name.service[.dc].domain    _name._tag[.service][.dc].domain    name.node[.dc].domain
//! hex.addr[.dc].domain              reversed.in-addr.arpa               nibbles.ip6.arpa
//! name.connect[.dc].domain          [tag.]name.service.peer.peer.domain, and the same with connect
//! [tag.]name.service.portname.port[.dc].domain
//! name.ingress[.dc].domain
//! ```
//!
//! Tags and node names may contain dots. Nothing is looked up here.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::config::DnsConfig;
use super::record::QueryType;

/// The lookup that a name encodes. Names are lowercase, as passed to [`parse`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question<'n> {
    /// A node.
    Node {
        /// The node name.
        name: &'n str,
        /// The datacenter, if one was named.
        datacenter: Option<&'n str>,
    },
    /// The healthy instances of a service.
    Service {
        /// The service name.
        name: &'n str,
        /// The tag to filter by.
        tag: Option<&'n str>,
        /// The port name to filter by. SRV records then contain that port.
        port: Option<&'n str>,
        /// The datacenter, if one was named.
        datacenter: Option<&'n str>,
    },
    /// The healthy mesh-capable instances of a service.
    Connect {
        /// The service name.
        name: &'n str,
        /// The datacenter, if one was named.
        datacenter: Option<&'n str>,
    },
    /// The healthy ingress gateways of a service.
    Ingress {
        /// The service name.
        name: &'n str,
        /// The datacenter, if one was named.
        datacenter: Option<&'n str>,
    },
    /// The results of a prepared query.
    Query {
        /// The name of the prepared query.
        name: &'n str,
        /// The datacenter, if one was named.
        datacenter: Option<&'n str>,
    },
    /// The healthy instances of a service that a peer exports.
    OfPeer {
        /// The peer.
        peer: &'n str,
        /// The service.
        name: &'n str,
        /// The tag to filter by.
        tag: Option<&'n str>,
        /// Whether to return the mesh-capable instances.
        connect: bool,
    },
    /// An IP address encoded in the name.
    Address(IpAddr),
    /// A name of the form `HEX.addr`, where `HEX` has neither 8 digits (IPv4) nor 32 digits (IPv6). The name exists but
    /// has no records.
    NoAddress,
    /// A reverse lookup; `None` if the reversed name is not a complete address.
    Reverse(Option<IpAddr>),
    /// A name in a served domain that matches no lookup form.
    Unknown,
    /// A name outside the served domains.
    Foreign,
}

/// Parses `name`, which must be lowercase and have no trailing dot.
pub fn parse<'n>(name: &'n str, kind: QueryType, config: &DnsConfig) -> Question<'n> {
    if let Some(reversed) = strip_domain(name, "in-addr.arpa") {
        return Question::Reverse(parse_reversed_ipv4(reversed));
    }
    if let Some(reversed) = strip_domain(name, "ip6.arpa") {
        return Question::Reverse(parse_reversed_ipv6(reversed));
    }
    let domain = if is_in_alt_domain(name, config) { &config.alt_domain } else { &config.domain };
    match strip_domain(name, domain) {
        Some(inside) => parse_name_in_domain(inside, kind),
        None => Question::Foreign,
    }
}

/// If one of the two domains lies within the other, a name belongs to the longer one.
fn is_in_alt_domain(name: &str, config: &DnsConfig) -> bool {
    strip_domain(name, &config.alt_domain).is_some()
        && (config.alt_domain.len() > config.domain.len() || strip_domain(name, &config.domain).is_none())
}

/// Returns the settings with the domain of `name` as the main domain. All names in an answer are built from that domain,
/// because the client's resolver may not forward the other one.
pub fn config_for_name<'c>(name: &str, config: &'c DnsConfig) -> Cow<'c, DnsConfig> {
    if !is_in_alt_domain(name, config) {
        return Cow::Borrowed(config);
    }
    Cow::Owned(DnsConfig { domain: config.alt_domain.clone(), alt_domain: config.domain.clone(), ..config.clone() })
}

/// Returns the part of `name` before `domain`, or `None` if the name is not in that domain.
pub(super) fn strip_domain<'n>(name: &'n str, domain: &str) -> Option<&'n str> {
    if domain.is_empty() {
        return None;
    }
    let front = name.strip_suffix(domain)?;
    if front.is_empty() { Some(front) } else { front.strip_suffix('.') }
}

fn parse_name_in_domain(inside: &str, kind: QueryType) -> Question<'_> {
    // Scan the labels from right to left. The rightmost keyword selects the lookup type, so node names and tags may
    // contain keywords.
    let mut end = inside.len();
    loop {
        let start = inside[..end].rfind('.').map_or(0, |dot| dot + 1);
        let label = &inside[start..end];
        let front = inside[..start].strip_suffix('.').unwrap_or_default();
        let back = inside[end..].strip_prefix('.').unwrap_or_default();
        match label {
            "node" => return parse_location_suffix(back, |datacenter| node_question(front, datacenter)),
            "service" => return parse_service_with_port(front, back),
            "addr" => return parse_location_suffix(back, |_| parse_address_question(front)),
            "query" => return parse_location_suffix(back, |datacenter| prepared_query_question(front, datacenter)),
            "connect" => return parse_location_suffix(back, |datacenter| mesh_question(front, datacenter)),
            "ingress" => return parse_location_suffix(back, |datacenter| ingress_question(front, datacenter)),
            // The word `service` may be left out of an RFC 2782 name.
            _ if kind == QueryType::Srv && label.starts_with('_') => {
                return parse_service_with_port(&inside[..end], back);
            }
            _ if start == 0 => return Question::Unknown,
            _ => end = start - 1,
        }
    }
}

/// Parses a service lookup, which may select a named port. For example, `web.service.admin.port` selects the port
/// `admin` of the service `web`. `front` and `back` are the labels before and after the `service` keyword.
fn parse_service_with_port<'n>(front: &'n str, back: &'n str) -> Question<'n> {
    let mut labels = back.splitn(3, '.');
    let (port, back) = match (labels.next(), labels.next()) {
        (Some(name), Some("port")) => (Some(name), labels.next().unwrap_or_default()),
        _ => (None, back),
    };
    parse_location_suffix(back, |datacenter| service_question(front, port, datacenter))
}

/// Parses the location suffix: `DATACENTER`, `DATACENTER.dc` as in later Consul versions, or `PEER.peer`.
fn parse_location_suffix<'n>(back: &'n str, form: impl FnOnce(Option<&'n str>) -> Question<'n>) -> Question<'n> {
    if back.is_empty() {
        return form(None);
    }
    if let Some(peer) = back.strip_suffix(".peer") {
        return match form(None) {
            _ if peer.contains('.') => Question::Unknown,
            Question::Service { name, tag, port: None, .. } => Question::OfPeer { peer, name, tag, connect: false },
            Question::Connect { name, .. } => Question::OfPeer { peer, name, tag: None, connect: true },
            _ => Question::Unknown,
        };
    }
    let datacenter = back.strip_suffix(".dc").unwrap_or(back);
    if datacenter.contains('.') { Question::Unknown } else { form(Some(datacenter)) }
}

fn node_question<'n>(name: &'n str, datacenter: Option<&'n str>) -> Question<'n> {
    if name.is_empty() { Question::Unknown } else { Question::Node { name, datacenter } }
}

/// Parses a `connect` lookup. Tags are ignored.
fn mesh_question<'n>(front: &'n str, datacenter: Option<&'n str>) -> Question<'n> {
    let name = front.rsplit('.').next().unwrap_or_default();
    if name.is_empty() { Question::Unknown } else { Question::Connect { name, datacenter } }
}

fn ingress_question<'n>(front: &'n str, datacenter: Option<&'n str>) -> Question<'n> {
    let name = front.rsplit('.').next().unwrap_or_default();
    if name.is_empty() { Question::Unknown } else { Question::Ingress { name, datacenter } }
}

fn prepared_query_question<'n>(name: &'n str, datacenter: Option<&'n str>) -> Question<'n> {
    if name.is_empty() { Question::Unknown } else { Question::Query { name, datacenter } }
}

fn service_question<'n>(front: &'n str, port: Option<&'n str>, datacenter: Option<&'n str>) -> Question<'n> {
    let (before, last) = match front.rsplit_once('.') {
        Some((before, last)) => (Some(before), last),
        None => (None, front),
    };
    if last.is_empty() {
        return Question::Unknown;
    }
    if let (Some(name), Some(tag)) = (before.and_then(|name| name.strip_prefix('_')), last.strip_prefix('_'))
        && !name.contains('.')
    {
        let tag = Some(tag).filter(|tag| *tag != "tcp" && !tag.is_empty());
        return Question::Service { name, tag, port, datacenter };
    }
    Question::Service { name: last, tag: before, port, datacenter }
}

fn parse_address_question(front: &str) -> Question<'_> {
    if front.is_empty() || front.contains('.') {
        return Question::Unknown;
    }
    let hexadecimal = front.bytes().all(|byte| byte.is_ascii_hexdigit());
    let ip = match front.len() {
        8 => u32::from_str_radix(front, 16).ok().map(|bits| IpAddr::V4(Ipv4Addr::from_bits(bits))),
        32 => u128::from_str_radix(front, 16).ok().map(|bits| IpAddr::V6(Ipv6Addr::from_bits(bits))),
        _ => return Question::NoAddress,
    };
    ip.filter(|_| hexadecimal).map_or(Question::Unknown, Question::Address)
}

fn parse_reversed_ipv4(reversed: &str) -> Option<IpAddr> {
    let mut octets = [0_u8; 4];
    let mut labels = reversed.split('.');
    for octet in octets.iter_mut().rev() {
        *octet = labels.next()?.parse().ok()?;
    }
    labels.next().is_none().then_some(IpAddr::V4(octets.into()))
}

fn parse_reversed_ipv6(reversed: &str) -> Option<IpAddr> {
    let mut bits = 0_u128;
    let mut labels = reversed.split('.');
    for nibble in 0..32 {
        let label = labels.next().filter(|label| label.len() == 1)?;
        bits |= u128::from(u8::from_str_radix(label, 16).ok()?) << (4 * nibble);
    }
    labels.next().is_none().then_some(IpAddr::V6(Ipv6Addr::from_bits(bits)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_names_are_parsed_into_the_expected_questions() {
        let config = DnsConfig { alt_domain: "alt.example".to_owned(), ..DnsConfig::default() };
        let node = |name, datacenter| Question::Node { name, datacenter };
        let service = |name, tag, datacenter| Question::Service { name, tag, port: None, datacenter };
        let port = |tag, datacenter| Question::Service { name: "web", tag, port: Some("http"), datacenter };
        let of_peer = |name, tag, connect| Question::OfPeer { peer: "x", name, tag, connect };
        let v4 = |text: &str| Question::Address(text.parse().expect("an address"));
        let reverse = |text: &str| Question::Reverse(Some(text.parse().expect("an address")));
        for (name, kind, expected) in [
            ("n1.node.consul", QueryType::A, node("n1", None)),
            ("n1.node.dc1.consul", QueryType::A, node("n1", Some("dc1"))),
            ("n1.node.dc1.dc.consul", QueryType::A, node("n1", Some("dc1"))),
            ("n1.node.alt.example", QueryType::A, node("n1", None)),
            ("foo.bar.node.consul", QueryType::A, node("foo.bar", None)),
            ("a.service.node.consul", QueryType::A, node("a.service", None)),
            ("node.consul", QueryType::A, Question::Unknown),
            ("n1.node.dc1.foo.consul", QueryType::A, Question::Unknown),
            ("web.service.consul", QueryType::A, service("web", None, None)),
            ("v1.web.service.dc2.consul", QueryType::A, service("web", Some("v1"), Some("dc2"))),
            ("a.b.web.service.consul", QueryType::A, service("web", Some("a.b"), None)),
            ("_web._tcp.service.consul", QueryType::A, service("web", None, None)),
            ("_web._v1.service.consul", QueryType::Srv, service("web", Some("v1"), None)),
            ("_web._tcp.consul", QueryType::Srv, service("web", None, None)),
            ("_web._v1.dc1.consul", QueryType::Srv, service("web", Some("v1"), Some("dc1"))),
            ("_web._tcp.consul", QueryType::A, Question::Unknown),
            ("_web.service.consul", QueryType::Srv, service("_web", None, None)),
            ("web.service.http.port.consul", QueryType::Srv, port(None, None)),
            ("v1.web.service.http.port.dc2.dc.consul", QueryType::A, port(Some("v1"), Some("dc2"))),
            ("_web._tcp.http.port.consul", QueryType::Srv, port(None, None)),
            ("web.service.port.consul", QueryType::A, service("web", None, Some("port"))),
            ("web.service.http.port.x.peer.consul", QueryType::Srv, Question::Unknown),
            ("service.consul", QueryType::A, Question::Unknown),
            ("consul", QueryType::A, Question::Unknown),
            ("a.b.c.consul", QueryType::A, Question::Unknown),
            ("x.y.query.consul", QueryType::A, Question::Query { name: "x.y", datacenter: None }),
            ("v1.x.connect.dc2.consul", QueryType::A, Question::Connect { name: "x", datacenter: Some("dc2") }),
            ("connect.consul", QueryType::A, Question::Unknown),
            ("v1.web.service.x.peer.consul", QueryType::A, of_peer("web", Some("v1"), false)),
            ("_web._tcp.service.x.peer.consul", QueryType::Srv, of_peer("web", None, false)),
            ("web.connect.x.peer.consul", QueryType::A, of_peer("web", None, true)),
            ("n1.node.x.peer.consul", QueryType::A, Question::Unknown),
            ("web.service.x.y.peer.consul", QueryType::A, Question::Unknown),
            ("web.service.peer.consul", QueryType::A, service("web", None, Some("peer"))),
            ("0a090001.addr.consul", QueryType::A, v4("10.9.0.1")),
            ("0a090001.addr.dc9.consul", QueryType::A, v4("10.9.0.1")),
            ("fd000000000000000000000000000001.addr.consul", QueryType::A, v4("fd00::1")),
            ("gg000000.addr.consul", QueryType::A, Question::Unknown),
            ("+a000000.addr.consul", QueryType::A, Question::Unknown),
            ("zz.addr.consul", QueryType::A, Question::NoAddress),
            ("x.0a090001.addr.consul", QueryType::A, Question::Unknown),
            ("1.0.1.10.in-addr.arpa", QueryType::Other, reverse("10.1.0.1")),
            ("1.10.in-addr.arpa", QueryType::Other, Question::Reverse(None)),
            ("in-addr.arpa", QueryType::Other, Question::Reverse(None)),
            ("example.org", QueryType::A, Question::Foreign),
            ("xconsul", QueryType::A, Question::Foreign),
            ("", QueryType::Ns, Question::Foreign),
        ] {
            assert_eq!(parse(name, kind, &config), expected, "{name}");
        }
    }

    #[test]
    fn reversed_ipv6_addresses_are_read_nibble_by_nibble() {
        let name = format!("9.9{}.d.f.ip6.arpa", ".0".repeat(28));
        assert_eq!(
            parse(&name, QueryType::Other, &DnsConfig::default()),
            Question::Reverse(Some("fd00::99".parse().expect("an address")))
        );
    }
}
