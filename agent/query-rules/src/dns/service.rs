//! Service lookups: selects and orders healthy instances, and builds their records.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use agent_core::acl::resolve::{TokenResolutionContext, resolve};
use agent_core::acl::{Permissions, Resource};
use agent_core::split_mix::shuffle;
use agent_core::state::catalog::{HealthInstance, has_all_tags};
use agent_core::state::tables::{Status, fold_case};
use agent_mesh_rules::gateway::GatewayLinks;
use agent_mesh_rules::instances::MeshInstances;

use super::addresses::Addresses;
use super::answer::{
    AnswerInputs, LookupParameters, metadata_txt_records, node_address_records, node_dns_name, nxdomain,
    record_for_queried_name, resolve_target, soa_record, without_trailing_dot,
};
use super::lazy_shuffle::in_random_order;
use super::record::{Answer, OwnerName, QueryType, Record, RecordData, ResponseCode};
use crate::prepared::{Failover, Query, ServiceQuery};

/// The longest label that a DNS name can have.
const LABEL_BYTES_MAX: usize = 63;

/// Builds the answer for the service `name`, from at most `scope.answers_max` instances.
pub(super) fn answer(view: &AnswerInputs<'_>, name: &str, tag: Option<&str>, scope: LookupParameters) -> Answer {
    answer_from_instances(view, healthy_instances(view, name, tag), view.config.service_ttl_s(name), scope)
}

/// The answer for one port of a multi-port service. Instances without that port are omitted.
pub(super) fn named_port_answer(
    view: &AnswerInputs<'_>,
    name: &str,
    tag: Option<&str>,
    port_name: &str,
    scope: LookupParameters,
) -> Answer {
    let instances = healthy_instances(view, name, tag).filter_map(|instance| {
        let number = instance.service.named_port(port_name)?;
        let mut instance = instance.clone();
        Arc::make_mut(&mut instance.service).port = number;
        Some(instance)
    });
    answer_from_instances(view, instances, view.config.service_ttl_s(name), scope)
}

/// Answers with a service's mesh-capable instances.
pub(super) fn mesh_answer(view: &AnswerInputs<'_>, name: &str, scope: LookupParameters) -> Answer {
    answer_with_proxy_instances(view, name, view.state.mesh_instances(name), scope)
}

/// Answers with a service's ingress gateways.
pub(super) fn ingress_answer(view: &AnswerInputs<'_>, name: &str, scope: LookupParameters) -> Answer {
    answer_with_proxy_instances(view, name, view.state.ingress_instances(name), scope)
}

/// Answers with the given proxies or gateways of a service.
fn answer_with_proxy_instances(
    view: &AnswerInputs<'_>,
    name: &str,
    mut instances: Vec<HealthInstance>,
    scope: LookupParameters,
) -> Answer {
    if !view.can_read(Resource::Service(name)) {
        return nxdomain(view);
    }
    instances.retain(|instance| is_healthy(view, instance));
    answer_from_instances(view, visible_instances(view, instances), view.config.service_ttl_s(name), scope)
}

/// Answers a prepared query.
pub(super) fn prepared_query_answer(view: &AnswerInputs<'_>, name: &str, scope: LookupParameters) -> Answer {
    let Ok(Some(query)) = Query::find(view.state, name) else { return nxdomain(view) };
    let Some(rights) = stored_token_permissions(view, &query.token) else { return nxdomain(view) };
    let view = &AnswerInputs { rights: rights.as_ref().or(view.rights), ..*view };
    let instances = visible_instances(view, query.instances(view.state));
    let mut answer = answer_from_instances(view, &instances, query_ttl_s(view, &query), scope);
    if instances.is_empty() && query.has_failover_targets() {
        answer.failover = Some(Box::new(query));
    }
    answer
}

/// Answers a lookup of a peer's service. The instances are not stored locally, so the lookup is forwarded in the same
/// way as a prepared query that fails over to the peer.
pub(super) fn peer_service_answer(
    view: &AnswerInputs<'_>,
    peer: &str,
    (name, tag): (&str, Option<&str>),
    connect: bool,
) -> Answer {
    let mut answer = nxdomain(view);
    if view.can_read(Resource::Service(name)) {
        let wanted = ServiceQuery {
            service: name.to_owned(),
            failover: Failover { peer: peer.to_owned(), ..Failover::default() },
            only_passing: view.config.only_passing,
            tags: tag.map(|tag| vec![tag.to_owned()]),
            connect,
            ..ServiceQuery::default()
        };
        answer.failover = Some(Box::new(Query { service: wanted, ..Query::default() }));
    }
    answer
}

/// Answers a prepared query with instances from another datacenter. `view` describes that datacenter.
#[must_use]
pub fn remote_query_answer(
    view: &AnswerInputs<'_>,
    query: &Query,
    kind: QueryType,
    instances: Vec<HealthInstance>,
) -> Answer {
    answer_from_instances(
        view,
        visible_instances(view, instances),
        query_ttl_s(view, query),
        LookupParameters { kind, depth: 0, answers_max: usize::MAX },
    )
}

fn query_ttl_s(view: &AnswerInputs<'_>, query: &Query) -> u32 {
    query.ttl_s().unwrap_or_else(|| view.config.service_ttl_s(&query.service.service))
}

/// Returns the permissions of `token`, which is stored in a prepared query. These permissions override the client's.
/// Returns `Some(None)` if the client's own permissions apply, and `None` if the token is unknown.
fn stored_token_permissions(view: &AnswerInputs<'_>, token: &str) -> Option<Option<Permissions>> {
    let Some(asker) = view.rights.filter(|asker| !token.is_empty() && !asker.is_intersection()) else {
        return Some(None);
    };
    let place = TokenResolutionContext { datacenter: view.datacenter.to_owned(), default: asker.default_policy() };
    let resolved = resolve(view.state, token, u64::from(view.unix_s) * 1000, &place)?;
    Some(Some(resolved.rights))
}

fn answer_from_instances(
    view: &AnswerInputs<'_>,
    instances: impl IntoIterator<Item: Borrow<HealthInstance>>,
    ttl_s: u32,
    scope: LookupParameters,
) -> Answer {
    let mut instances = instances.into_iter().peekable();
    if instances.peek().is_none() {
        return nxdomain(view);
    }
    let mut answer = Answer::empty(ResponseCode::NoError);
    answer.trims = true;
    match scope.kind {
        QueryType::Srv => add_srv_records(view, instances, ttl_s, scope, &mut answer),
        QueryType::A
        | QueryType::Aaaa
        | QueryType::Any
        | QueryType::Txt
        | QueryType::Ns
        | QueryType::Soa
        | QueryType::Axfr
        | QueryType::Other => {
            add_address_records(view, instances, ttl_s, scope, &mut answer);
        }
    }
    if answer.answers.is_empty() {
        answer.authorities.push(soa_record(view));
    }
    answer
}

/// Returns the healthy instances of the service `name` that have `tag` and that the client may read, shuffled with
/// `view.seed`. Each instance is examined only when the caller consumes it.
pub(super) fn healthy_instances<'a>(
    view: &'a AnswerInputs<'_>,
    name: &str,
    tag: Option<&str>,
) -> impl Iterator<Item = &'a HealthInstance> {
    let tags: Vec<String> = tag.map(str::to_owned).into_iter().collect();
    let instances = view.state.instances(&fold_case(name)).map(|instances| instances.iter().collect::<Vec<_>>());
    let shuffled = in_random_order(instances.unwrap_or_default(), view.seed);
    shuffled.map(Arc::as_ref).filter(move |instance| is_eligible_for_answer(view, instance, &tags))
}

/// Whether an instance is in the answer to a question with these tags.
pub(super) fn is_eligible_for_answer(view: &AnswerInputs<'_>, instance: &HealthInstance, tags: &[String]) -> bool {
    has_all_tags(&instance.service, tags) && is_healthy(view, instance) && is_visible(view, instance)
}

fn is_healthy(view: &AnswerInputs<'_>, instance: &HealthInstance) -> bool {
    worst_status(instance) <= if view.config.only_passing { Status::Passing } else { Status::Warning }
}

fn is_visible(view: &AnswerInputs<'_>, instance: &HealthInstance) -> bool {
    view.can_read(Resource::Node(&instance.node.name)) && view.can_read(Resource::Service(&instance.service.name))
}

/// Returns the instances that the client may read, shuffled with `view.seed`.
fn visible_instances(view: &AnswerInputs<'_>, mut instances: Vec<HealthInstance>) -> Vec<HealthInstance> {
    instances.retain(|instance| is_visible(view, instance));
    shuffle(&mut instances, view.seed);
    instances
}

fn worst_status(instance: &HealthInstance) -> Status {
    instance.checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
}

fn add_address_records(
    view: &AnswerInputs<'_>,
    instances: impl Iterator<Item: Borrow<HealthInstance>>,
    ttl_s: u32,
    LookupParameters { kind, depth, answers_max }: LookupParameters,
    answer: &mut Answer,
) {
    let mut seen = BTreeSet::new();
    let mut alias = None;
    for instance in instances {
        let addresses = Addresses::of_instance(view.config, instance.borrow());
        for ip in addresses.ips(kind).filter(|ip| seen.insert(*ip)) {
            answer.answers.push(record_for_queried_name(ttl_s, RecordData::address(ip)));
            if [view.config.a_record_limit, answers_max].contains(&answer.answers.len()) {
                return;
            }
        }
        // Remember the first host name as a CNAME target. The CNAME is returned only if no instance yields an IP
        // address record, because a CNAME must be the only record of its name.
        if alias.is_none() && answer.answers.is_empty() {
            alias = addresses.host_name().map(str::to_owned);
        }
    }
    if let (Some(host), true) = (alias.as_deref(), answer.answers.is_empty()) {
        answer.answers.push(record_for_queried_name(ttl_s, RecordData::Cname(without_trailing_dot(host).to_owned())));
        let behind = resolve_target(view, host, kind, depth, &mut answer.unresolved);
        answer.answers.extend(behind.into_iter().map(|record| Record { ttl_s, ..record }));
        // Clients need the CNAME chain first, whatever order the recursor used.
        answer.answers.sort_by_key(|record| !matches!(record.data, RecordData::Cname(_)));
    }
}

fn add_srv_records(
    view: &AnswerInputs<'_>,
    instances: impl Iterator<Item: Borrow<HealthInstance>>,
    ttl_s: u32,
    LookupParameters { depth, answers_max, .. }: LookupParameters,
    answer: &mut Answer,
) {
    let mut seen = BTreeSet::new();
    for instance in instances {
        let instance = instance.borrow();
        let Addresses { main, port, .. } = Addresses::of_instance(view.config, instance);
        if seen.insert((instance.node.name.clone(), main.to_owned(), port)) {
            let (port, behind) = srv_records(view, instance, ttl_s, depth, &mut answer.unresolved);
            answer.answers.push(port);
            answer.additionals.extend(behind);
        }
        if answer.answers.len() == answers_max {
            return;
        }
    }
}

/// Returns an instance's SRV record and the additional records for its target.
pub(super) fn srv_records(
    view: &AnswerInputs<'_>,
    instance: &HealthInstance,
    ttl_s: u32,
    depth: usize,
    unresolved: &mut Vec<String>,
) -> (Record, Vec<Record>) {
    let Addresses { main: address, port, is_of_node, .. } = Addresses::of_instance(view.config, instance);
    let node = &instance.node;
    let service = &instance.service;
    let weight =
        if worst_status(instance) == Status::Passing { service.weights.passing } else { service.weights.warning };
    let weight = u16::try_from(weight).unwrap_or(u16::MAX);
    let (target, mut behind) = match address.parse::<IpAddr>() {
        Ok(_) if is_of_node && node.name.split('.').all(|label| (1..=LABEL_BYTES_MAX).contains(&label.len())) => {
            (node_dns_name(view, node), node_address_records(view, node, ttl_s))
        }
        Ok(ip) => {
            let target = dns_name_for_ip(view, ip);
            let owner = OwnerName::Name(target.clone());
            (target, vec![Record { owner, ttl_s, data: RecordData::address(ip) }])
        }
        Err(_) => {
            (without_trailing_dot(address).to_owned(), resolve_target(view, address, QueryType::Any, depth, unresolved))
        }
    };
    behind.iter_mut().for_each(|record| record.ttl_s = ttl_s);
    if view.config.node_meta_txt && !node.meta.is_empty() {
        behind.extend(metadata_txt_records(node, &OwnerName::Name(node_dns_name(view, node)), ttl_s));
    }
    (record_for_queried_name(ttl_s, RecordData::Srv { weight, port, target }), behind)
}

/// Returns the DNS name `HEX.addr.DATACENTER.DOMAIN`, where `HEX` is `ip` in hexadecimal.
fn dns_name_for_ip(view: &AnswerInputs<'_>, ip: IpAddr) -> String {
    let digits = match ip {
        IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
        IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
    };
    format!("{digits}.addr.{}.{}", view.datacenter, view.config.domain)
}
