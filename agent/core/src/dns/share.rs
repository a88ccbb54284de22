//! The cacheable part of a service answer. The records that one instance contributes to the answer are called a
//! *share*.
//!
//! Shares stay valid until the service's index changes. Shuffling, deduplicating and trimming the shares gives the same
//! result as [`super::answer()`]. Shares exist only for answers that depend solely on the service and the DNS settings.
//! A service therefore has no shares if it has no healthy instances, or if the address of an instance is a host name.
//! Large answers have no shares either, because sampling a few instances for each question costs less than rebuilding
//! all shares after each change.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use super::answer::{View, is_local_datacenter, record_for_queried_name, rewrite_to_alt_domain, soa_record};
use super::name::{Question, parse};
use super::record::{Answer, Kind, Record, RecordData, ResponseCode};
use super::service::{is_eligible, matches_address_type, srv_records, with_wan_addresses_if_required};
use crate::state::catalog::HealthInstance;
use crate::state::tables::{Index, ServiceName, fold_case};

/// The maximum number of shares in one answer.
const CACHEABLE_INSTANCES_MAX: usize = 128;

/// A marker for a service whose answer cannot be cached as per-instance records (shares). The marker is valid until the
/// service changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncacheableAnswer {
    /// The lowercase service name.
    pub service: ServiceName,
    /// The index of the service.
    pub index: Index,
}

/// The cacheable parts of an answer, valid until the service changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheableAnswer {
    /// The lowercase service name.
    pub service: ServiceName,
    /// The service's [`crate::state::tables::State::service_index`]. The shares are valid until this index changes.
    pub index: Index,
    /// The records that each instance adds to the answer (its share). Instances without a record of the requested type
    /// are omitted.
    pub list: Vec<InstanceRecords>,
    /// The base answer, to which the shares are added.
    pub without: Answer,
    /// The maximum number of records in the answer section; zero for no limit.
    pub answers_max: usize,
}

/// The records that one instance adds to an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceRecords {
    /// The record for the answer section.
    pub answer: Record,
    /// The records for the additional section. The first record describes the host name that `answer` points to.
    pub behind: Vec<Record>,
    /// The deduplication key. If several shares have the same key, a client sees only the first one.
    pub same: usize,
}

/// Returns the per-instance records (shares) for `asked_name` (lowercase, no trailing dot). Returns `None` unless the
/// question is an A, AAAA or SRV question for a registered service.
pub fn cacheable_answer(
    view: &View<'_>,
    asked_name: &str,
    kind: Kind,
) -> Option<Result<CacheableAnswer, UncacheableAnswer>> {
    let Question::Service { name, tag, port: None, datacenter } = parse(asked_name, kind, view.config) else {
        return None;
    };
    if !is_local_datacenter(view, datacenter) || !matches!(kind, Kind::A | Kind::Aaaa | Kind::Srv) {
        return None;
    }
    let service = fold_case(name);
    let index = view.state.service_index(&service);
    let tags: Vec<String> = tag.map(str::to_owned).into_iter().collect();
    let instances = view.state.instances(&service)?.iter().filter(|instance| is_eligible(view, instance, &tags));
    let instances = instances.map(|instance| with_wan_addresses_if_required(view, instance));
    let Some(list) = build_cacheable_answer(view, instances, kind, view.config.service_ttl_s(name)) else {
        return Some(Err(UncacheableAnswer { service, index }));
    };
    let answers_max = if kind == Kind::Srv { 0 } else { view.config.a_record_limit };
    let mut without = Answer::empty(ResponseCode::NoError);
    if list.is_empty() {
        without.authorities.push(soa_record(view));
        rewrite_to_alt_domain(view.config, asked_name, &mut without);
    }
    Some(Ok(CacheableAnswer { service, index, list, without, answers_max }))
}

fn build_cacheable_answer<'a>(
    view: &View<'_>,
    instances: impl Iterator<Item = Cow<'a, HealthInstance>>,
    kind: Kind,
    ttl_s: u32,
) -> Option<Vec<InstanceRecords>> {
    let mut instances = instances.peekable();
    instances.peek()?;
    let mut listed = Vec::new();
    for instance in instances {
        let ip: IpAddr = instance.address().parse().ok()?;
        if kind == Kind::Srv || matches_address_type(kind, ip) {
            listed.push((instance, ip));
        }
        if listed.len() > CACHEABLE_INSTANCES_MAX {
            return None;
        }
    }
    let mut numbers = BTreeMap::new();
    let mut list = Vec::with_capacity(listed.len());
    for (instance, ip) in &listed {
        let next = numbers.len();
        let mut number = |node, port| *numbers.entry((node, instance.address(), port)).or_insert(next);
        list.push(if kind == Kind::Srv {
            let (answer, behind) = srv_records(view, instance, ttl_s, 0, &mut Vec::new());
            InstanceRecords { answer, behind, same: number(instance.node.name.as_str(), instance.service.port) }
        } else {
            InstanceRecords {
                answer: record_for_queried_name(ttl_s, RecordData::address(*ip)),
                behind: Vec::new(),
                same: number("", 0),
            }
        });
    }
    Some(list)
}
