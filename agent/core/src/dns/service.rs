//! Service lookups: selects and orders healthy instances, and builds their records.

use std::borrow::{Borrow, Cow};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::answer::{
    AnswerInputs, LookupParameters, metadata_txt_records, node_dns_name, nxdomain, record_for_queried_name,
    resolve_target, soa_record, without_trailing_dot,
};
use super::lazy_shuffle::in_random_order;
use super::record::{Answer, OwnerName, QueryType, Record, RecordData, ResponseCode};
use crate::acl::resolve::{TokenResolutionContext, resolve};
use crate::acl::{Permissions, Resource};
use crate::query::{Failover, Query, ServiceQuery};
use crate::split_mix::shuffle;
use crate::state::catalog::{HealthInstance, has_all_tags};
use crate::state::tables::{Status, fold_case};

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
        let mut instance = instance.into_owned();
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
) -> impl Iterator<Item = Cow<'a, HealthInstance>> {
    let tags: Vec<String> = tag.map(str::to_owned).into_iter().collect();
    let instances = view.state.instances(&fold_case(name)).map(|instances| instances.iter().collect::<Vec<_>>());
    let shuffled = in_random_order(instances.unwrap_or_default(), view.seed);
    let selected = shuffled.filter(move |instance| is_eligible_for_answer(view, instance, &tags));
    selected.map(|instance| with_wan_addresses_if_enabled(view, instance))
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

/// Returns the instance with its WAN addresses if `view.config.wan_addresses` is set, and unchanged otherwise.
pub(super) fn with_wan_addresses_if_enabled<'a>(
    view: &AnswerInputs<'_>,
    instance: &'a HealthInstance,
) -> Cow<'a, HealthInstance> {
    if !view.config.wan_addresses {
        return Cow::Borrowed(instance);
    }
    let (node, service) = (instance.node.with_wan_address(), instance.service.with_wan_address());
    Cow::Owned(HealthInstance { node, service, checks: instance.checks.clone() })
}

/// Returns the instances that the client may read, shuffled with `view.seed`.
fn visible_instances(view: &AnswerInputs<'_>, mut instances: Vec<HealthInstance>) -> Vec<HealthInstance> {
    instances.retain(|instance| is_visible(view, instance));
    if view.config.wan_addresses {
        instances =
            instances.iter().map(|instance| with_wan_addresses_if_enabled(view, instance).into_owned()).collect();
    }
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
        let address = instance.borrow().address();
        match address.parse::<IpAddr>() {
            Ok(ip) if matches_address_type(kind, ip) && seen.insert(address.to_owned()) => {
                answer.answers.push(record_for_queried_name(ttl_s, RecordData::address(ip)));
            }
            Ok(_) => continue,
            // Remember the first host name as a CNAME target. The CNAME is returned only if no instance yields an IP
            // address record, because a CNAME must be the only record of its name.
            Err(_) => {
                alias.get_or_insert_with(|| address.to_owned());
                continue;
            }
        }
        if [view.config.a_record_limit, answers_max].contains(&answer.answers.len()) {
            return;
        }
    }
    if let (Some(host), true) = (alias.as_deref(), answer.answers.is_empty()) {
        answer.answers.push(record_for_queried_name(ttl_s, RecordData::Cname(without_trailing_dot(host).to_owned())));
        let behind = resolve_target(view, host, depth, &mut answer.unresolved);
        answer.answers.extend(behind.into_iter().map(|record| Record { ttl_s, ..record }));
        // Clients need the CNAME chain first, whatever order the recursor used.
        answer.answers.sort_by_key(|record| !matches!(record.data, RecordData::Cname(_)));
    }
}

/// Whether the answer to a question of this kind includes `ip`. As in Consul, the answer to a TXT question includes
/// addresses.
pub(super) fn matches_address_type(kind: QueryType, ip: IpAddr) -> bool {
    match kind {
        QueryType::A => ip.is_ipv4(),
        QueryType::Aaaa => ip.is_ipv6(),
        QueryType::Any | QueryType::Txt => true,
        QueryType::Srv | QueryType::Ns | QueryType::Soa | QueryType::Axfr | QueryType::Other => false,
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
        if seen.insert((instance.node.name.clone(), instance.address().to_owned(), instance.service.port)) {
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
    let address = instance.address();
    let (node, service) = (&instance.node, &instance.service);
    let weight =
        if worst_status(instance) == Status::Passing { service.weights.passing } else { service.weights.warning };
    let weight = u16::try_from(weight).unwrap_or(u16::MAX);
    let (target, mut behind) = match address.parse::<IpAddr>() {
        Ok(ip) => {
            let own = !service.address.is_empty();
            let target = if own { dns_name_for_ip(view, ip) } else { node_dns_name(view, node) };
            let owner = OwnerName::Name(target.clone());
            (target, vec![Record { owner, ttl_s, data: RecordData::address(ip) }])
        }
        Err(_) => (without_trailing_dot(address).to_owned(), resolve_target(view, address, depth, unresolved)),
    };
    behind.iter_mut().for_each(|record| record.ttl_s = ttl_s);
    if view.config.node_meta_txt && !node.meta.is_empty() {
        behind.extend(metadata_txt_records(node, &OwnerName::Name(node_dns_name(view, node)), ttl_s));
    }
    (record_for_queried_name(ttl_s, RecordData::Srv { weight, port: service.port, target }), behind)
}

/// Returns the DNS name `HEX.addr.DATACENTER.DOMAIN`, where `HEX` is `ip` in hexadecimal.
fn dns_name_for_ip(view: &AnswerInputs<'_>, ip: IpAddr) -> String {
    let digits = match ip {
        IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
        IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
    };
    format!("{digits}.addr.{}.{}", view.datacenter, view.config.domain)
}
