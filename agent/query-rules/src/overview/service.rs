//! The web UI's view of one service: the checks of each instance, and how many instances service discovery returns.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::acl::Resource;
use agent_core::history::CheckHistory;
use agent_core::state::State;
use agent_core::state::catalog::{HealthInstance, SERF_HEALTH};
use agent_core::state::tables::{Check, UnixMs};
use serde::Serialize;

use super::condition::{HealthCondition, HealthCounts};
use super::timeline::{self, Timeline};
use super::{ReadAuthorizer, instance_timeline};

/// The health details of one service.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceDetail {
    /// When the status history begins; zero if recording has not started.
    pub since: UnixMs,
    /// The service's current health.
    pub condition: HealthCondition,
    /// The number of instances that are given to clients by service discovery. This excludes instances that are failing
    /// or in maintenance mode.
    pub given: usize,
    /// The instances, sorted by node and ID.
    pub instances: Vec<InstanceDetail>,
}

/// One instance of a service.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InstanceDetail {
    /// The node name.
    pub node: String,
    /// The service ID on that node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The address that clients connect to.
    pub address: String,
    /// The port; zero if there is none.
    pub port: u16,
    /// The service tags.
    pub tags: Vec<String>,
    /// The service metadata.
    pub meta: BTreeMap<String, String>,
    /// The current condition.
    pub condition: HealthCondition,
    /// Whether the node is unreachable.
    pub is_away: bool,
    /// The instance's health history. Each entry counts only this one instance.
    pub story: Timeline<HealthCounts>,
    /// The checks that determine the instance's health: its own checks and those of its node.
    pub checks: Vec<CheckDetail>,
}

/// A check's status and output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckDetail {
    /// The check ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The check name.
    pub name: String,
    /// The check type, such as `http` or `plugin`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The current condition.
    pub condition: HealthCondition,
    /// When the status last changed; zero if unknown.
    pub since: UnixMs,
    /// The latest output.
    pub output: String,
    /// The notes from the check definition.
    pub notes: String,
    /// Whether this is a node check.
    pub is_of_node: bool,
}

impl ServiceDetail {
    /// Builds the details of the named service, limited to the instances visible to the caller.
    pub fn of(state: &State, history: &CheckHistory, name: &str, sees: ReadAuthorizer<'_>) -> ServiceDetail {
        let mut found = state.health_instances(name, &[]).value;
        found.retain(|one| sees(Resource::Service(&one.service.name)) && sees(Resource::Node(&one.node.name)));
        let instances: Vec<InstanceDetail> = found.iter().map(|one| instance_detail(history, one)).collect();
        let conditions: Vec<HealthCondition> = instances.iter().map(|one| one.condition).collect();
        let is_given = |condition: &&HealthCondition| {
            !matches!(condition, HealthCondition::Failing | HealthCondition::Maintenance)
        };
        ServiceDetail {
            since: history.start_ms(),
            condition: HealthCounts::of(&conditions).service_condition(),
            given: conditions.iter().filter(is_given).count(),
            instances,
        }
    }
}

fn instance_detail(history: &CheckHistory, one: &HealthInstance) -> InstanceDetail {
    let HealthInstance { node, service, checks } = one;
    let (own, of_node): (Vec<_>, Vec<_>) = checks.iter().partition(|check| !check.service_id.is_empty());
    let stories = |checks: &[&Arc<Check>]| {
        checks.iter().map(|check| timeline::timeline_of_check(history, check)).collect::<Vec<_>>()
    };
    let lived = instance_timeline(&stories(&of_node), stories(&own), history.start_ms());
    let condition = lived.last().map_or(HealthCondition::Unknown, |(_, condition)| *condition);
    let drawn = lived.iter().map(|(at, condition)| (*at, HealthCounts::of(&[*condition]))).collect();
    let checks: Vec<CheckDetail> = checks.iter().map(|check| build_check_detail(history, check)).collect();
    InstanceDetail {
        node: node.name.clone(),
        id: service.id.clone(),
        address: one.address().to_owned(),
        port: service.port,
        tags: service.tags.to_vec(),
        meta: BTreeMap::clone(&service.meta),
        condition,
        is_away: checks.iter().any(|check| check.id == SERF_HEALTH && check.condition == HealthCondition::Failing),
        story: timeline::trim_for_chart(drawn, history.last_update_ms()),
        checks,
    }
}

fn build_check_detail(history: &CheckHistory, check: &Check) -> CheckDetail {
    CheckDetail {
        id: check.id.clone(),
        name: check.name.clone(),
        kind: check.kind.clone(),
        condition: HealthCondition::of_check(check, Some(check.status)),
        since: history.status_changed_ms(check).unwrap_or(0),
        output: check.output.clone(),
        notes: check.notes.clone(),
        is_of_node: check.service_id.is_empty(),
    }
}
