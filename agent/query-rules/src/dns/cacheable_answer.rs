//! The cacheable part of a service answer: the records that each instance contributes (`InstanceRecords`).
//!
//! These records stay valid until the service's index changes. Shuffling, deduplicating and trimming them gives the
//! same result as [`super::answer_question`].
//!
//! An answer is cacheable only if it depends solely on the service and the DNS settings. This excludes a service
//! without healthy instances, and a service with an instance whose address is a host name. Large answers are not cached
//! either, because sampling a few instances for each question costs less than rebuilding all records after each change.

use std::collections::BTreeMap;

use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Index, ServiceName, fold_case};

use super::addresses::Addresses;
use super::answer::{AnswerInputs, is_local_datacenter, record_for_queried_name, soa_record};
use super::name::{Question, config_for_name, parse};
use super::record::{Answer, QueryType, Record, RecordData, ResponseCode};
use super::service::{is_eligible_for_answer, srv_records};

/// The maximum number of instances in a cacheable answer.
const CACHEABLE_INSTANCES_MAX: usize = 128;

/// Records that the answer for a service cannot be cached. This result is valid until the service changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncacheableAnswer {
    /// The lowercase service name.
    pub service: ServiceName,
    /// The Raft index of the service's last change.
    pub index: Index,
}

/// The cacheable parts of an answer, valid until the service changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheableAnswer {
    /// The lowercase service name.
    pub service: ServiceName,
    /// The service's [`agent_core::state::tables::State::service_index`]. The records are valid until this index changes.
    pub index: Index,
    /// The records that each instance adds to the answer. Instances without a record of the requested type are omitted.
    pub list: Vec<InstanceRecords>,
    /// The answer without any instance's records. To respond, the caller copies it and adds records from `list`.
    pub base: Answer,
    /// The maximum number of records in the answer section; zero for no limit.
    pub answers_max: usize,
}

/// The records that one instance adds to an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceRecords {
    /// The record for the answer section.
    pub answer: Record,
    /// The records for the additional section. For an SRV question, the first one gives the IP address of the SRV
    /// target.
    pub additionals: Vec<Record>,
    /// The deduplication key. Instances with the same key are duplicates, so a client sees only the first of them.
    pub dedup_key: usize,
}

/// Returns the cacheable records of each instance for `asked_name` (lowercase, no trailing dot). Returns `None` unless
/// the question is an A, AAAA or SRV question for a registered service.
pub fn try_build_cacheable_answer(
    view: &AnswerInputs<'_>,
    asked_name: &str,
    kind: QueryType,
) -> Option<Result<CacheableAnswer, UncacheableAnswer>> {
    let Question::Service { name, tag, port: None, datacenter } = parse(asked_name, kind, view.config) else {
        return None;
    };
    if !is_local_datacenter(view, datacenter) || !matches!(kind, QueryType::A | QueryType::Aaaa | QueryType::Srv) {
        return None;
    }
    let config = config_for_name(asked_name, view.config);
    let view = &AnswerInputs { config: &config, ..*view };
    let service = fold_case(name);
    let index = view.state.service_index(&service);
    let tags: Vec<String> = tag.map(str::to_owned).into_iter().collect();
    let instances = view
        .state
        .instances(&service)?
        .iter()
        .map(|instance| &**instance)
        .filter(|instance| is_eligible_for_answer(view, instance, &tags));
    let Some(list) = build_instance_records(view, instances, kind, view.config.service_ttl_s(name)) else {
        return Some(Err(UncacheableAnswer { service, index }));
    };
    let answers_max = if kind == QueryType::Srv { 0 } else { view.config.a_record_limit };
    let mut base = Answer::empty(ResponseCode::NoError);
    if list.is_empty() {
        base.authorities.push(soa_record(view));
    }
    Some(Ok(CacheableAnswer { service, index, list, base, answers_max }))
}

fn build_instance_records<'a>(
    view: &AnswerInputs<'_>,
    instances: impl Iterator<Item = &'a HealthInstance>,
    kind: QueryType,
    ttl_s: u32,
) -> Option<Vec<InstanceRecords>> {
    let mut instances = instances.peekable();
    instances.peek()?;
    let mut listed = Vec::new();
    for instance in instances {
        let addresses =
            Some(Addresses::of_instance(view.config, instance)).filter(|found| found.host_name().is_none())?;
        // Only an SRV question has no IP address in its answer.
        let ip = addresses.ips(kind).next();
        if kind == QueryType::Srv || ip.is_some() {
            listed.push((instance, addresses, ip));
        }
        if listed.len() > CACHEABLE_INSTANCES_MAX {
            return None;
        }
    }
    let mut numbers = BTreeMap::new();
    let mut list = Vec::with_capacity(listed.len());
    for (instance, addresses, ip) in listed {
        let (answer, additionals) = match ip {
            Some(ip) => (record_for_queried_name(ttl_s, RecordData::address(ip)), Vec::new()),
            None => srv_records(view, instance, ttl_s, 0, &mut Vec::new()),
        };
        let key = ip.ok_or((&instance.node.name, addresses.main, addresses.port));
        let next = numbers.len();
        list.push(InstanceRecords { answer, additionals, dedup_key: *numbers.entry(key).or_insert(next) });
    }
    Some(list)
}
