//! Health summaries for the web UI: what is failing, where, why and since when.
//!
//! An [`Overview`] covers every service and node, but is only about 10% as large as the full list of checks. The
//! smaller size matters on mobile connections. A [`ServiceDetail`] covers one service with its full check output.

mod cause;
mod condition;
mod service;
#[cfg(test)]
mod tests;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};

use agent_core::acl::Resource;
use agent_core::history::CheckHistory;
use agent_core::state::State;
use agent_core::state::catalog::SERVER_SERVICE;
use agent_core::state::tables::{Check, Index, Node, UnixMs};
use agent_core::watch::Topic;
use agent_mesh_rules::gateway;
use serde::Serialize;

pub use cause::HealthFailureCause;
pub use condition::{HealthCondition, HealthCounts};
pub use service::{CheckDetail, InstanceDetail, ServiceDetail};
pub use timeline::Timeline;

use cause::FailingCheck;

/// Decides whether the caller can read a node or a service.
pub type ReadAuthorizer<'a> = &'a dyn Fn(Resource<'_>) -> bool;

/// A health summary of all services and nodes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Overview {
    /// When the status history begins; zero if recording has not started.
    pub since: UnixMs,
    /// The first few failure causes, most severe first.
    pub causes: Vec<HealthFailureCause>,
    /// The total number of failure causes, including those omitted from `causes`.
    pub cause_count: usize,
    /// All services except the servers' `consul` service, sorted by name.
    pub services: Vec<ServiceRow>,
    /// All nodes, sorted by name.
    pub nodes: Vec<NodeRow>,
    /// Whether any visible service is in the mesh.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mesh: bool,
}

/// A service's health summary.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceRow {
    /// The service name.
    pub name: String,
    /// The tags of all instances of the service.
    pub tags: BTreeSet<String>,
    /// The service's current health.
    pub condition: HealthCondition,
    /// The service's health history: how many instances were in each health state at each time. The last entry holds
    /// the current counts.
    pub story: Timeline<HealthCounts>,
}

/// A node's health summary.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeRow {
    /// The node name.
    pub name: String,
    /// The node's address.
    pub address: String,
    /// The worst condition of the node and its services.
    pub condition: HealthCondition,
    /// The node's health history.
    pub story: Timeline<HealthCounts>,
    /// The node's services, as indexes into the overview's service list.
    pub services: BTreeSet<usize>,
}

/// The topics that an overview depends on.
pub const TOPICS: [Topic; 3] = [Topic::Checks, Topic::Services, Topic::Nodes];

/// Returns the index of the last change that affects the overview.
#[must_use]
pub fn last_change_index(state: &State) -> Index {
    let indexes = state.indexes;
    indexes.checks.max(indexes.service_names).max(indexes.nodes).max(1)
}

/// Combines the timelines of an instance's checks (`own`) and of its node's checks into one timeline.
///
/// The node's checks may be older than the instance. So the result stays `Unknown` until one of the instance's own
/// checks has a status. If the instance has no checks of its own, the node's checks decide throughout.
fn instance_timeline(
    of_node: &[Timeline<HealthCondition>],
    own: Vec<Timeline<HealthCondition>>,
    since_ms: UnixMs,
) -> Timeline<HealthCondition> {
    let own_count = own.len();
    let all = [own, of_node.to_vec()].concat();
    timeline::merge_timelines(&all, since_ms, |now| {
        let was_there =
            own_count == 0 || now[..own_count].iter().any(|condition| *condition != HealthCondition::Unknown);
        if was_there { HealthCondition::of_checks(now) } else { HealthCondition::Unknown }
    })
}

/// A service whose instances are being collected.
#[derive(Default)]
struct ServiceRowBuilder<'a> {
    name: &'a str,
    tags: BTreeSet<String>,
    instances: Vec<Timeline<HealthCondition>>,
}

/// Builds an overview.
struct OverviewBuilder<'a> {
    state: &'a State,
    history: &'a CheckHistory,
    services: Vec<ServiceRowBuilder<'a>>,
    places: BTreeMap<&'a str, usize>,
    troubles: Vec<FailingCheck<'a>>,
}

impl Overview {
    /// Builds the overview of everything visible to the caller.
    pub fn build(state: &State, history: &CheckHistory, sees: ReadAuthorizer<'_>) -> Overview {
        let names = state.service_list(&BTreeMap::new()).value;
        let names: Vec<&str> = names.keys().map(String::as_str).collect();
        let is_shown = |name: &&&str| **name != SERVER_SERVICE && sees(Resource::Service(name));
        let shown: Vec<&str> = names.iter().filter(is_shown).copied().collect();
        let mut making = OverviewBuilder {
            state,
            history,
            services: shown.iter().map(|name| ServiceRowBuilder { name, ..ServiceRowBuilder::default() }).collect(),
            places: BTreeMap::new(),
            troubles: Vec::new(),
        };
        for (place, name) in shown.iter().enumerate() {
            making.places.insert(name, place);
        }
        let visible = state.nodes.iter().filter(|(_, node)| sees(Resource::Node(&node.name)));
        let nodes = visible.map(|(folded, node)| making.add_node_and_services(folded, node)).collect();
        let mut causes = cause::group_by_cause(&making.troubles);
        let cause_count = causes.len();
        causes.truncate(cause::LISTED_CAUSES_MAX);
        let services = making.services.into_iter().map(|draft| draft.into_service_row(history)).collect();
        let first_instances = state.instances.values().filter_map(|instances| instances.iter().next());
        let gateways = first_instances.filter(|one| gateway::KINDS.contains(&one.service.kind.as_str()));
        let mut in_mesh =
            state.mesh_instance_keys.keys().map(|(service, ..)| service).chain(gateways.map(|one| &one.service.name));
        let mesh = in_mesh.any(|service| sees(Resource::Service(service)));
        Overview { since: history.start_ms(), causes, cause_count, services, nodes, mesh }
    }
}

impl<'a> OverviewBuilder<'a> {
    /// Adds a node and its services.
    fn add_node_and_services(&mut self, folded: &'a String, node: &'a Node) -> NodeRow {
        let history = self.history;
        let checks: Vec<&Check> = self.state.checks_of(folded).map(|check| &**check).collect();
        let of = |id: &str| checks.iter().filter(|check| check.service_id == id).copied().collect::<Vec<&Check>>();
        let stories = |checks: &[&Check]| {
            checks.iter().map(|check| timeline::timeline_of_check(history, check)).collect::<Vec<_>>()
        };
        let own = of("");
        let of_node = stories(&own);
        let mut parts = vec![instance_timeline(&[], of_node.clone(), history.start_ms())];
        let mut services = BTreeSet::new();
        let mut names = BTreeSet::new();
        for service in self.state.services_of(folded) {
            let Some(place) = self.places.get(service.name.as_str()).copied() else { continue };
            let checks = of(&service.id);
            let lived = instance_timeline(&of_node, stories(&checks), history.start_ms());
            if lived.last().is_none_or(|(_, condition)| *condition != HealthCondition::Maintenance) {
                checks.iter().for_each(|check| self.record_failing_check(check, BTreeSet::new()));
            }
            let draft = &mut self.services[place];
            draft.tags.extend(service.tags.iter().cloned());
            draft.instances.push(lived.clone());
            parts.push(lived);
            services.insert(place);
            names.insert(service.name.as_str());
        }
        if parts[0].last().is_none_or(|(_, condition)| *condition != HealthCondition::Maintenance) {
            own.iter().for_each(|check| self.record_failing_check(check, names.clone()));
        }
        let story = timeline::merge_timelines(&parts, history.start_ms(), |now| {
            HealthCounts::of(&[HealthCondition::worst(now)])
        });
        NodeRow {
            name: node.name.clone(),
            address: node.address.clone(),
            condition: story.last().map_or(HealthCondition::Unknown, |(_, counts)| counts.service_condition()),
            story: timeline::trim_for_chart(story, history.last_update_ms()),
            services,
        }
    }

    /// Records a check as a failing check if it needs an operator's attention.
    fn record_failing_check(&mut self, check: &'a Check, services: BTreeSet<&'a str>) {
        let condition = HealthCondition::of_check(check, Some(check.status));
        if condition.needs_attention() {
            self.troubles.push(FailingCheck {
                check,
                condition,
                since_ms: self.history.status_changed_ms(check),
                services,
            });
        }
    }
}

impl ServiceRowBuilder<'_> {
    fn into_service_row(self, history: &CheckHistory) -> ServiceRow {
        let story = timeline::merge_timelines(&self.instances, history.start_ms(), HealthCounts::of);
        ServiceRow {
            name: self.name.to_owned(),
            tags: self.tags,
            condition: story.last().map_or(HealthCondition::Unchecked, |(_, counts)| counts.service_condition()),
            story: timeline::trim_for_chart(story, history.last_update_ms()),
        }
    }
}
