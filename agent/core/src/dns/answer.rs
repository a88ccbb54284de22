//! Answers a question from a state snapshot.
//!
//! The functions are pure: the same view gives the same answer. An answer may point to names outside the domain, which
//! only recursors can resolve. [`Answer::unresolved`] lists those names. To add their records to the answer, call the
//! function again with the records in [`View::resolved`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::config::DnsConfig;
use super::name::{Question, parse, strip_domain};
use super::record::{Answer, Kind, Owner, Record, RecordData, ResponseCode};
use super::service;
use super::trim::SizeLimit;
use crate::acl::{Access, Permissions, Resource};
use crate::state::State;
use crate::state::tables::Node;

/// The maximum length of a chain of in-domain names that is followed to build an answer.
const CNAME_DEPTH_MAX: usize = 3;

/// The maximum number of name servers listed.
const NAME_SERVERS_MAX: usize = 3;

/// The inputs of an answer, other than the question.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The catalog.
    pub state: &'a State,
    /// The operator's policy.
    pub config: &'a DnsConfig,
    /// The catalog's datacenter.
    pub datacenter: &'a str,
    /// Seconds since the Unix epoch: the serial number of the SOA record.
    pub unix_s: u32,
    /// The seed for shuffling instances.
    pub seed: u64,
    /// The recursors' records for names outside the domain, keyed by lowercase name.
    pub resolved: &'a BTreeMap<String, Vec<Record>>,
    /// The permissions that filter results; `None` allows everything.
    pub rights: Option<&'a Permissions>,
}

impl View<'_> {
    /// Whether the client is authorized to read a node or service.
    pub(super) fn can_read(&self, resource: Resource<'_>) -> bool {
        self.rights.is_none_or(|rights| rights.allows(Access::Read, resource))
    }
}

/// The parameters and limits of one lookup.
#[derive(Clone, Copy)]
pub(super) struct LookupScope {
    /// The requested record type.
    pub kind: Kind,
    /// The number of names that were followed to reach this lookup.
    pub depth: usize,
    /// The maximum number of service records needed.
    pub answers_max: usize,
}

/// The decision on how to handle a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Respond with this answer.
    Answer(Answer),
    /// Forward to the recursors, or refuse if there are none.
    Recurse,
    /// A reverse lookup with no local match. Forward to the recursors.
    RecurseReverse {
        /// The answer to use if there are no recursors.
        otherwise: Answer,
    },
    /// Forward to another datacenter.
    Remote {
        /// The datacenter name.
        datacenter: String,
        /// The answer to use if the datacenter is unknown.
        otherwise: Answer,
    },
}

/// Answers the question for `name`, which must be lowercase and have no trailing dot.
pub fn answer(view: &View<'_>, name: &str, kind: Kind) -> Decision {
    answer_with_size_limit(view, name, kind, SizeLimit::tcp())
}

/// Answers a question as [`answer`] does, for a client with a size limit. Does not build the records that
/// [`super::trim::trim`] would certainly drop.
pub fn answer_with_size_limit(view: &View<'_>, name: &str, kind: Kind, limit: SizeLimit) -> Decision {
    // Build one record more than can fit, so that `trim` detects that the answer is incomplete.
    let scope = LookupScope { kind, depth: 0, answers_max: limit.records_max() + 1 };
    let question = parse(name, kind, view.config);
    if question == Question::Foreign {
        return Decision::Recurse;
    }
    if let Question::Reverse(ip) = question {
        return reverse_lookup_answer(view, ip, kind)
            .map_or_else(|| Decision::RecurseReverse { otherwise: nxdomain(view) }, Decision::Answer);
    }
    if let Question::Node { datacenter: Some(named), .. }
    | Question::Service { datacenter: Some(named), .. }
    | Question::Connect { datacenter: Some(named), .. }
    | Question::Ingress { datacenter: Some(named), .. }
    | Question::Query { datacenter: Some(named), .. } = question
        && !is_local_datacenter(view, Some(named))
        && !matches!(kind, Kind::Axfr | Kind::Soa | Kind::Ns)
    {
        let mut otherwise = nxdomain(view);
        rewrite_to_alt_domain(view.config, name, &mut otherwise);
        return Decision::Remote { datacenter: named.to_owned(), otherwise };
    }
    let mut answer = match kind {
        Kind::Axfr => Answer::empty(ResponseCode::NotImp),
        Kind::Soa => soa_answer(view),
        Kind::Ns => name_server_answer(view),
        Kind::A | Kind::Aaaa | Kind::Any | Kind::Srv | Kind::Txt | Kind::Other => lookup(view, question, scope),
    };
    rewrite_to_alt_domain(view.config, name, &mut answer);
    Decision::Answer(answer)
}

/// If `name` is in the alternate domain, gives each record that is named after the main domain the alternate domain as
/// its owner name. Resolvers reject records that are not in the question's domain.
pub(super) fn rewrite_to_alt_domain(config: &DnsConfig, name: &str, answer: &mut Answer) {
    let (main, second) = (&config.domain, &config.alt_domain);
    if strip_domain(name, main).is_some() || strip_domain(name, second).is_none() {
        return;
    }
    for record in answer.answers.iter_mut().chain(&mut answer.authorities) {
        if matches!(&record.owner, Owner::Name(owner) if owner == main) {
            record.owner = Owner::Name(second.clone());
        }
    }
}

fn lookup(view: &View<'_>, question: Question<'_>, scope: LookupScope) -> Answer {
    let LookupScope { kind, depth, .. } = scope;
    match question {
        Question::Node { name, datacenter } if is_local_datacenter(view, datacenter) => {
            node_answer(view, name, kind, depth)
        }
        Question::Service { name, tag, port: Some(port), datacenter } if is_local_datacenter(view, datacenter) => {
            service::named_port_answer(view, name, tag, port, scope)
        }
        Question::Service { name, tag, port: None, datacenter } if is_local_datacenter(view, datacenter) => {
            service::answer(view, name, tag, scope)
        }
        Question::Connect { name, datacenter } if is_local_datacenter(view, datacenter) => {
            service::connect_answer(view, name, scope)
        }
        Question::Ingress { name, datacenter } if is_local_datacenter(view, datacenter) => {
            service::ingress_answer(view, name, scope)
        }
        Question::Query { name, datacenter } if is_local_datacenter(view, datacenter) => {
            service::prepared_query_answer(view, name, scope)
        }
        Question::OfPeer { peer, name, tag, connect } if depth == 0 => {
            service::peer_service_answer(view, peer, (name, tag), connect)
        }
        Question::Address(ip) => {
            let mut answer = Answer::empty(ResponseCode::NoError);
            answer.answers.push(record_for_queried_name(view.config.node_ttl_s, RecordData::address(ip)));
            answer
        }
        Question::NoAddress => Answer::empty(ResponseCode::NoError),
        Question::Node { .. }
        | Question::Service { .. }
        | Question::Connect { .. }
        | Question::Ingress { .. }
        | Question::Query { .. }
        | Question::OfPeer { .. }
        | Question::Reverse(_)
        | Question::Unknown
        | Question::Foreign => nxdomain(view),
    }
}

/// Whether a question is for the local datacenter.
pub(super) fn is_local_datacenter(view: &View<'_>, datacenter: Option<&str>) -> bool {
    datacenter.is_none_or(|named| named.eq_ignore_ascii_case(view.datacenter))
}

/// Returns a record whose owner is the queried name.
pub(super) fn record_for_queried_name(ttl_s: u32, data: RecordData) -> Record {
    Record { owner: Owner::Question, ttl_s, data }
}

/// Returns an NXDOMAIN answer.
pub(super) fn nxdomain(view: &View<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NxDomain);
    answer.authorities.push(soa_record(view));
    answer
}

pub(super) fn soa_record(view: &View<'_>) -> Record {
    let domain = &view.config.domain;
    let timers = view.config.soa;
    let data = RecordData::Soa {
        primary: format!("ns.{domain}"),
        mailbox: format!("hostmaster.{domain}"),
        serial: view.unix_s,
        timers_s: [timers.refresh_s, timers.retry_s, timers.expire_s, timers.min_ttl_s],
    };
    Record { owner: Owner::Name(domain.clone()), ttl_s: timers.min_ttl_s, data }
}

fn soa_answer(view: &View<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NoError);
    let servers = name_server_answer(view);
    answer.answers.push(soa_record(view));
    answer.authorities = servers.answers;
    answer.additionals = servers.additionals;
    answer
}

fn name_server_answer(view: &View<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NoError);
    let ttl_s = view.config.node_ttl_s;
    for instance in service::healthy_instances(view, "consul", None).take(NAME_SERVERS_MAX) {
        let name = node_dns_name(view, &instance.node);
        let owner = Owner::Name(view.config.domain.clone());
        answer.answers.push(Record { owner, ttl_s, data: RecordData::Ns(name.clone()) });
        if let Ok(ip) = instance.node.address.parse::<IpAddr>() {
            answer.additionals.push(Record { owner: Owner::Name(name), ttl_s, data: RecordData::address(ip) });
        }
    }
    answer
}

/// The full name of a node, always in the main domain.
pub(super) fn node_dns_name(view: &View<'_>, node: &Node) -> String {
    format!("{}.node.{}.{}", node.name, view.datacenter, view.config.domain)
}

fn node_answer(view: &View<'_>, name: &str, kind: Kind, depth: usize) -> Answer {
    let node = view.state.node(name).value.filter(|node| view.can_read(Resource::Node(&node.name)));
    let Some(mut node) = node else { return nxdomain(view) };
    if view.config.wan_addresses {
        node = node.at_wan_address();
    }
    let mut answer = Answer::empty(ResponseCode::NoError);
    if !matches!(kind, Kind::A | Kind::Aaaa | Kind::Any | Kind::Txt) {
        return answer;
    }
    let ttl_s = view.config.node_ttl_s;
    match node.address.parse::<IpAddr>() {
        Ok(ip) => {
            let wanted = if ip.is_ipv4() { Kind::A } else { Kind::Aaaa };
            if kind == wanted || kind == Kind::Any {
                answer.answers.push(record_for_queried_name(ttl_s, RecordData::address(ip)));
            }
        }
        Err(_) if kind != Kind::Txt => {
            answer.answers.push(record_for_queried_name(
                ttl_s,
                RecordData::Cname(without_trailing_dot(&node.address).to_owned()),
            ));
            let records = resolve_target(view, &node.address, depth, &mut answer.unresolved);
            answer.answers.extend(records);
        }
        Err(_) => {}
    }
    match kind {
        Kind::Txt | Kind::Any => answer.answers.extend(metadata_txt_records(&node, &Owner::Question, ttl_s)),
        _ if view.config.node_meta_txt => {
            answer.additionals.extend(metadata_txt_records(&node, &Owner::Question, ttl_s));
        }
        _ => {}
    }
    answer
}

/// Returns a node's metadata as TXT records. RFC 1464 reserves the first `=` as the separator.
pub(super) fn metadata_txt_records(node: &Node, owner: &Owner, ttl_s: u32) -> impl Iterator<Item = Record> {
    node.meta.iter().map(move |(key, value)| {
        let text = if key.to_ascii_lowercase().starts_with("rfc1035-") {
            value.clone()
        } else {
            format!("{}={value}", key.replace('`', "``").replace('=', "`="))
        };
        Record { owner: owner.clone(), ttl_s, data: RecordData::Txt(text) }
    })
}

pub(super) fn without_trailing_dot(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}

/// Resolves a host name that an answer points to: locally if it is in a served domain, otherwise from the recursors'
/// records.
pub(super) fn resolve_target(view: &View<'_>, target: &str, depth: usize, unresolved: &mut Vec<String>) -> Vec<Record> {
    let target = without_trailing_dot(target);
    let folded = target.to_ascii_lowercase();
    let ours = [&view.config.domain, &view.config.alt_domain]
        .into_iter()
        .any(|domain| strip_domain(&folded, domain).is_some());
    if ours {
        if depth >= CNAME_DEPTH_MAX {
            return Vec::new();
        }
        let scope = LookupScope { kind: Kind::Any, depth: depth + 1, answers_max: usize::MAX };
        let found = lookup(view, parse(&folded, Kind::Any, view.config), scope);
        for name in found.unresolved {
            add_unresolved(unresolved, name);
        }
        let points = found.answers.into_iter().filter(|record| !matches!(record.data, RecordData::Txt(_)));
        return points.map(|record| with_explicit_owner(record, target)).collect();
    }
    match view.resolved.get(&folded) {
        Some(records) => records.iter().cloned().map(|record| with_explicit_owner(record, target)).collect(),
        None => {
            add_unresolved(unresolved, folded);
            Vec::new()
        }
    }
}

fn add_unresolved(unresolved: &mut Vec<String>, name: String) {
    if !unresolved.contains(&name) {
        unresolved.push(name);
    }
}

/// Makes `asked` the explicit owner name of a record from a nested lookup, unless the record already has an explicit
/// owner. Otherwise the record would appear to belong to the name in the outer question.
fn with_explicit_owner(record: Record, asked: &str) -> Record {
    match record.owner {
        Owner::Question => Record { owner: Owner::Name(asked.to_owned()), ..record },
        Owner::Name(_) => record,
    }
}

/// Answers a reverse lookup with the first node, in name order, that has the address `ip`. If no node has that address,
/// uses the first service that has it.
fn reverse_lookup_answer(view: &View<'_>, ip: Option<IpAddr>, kind: Kind) -> Option<Answer> {
    let ip = ip?;
    let same = |address: &str| address.parse::<IpAddr>() == Ok(ip);
    let mut nodes = view.state.nodes.values();
    let node = nodes.find(|node| same(&node.address) && view.can_read(Resource::Node(&node.name)));
    let name = node.map(|node| node_dns_name(view, node)).or_else(|| {
        let mut services = view.state.services.values();
        let service = services.find(|service| {
            same(&service.address)
                && view.can_read(Resource::Service(&service.name))
                && view.can_read(Resource::Node(&service.node))
        })?;
        Some(format!("{}.service.{}.{}", service.name, view.datacenter, view.config.domain))
    })?;
    let mut answer = Answer::empty(ResponseCode::NoError);
    answer.answers.push(record_for_queried_name(0, RecordData::Ptr(name)));
    if kind == Kind::Soa {
        answer.authorities.push(soa_record(view));
    }
    Some(answer)
}
