//! Service lookups: selects and orders healthy instances, and builds their records.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::answer::{View, asked, chase, metadata, missing, node_name, soa, without_dot};
use super::record::{Answer, Code, Data, Kind, Owner, Record};
use crate::acl::resolve::{TokenScope, resolve};
use crate::acl::{Permissions, Resource};
use crate::query::{Failover, Query, ServiceQuery};
use crate::split_mix::shuffle;
use crate::state::catalog::HealthInstance;
use crate::state::tables::Status;

pub(super) fn answer(view: &View<'_>, name: &str, tag: Option<&str>, kind: Kind, depth: usize) -> Answer {
    of_instances(view, &healthy(view, name, tag), kind, view.config.service_ttl_s(name), depth)
}

/// Where a service is reached through the mesh.
pub(super) fn connect(view: &View<'_>, name: &str, kind: Kind, depth: usize) -> Answer {
    if !view.shows(Resource::Service(name)) {
        return missing(view);
    }
    let instances = well(view, view.state.mesh_instances(name));
    of_instances(view, &instances, kind, view.config.service_ttl_s(name), depth)
}

/// The answer of a prepared query.
pub(super) fn of_query(view: &View<'_>, name: &str, kind: Kind, depth: usize) -> Answer {
    let Ok(Some(query)) = Query::find(view.state, name) else { return missing(view) };
    let Some(rights) = rights_of_query(view, &query.token) else { return missing(view) };
    let view = &View { rights: rights.as_ref().or(view.rights), ..*view };
    let instances = visible(view, query.instances(view.state));
    let mut answer = of_instances(view, &instances, kind, ttl_s(view, &query), depth);
    if instances.is_empty() && query.has_failover_targets() {
        answer.failover = Some(Box::new(query));
    }
    answer
}

/// Nothing is known here of a peer's services: it is asked as other data centres are for a prepared query.
pub(super) fn of_peer(view: &View<'_>, peer: &str, (name, tag): (&str, Option<&str>), connect: bool) -> Answer {
    let mut answer = missing(view);
    if view.shows(Resource::Service(name)) {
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

/// The answer of a prepared query with what another data centre has for it; `view` is of that one.
#[must_use]
pub fn remote_query_answer(view: &View<'_>, query: &Query, kind: Kind, instances: Vec<HealthInstance>) -> Answer {
    of_instances(view, &visible(view, instances), kind, ttl_s(view, query), 0)
}

fn ttl_s(view: &View<'_>, query: &Query) -> u32 {
    query.ttl_s().unwrap_or_else(|| view.config.service_ttl_s(&query.service.service))
}

/// What the token of a query may tell, whoever asks; `Some(None)` without one, `None` for one that is not known.
fn rights_of_query(view: &View<'_>, token: &str) -> Option<Option<Permissions>> {
    let Some(asker) = view.rights.filter(|asker| !token.is_empty() && !asker.is_intersection()) else {
        return Some(None);
    };
    let place = TokenScope { datacenter: view.datacenter.to_owned(), default: asker.default() };
    let resolved = resolve(view.state, token, u64::from(view.unix_s) * 1000, &place)?;
    Some(Some(resolved.rights))
}

fn of_instances(view: &View<'_>, instances: &[HealthInstance], kind: Kind, ttl_s: u32, depth: usize) -> Answer {
    if instances.is_empty() {
        return missing(view);
    }
    let mut answer = Answer::empty(Code::NoError);
    answer.trims = true;
    match kind {
        Kind::Srv => ports(view, instances, ttl_s, depth, &mut answer),
        Kind::A | Kind::Aaaa | Kind::Any | Kind::Txt | Kind::Ns | Kind::Soa | Kind::Axfr | Kind::Other => {
            addresses(view, instances, kind, ttl_s, depth, &mut answer);
        }
    }
    if answer.answers.is_empty() {
        answer.authorities.push(soa(view));
    }
    answer
}

/// The instances that may be answered, in the order of the view's seed.
pub(super) fn healthy(view: &View<'_>, name: &str, tag: Option<&str>) -> Vec<HealthInstance> {
    let tags: Vec<String> = tag.map(str::to_owned).into_iter().collect();
    well(view, view.state.health_instances(name, &tags).value)
}

fn well(view: &View<'_>, mut instances: Vec<HealthInstance>) -> Vec<HealthInstance> {
    let worst_allowed = if view.config.only_passing { Status::Passing } else { Status::Warning };
    instances.retain(|instance| worst(instance) <= worst_allowed);
    visible(view, instances)
}

/// Those of some instances that may be told, in the order of the view's seed.
fn visible(view: &View<'_>, mut instances: Vec<HealthInstance>) -> Vec<HealthInstance> {
    if view.rights.is_some() {
        instances.retain(|instance| {
            view.shows(Resource::Node(&instance.node.name)) && view.shows(Resource::Service(&instance.service.name))
        });
    }
    if view.config.wan_addresses {
        for instance in &mut instances {
            (instance.node, instance.service) = (instance.node.at_wan_address(), instance.service.at_wan_address());
        }
    }
    shuffle(&mut instances, view.seed);
    instances
}

fn worst(instance: &HealthInstance) -> Status {
    instance.checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
}

fn addresses(view: &View<'_>, instances: &[HealthInstance], kind: Kind, ttl_s: u32, depth: usize, answer: &mut Answer) {
    let mut seen = BTreeSet::new();
    let mut alias = None;
    for instance in instances {
        let address = instance.address();
        if !seen.insert(address) {
            continue;
        }
        match address.parse::<IpAddr>() {
            Ok(ip) if gives(kind, ip) => answer.answers.push(asked(ttl_s, Data::address(ip))),
            Ok(_) => continue,
            // A name has one alias and nothing beside it, so it is only given when there are no addresses.
            Err(_) => {
                alias.get_or_insert(address);
                continue;
            }
        }
        if answer.answers.len() == view.config.a_record_limit {
            return;
        }
    }
    if let (Some(host), true) = (alias, answer.answers.is_empty()) {
        answer.answers.push(asked(ttl_s, Data::Cname(without_dot(host).to_owned())));
        let behind = chase(view, host, depth, &mut answer.unresolved);
        answer.answers.extend(behind.into_iter().map(|record| Record { ttl_s, ..record }));
        // Whoever follows the chain needs it in front, wherever a recursor put it.
        answer.answers.sort_by_key(|record| !matches!(record.data, Data::Cname(_)));
    }
}

/// Whether a question of this kind gets this address. That TXT does is Consul's habit.
pub(super) fn gives(kind: Kind, ip: IpAddr) -> bool {
    match kind {
        Kind::A => ip.is_ipv4(),
        Kind::Aaaa => ip.is_ipv6(),
        Kind::Any | Kind::Txt => true,
        Kind::Srv | Kind::Ns | Kind::Soa | Kind::Axfr | Kind::Other => false,
    }
}

fn ports(view: &View<'_>, instances: &[HealthInstance], ttl_s: u32, depth: usize, answer: &mut Answer) {
    let mut seen = BTreeSet::new();
    for instance in instances {
        if seen.insert((&instance.node.name, instance.address(), instance.service.port)) {
            let (port, behind) = port(view, instance, ttl_s, depth, &mut answer.unresolved);
            answer.answers.push(port);
            answer.additionals.extend(behind);
        }
    }
}

/// The port of an instance, and what is known of the name it is at.
pub(super) fn port(
    view: &View<'_>,
    instance: &HealthInstance,
    ttl_s: u32,
    depth: usize,
    unresolved: &mut Vec<String>,
) -> (Record, Vec<Record>) {
    let address = instance.address();
    let (node, service) = (&instance.node, &instance.service);
    let weight = if worst(instance) == Status::Passing { service.weights.passing } else { service.weights.warning };
    let weight = u16::try_from(weight).unwrap_or(u16::MAX);
    let (target, mut behind) = match address.parse::<IpAddr>() {
        Ok(ip) => {
            let own = !service.address.is_empty();
            let target = if own { address_name(view, ip) } else { node_name(view, node) };
            let owner = Owner::Name(target.clone());
            (target, vec![Record { owner, ttl_s, data: Data::address(ip) }])
        }
        Err(_) => (without_dot(address).to_owned(), chase(view, address, depth, unresolved)),
    };
    behind.iter_mut().for_each(|record| record.ttl_s = ttl_s);
    if view.config.node_meta_txt && !node.meta.is_empty() {
        behind.extend(metadata(node, &Owner::Name(node_name(view, node)), ttl_s));
    }
    (asked(ttl_s, Data::Srv { weight, port: service.port, target }), behind)
}

/// An address as a name: its digits in hexadecimal.
fn address_name(view: &View<'_>, ip: IpAddr) -> String {
    let digits = match ip {
        IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
        IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
    };
    format!("{digits}.addr.{}.{}", view.datacenter, view.config.domain)
}
