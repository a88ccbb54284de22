//! Answers a question from a state snapshot.
//!
//! The functions are pure: the same inputs give the same answer. An answer may point to names outside the domain, which
//! only recursors can resolve. [`Answer::unresolved`] lists those names. To add their records to the answer, call the
//! function again with the records in [`AnswerInputs::resolved`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use agent_core::acl::{Access, Permissions, Resource};
use agent_core::state::State;
use agent_core::state::tables::Node;

use super::addresses::{Addresses, LAN_TAGS, matches_address_type};
use super::config::DnsConfig;
use super::name::{Question, config_for_name, parse, strip_domain};
use super::record::{Answer, OwnerName, QueryType, Record, RecordData, ResponseCode};
use super::service;
use super::trim::SizeLimit;

/// The maximum depth of nested lookups for one answer. A lookup is nested when a CNAME or SRV record points to another
/// name in this server's own domains.
const CNAME_DEPTH_MAX: usize = 3;

/// The maximum number of name servers listed.
const NAME_SERVERS_MAX: usize = 3;

/// The inputs of an answer, other than the question.
#[derive(Clone, Copy, Debug)]
pub struct AnswerInputs<'a> {
    /// The catalog.
    pub state: &'a State,
    /// The DNS settings.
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

impl AnswerInputs<'_> {
    /// Whether the client is authorized to read a node or service.
    pub(super) fn can_read(&self, resource: Resource<'_>) -> bool {
        self.rights.is_none_or(|rights| rights.allows(Access::Read, resource))
    }

    fn can_read_nothing(&self) -> bool {
        self.rights.is_some_and(|rights| {
            !rights.reads_any(|name| Resource::Service(name)) && !rights.reads_any(|name| Resource::Node(name))
        })
    }
}

/// The parameters and limits of one lookup.
#[derive(Clone, Copy)]
pub(super) struct LookupParameters {
    /// The requested record type.
    pub kind: QueryType,
    /// The nesting depth: the number of CNAME or SRV targets that were followed to reach this lookup.
    pub depth: usize,
    /// The maximum number of service records needed.
    pub answers_max: usize,
}

/// The decision on how to handle a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerDecision {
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
        /// The NXDOMAIN answer to send if this agent does not know `datacenter`.
        otherwise: Answer,
    },
}

/// Answers the question for `name`, which must be lowercase and have no trailing dot.
pub fn answer_question(view: &AnswerInputs<'_>, name: &str, kind: QueryType) -> AnswerDecision {
    answer_with_size_limit(view, name, kind, SizeLimit::tcp())
}

/// Answers a question as [`answer_question`] does, for a client with a size limit. Does not build the records that
/// [`super::trim::trim`] would certainly drop.
pub fn answer_with_size_limit(
    view: &AnswerInputs<'_>,
    name: &str,
    kind: QueryType,
    limit: SizeLimit,
) -> AnswerDecision {
    let config = config_for_name(name, view.config);
    let view = &AnswerInputs { config: &config, ..*view };
    // Build one record more than can fit, so that `trim` detects that the answer is incomplete.
    let scope = LookupParameters { kind, depth: 0, answers_max: limit.records_max() + 1 };
    let question = parse(name, kind, view.config);
    if question == Question::Foreign {
        return AnswerDecision::Recurse;
    }
    if let Question::Reverse(ip) = question {
        return reverse_lookup_answer(view, ip, kind)
            .map_or_else(|| AnswerDecision::RecurseReverse { otherwise: nxdomain(view) }, AnswerDecision::Answer);
    }
    if let Question::Node { datacenter: Some(named), .. }
    | Question::Service { datacenter: Some(named), .. }
    | Question::Connect { datacenter: Some(named), .. }
    | Question::Ingress { datacenter: Some(named), .. }
    | Question::Query { datacenter: Some(named), .. } = question
        && !is_local_datacenter(view, Some(named))
        && !matches!(kind, QueryType::Axfr | QueryType::Soa | QueryType::Ns)
    {
        return AnswerDecision::Remote { datacenter: named.to_owned(), otherwise: nxdomain(view) };
    }
    AnswerDecision::Answer(match kind {
        QueryType::Axfr => Answer::empty(ResponseCode::NotImp),
        QueryType::Soa => answer_soa_question(view),
        QueryType::Ns => answer_ns_question(view),
        QueryType::A | QueryType::Aaaa | QueryType::Any | QueryType::Srv | QueryType::Txt | QueryType::Other => {
            let needs_permissions = matches!(
                question,
                Question::Node { .. } | Question::Service { .. } | Question::Connect { .. } | Question::Ingress { .. }
            );
            let answer = lookup(view, question, scope);
            // NXDOMAIN would claim that the name does not exist, which this token cannot tell.
            match answer.code == ResponseCode::NxDomain && needs_permissions && view.can_read_nothing() {
                true => Answer::empty(ResponseCode::Refused),
                false => answer,
            }
        }
    })
}

fn lookup(view: &AnswerInputs<'_>, question: Question<'_>, scope: LookupParameters) -> Answer {
    let LookupParameters { kind, depth, .. } = scope;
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
            service::mesh_answer(view, name, scope)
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
            let is_asked = kind != QueryType::Txt && matches_address_type(kind, ip);
            let section = if is_asked { &mut answer.answers } else { &mut answer.additionals };
            section.push(record_for_queried_name(view.config.node_ttl_s, RecordData::address(ip)));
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
pub(super) fn is_local_datacenter(view: &AnswerInputs<'_>, datacenter: Option<&str>) -> bool {
    datacenter.is_none_or(|named| named.eq_ignore_ascii_case(view.datacenter))
}

/// Returns a record whose owner is the queried name.
pub(super) fn record_for_queried_name(ttl_s: u32, data: RecordData) -> Record {
    Record { owner: OwnerName::Question, ttl_s, data }
}

/// Returns an NXDOMAIN answer.
pub(super) fn nxdomain(view: &AnswerInputs<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NxDomain);
    answer.authorities.push(soa_record(view));
    answer
}

pub(super) fn soa_record(view: &AnswerInputs<'_>) -> Record {
    let domain = &view.config.domain;
    let timers = view.config.soa;
    let data = RecordData::Soa {
        primary: format!("ns.{domain}"),
        mailbox: format!("hostmaster.{domain}"),
        serial: view.unix_s,
        timers_s: [timers.refresh_s, timers.retry_s, timers.expire_s, timers.min_ttl_s],
    };
    Record { owner: OwnerName::Name(domain.clone()), ttl_s: timers.min_ttl_s, data }
}

fn answer_soa_question(view: &AnswerInputs<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NoError);
    let servers = answer_ns_question(view);
    answer.answers.push(soa_record(view));
    answer.authorities = servers.answers;
    answer.additionals = servers.additionals;
    answer
}

fn answer_ns_question(view: &AnswerInputs<'_>) -> Answer {
    let mut answer = Answer::empty(ResponseCode::NoError);
    let ttl_s = view.config.node_ttl_s;
    for instance in service::healthy_instances(view, "consul", None).take(NAME_SERVERS_MAX) {
        let name = node_dns_name(view, &instance.node);
        let owner = OwnerName::Name(view.config.domain.clone());
        answer.answers.push(Record { owner, ttl_s, data: RecordData::Ns(name) });
        answer.additionals.extend(node_address_records(view, &instance.node, ttl_s));
    }
    answer
}

/// The A and AAAA records of a node, for the additional section.
pub(super) fn node_address_records(view: &AnswerInputs<'_>, node: &Node, ttl_s: u32) -> Vec<Record> {
    let record =
        |ip| Record { owner: OwnerName::Name(node_dns_name(view, node)), ttl_s, data: RecordData::address(ip) };
    Addresses::of_node(view.config, node).ips(QueryType::Any).map(record).collect()
}

/// The full name of a node.
pub(super) fn node_dns_name(view: &AnswerInputs<'_>, node: &Node) -> String {
    format!("{}.node.{}.{}", node.name, view.datacenter, view.config.domain)
}

fn node_answer(view: &AnswerInputs<'_>, name: &str, kind: QueryType, depth: usize) -> Answer {
    let node = view.state.node(name).value.filter(|node| view.can_read(Resource::Node(&node.name)));
    let Some(node) = node else { return nxdomain(view) };
    let mut answer = Answer::empty(ResponseCode::NoError);
    if !matches!(kind, QueryType::A | QueryType::Aaaa | QueryType::Any | QueryType::Txt) {
        return answer;
    }
    let ttl_s = view.config.node_ttl_s;
    if kind != QueryType::Txt {
        let addresses = Addresses::of_node(view.config, &node);
        answer.answers.extend(addresses.ips(kind).map(|ip| record_for_queried_name(ttl_s, RecordData::address(ip))));
        if let Some(host) = addresses.host_name().filter(|_| answer.answers.is_empty()) {
            answer
                .answers
                .push(record_for_queried_name(ttl_s, RecordData::Cname(without_trailing_dot(host).to_owned())));
            let records = resolve_target(view, host, kind, depth, &mut answer.unresolved);
            answer.answers.extend(records);
        }
    }
    match kind {
        QueryType::Txt | QueryType::Any => {
            answer.answers.extend(metadata_txt_records(&node, &OwnerName::Question, ttl_s))
        }
        _ if view.config.node_meta_txt => {
            answer.additionals.extend(metadata_txt_records(&node, &OwnerName::Question, ttl_s));
        }
        _ => {}
    }
    answer
}

/// Returns a node's metadata as TXT records. RFC 1464 reserves the first `=` as the separator.
pub(super) fn metadata_txt_records(node: &Node, owner: &OwnerName, ttl_s: u32) -> impl Iterator<Item = Record> {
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
pub(super) fn resolve_target(
    view: &AnswerInputs<'_>,
    target: &str,
    kind: QueryType,
    depth: usize,
    unresolved: &mut Vec<String>,
) -> Vec<Record> {
    let target = without_trailing_dot(target);
    let folded = target.to_ascii_lowercase();
    let ours = [&view.config.domain, &view.config.alt_domain]
        .into_iter()
        .any(|domain| strip_domain(&folded, domain).is_some());
    if ours {
        if depth >= CNAME_DEPTH_MAX {
            return Vec::new();
        }
        let kind = if matches!(kind, QueryType::A | QueryType::Aaaa) { kind } else { QueryType::Any };
        let scope = LookupParameters { kind, depth: depth + 1, answers_max: usize::MAX };
        let found = lookup(view, parse(&folded, QueryType::Any, view.config), scope);
        for name in found.unresolved {
            add_unresolved_name(unresolved, name);
        }
        let points = found.answers.into_iter().filter(|record| !matches!(record.data, RecordData::Txt(_)));
        return points.map(|record| with_owner_name(record, target)).collect();
    }
    match view.resolved.get(&folded) {
        Some(records) => records.iter().cloned().map(|record| with_owner_name(record, target)).collect(),
        None => {
            add_unresolved_name(unresolved, folded);
            Vec::new()
        }
    }
}

fn add_unresolved_name(unresolved: &mut Vec<String>, name: String) {
    if !unresolved.contains(&name) {
        unresolved.push(name);
    }
}

/// Prepares a record from a nested lookup, such as that of a CNAME's target, for use in the final answer. `asked` is
/// the name that the nested lookup was for.
///
/// A record's owner can be `OwnerName::Question`, which means "the name in the question". In the final answer, that
/// would be the client's question instead of `asked`. This function therefore replaces it with `asked`. Any other owner
/// is unchanged.
fn with_owner_name(record: Record, asked: &str) -> Record {
    match record.owner {
        OwnerName::Question => Record { owner: OwnerName::Name(asked.to_owned()), ..record },
        OwnerName::Name(_) => record,
    }
}

/// Answers a reverse lookup with the first node, in name order, that has the address `ip`. If no node has that address,
/// uses the first service that has it.
fn reverse_lookup_answer(view: &AnswerInputs<'_>, ip: Option<IpAddr>, kind: QueryType) -> Option<Answer> {
    let ip = ip?;
    let same = |address: &str| address.parse::<IpAddr>() == Ok(ip);
    let mut nodes = view.state.nodes.values();
    let node = nodes.find(|node| {
        let tagged = LAN_TAGS.iter().filter_map(|tag| node.tagged_addresses.get(*tag));
        tagged.chain([&node.address]).any(|address| same(address)) && view.can_read(Resource::Node(&node.name))
    });
    let name = node.map(|node| node_dns_name(view, node)).or_else(|| {
        let mut services = view.state.services.values();
        let service = services.find(|service| {
            let tagged = LAN_TAGS.iter().filter_map(|tag| Some(&service.tagged_addresses.get(*tag)?.address));
            tagged.chain([&service.address]).any(|address| same(address))
                && view.can_read(Resource::Service(&service.name))
                && view.can_read(Resource::Node(&service.node))
        })?;
        Some(format!("{}.service.{}.{}", service.name, view.datacenter, view.config.domain))
    })?;
    let mut answer = Answer::empty(ResponseCode::NoError);
    answer.answers.push(record_for_queried_name(0, RecordData::Ptr(name)));
    if kind == QueryType::Soa {
        answer.authorities.push(soa_record(view));
    }
    Some(answer)
}
