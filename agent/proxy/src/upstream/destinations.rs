//! Watches an upstream's discovery chain and the instances of each of its destinations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use agent_api::{BlockingQuery, Error};
use agent_compat::host_port::join_host_port;
use agent_mesh_rules::chain::Destination;
use agent_mesh_rules::routing::{InstanceHealth, RouteTable, stable_hash};
use agent_runtime::task::SpawnBoxed;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::dial::DirectRouteFailure;
use super::silent_link::SilenceChecks;
use crate::Upstream;
use crate::counter::ConcurrencyCounter;
use crate::http::Pool;
use crate::node_failure::NodeFailureSignal;
use crate::source::{Endpoint, ProxySource, is_site_offline, latest_value, log_failure, next_value};

type Instances = Arc<[Arc<Instance>]>;

/// One version of an upstream's routes. A request keeps the version with which it started.
pub(super) struct RoutingSnapshot {
    pub table: RouteTable,
    /// One group for each of the table's destinations, in the same order.
    pub groups: Vec<Arc<InstanceGroup>>,
}

/// The instances of one destination. Dropping the group stops its query.
pub(super) struct InstanceGroup {
    pub destination: Destination,
    /// The round-robin position.
    pub turn: AtomicU64,
    /// Signals that the destination's datacenter no longer exists, as after `site remove`.
    pub removals: watch::Sender<()>,
    pub silence: SilenceChecks,
    instances: watch::Receiver<Option<Instances>>,
    task: JoinSet<()>,
}

/// An instance with its connections. This value is kept when the routes or other instances change.
pub(super) struct Instance {
    pub endpoint: Endpoint,
    /// The hash of the address.
    pub id: u64,
    /// The requests and TCP connections in flight.
    pub active: AtomicUsize,
    pub health: Mutex<InstanceHealth>,
    pub pool: Pool,
    pub node_failure: NodeFailureSignal,
    pub direct_failure: DirectRouteFailure,
    /// The open connections that use no tunnel.
    pub direct_connections: Arc<ConcurrencyCounter>,
}

/// Publishes the list of healthy instances of one destination.
///
/// An instance can leave the list while it is still in use. The publisher then watches that instance's node, so that a
/// node failure ends the remaining connections.
struct InstancePublisher {
    source: Arc<dyn ProxySource>,
    destination: Destination,
    tx: watch::Sender<Option<Instances>>,
}

impl InstanceGroup {
    fn new(destination: &Destination, instances: watch::Receiver<Option<Instances>>) -> InstanceGroup {
        let destination = destination.clone();
        let turn = AtomicU64::new(0);
        let removals = Default::default();
        let task = JoinSet::new();
        InstanceGroup { destination, turn, removals, silence: SilenceChecks::default(), instances, task }
    }

    fn watch(source: &Arc<dyn ProxySource>, destination: &Destination) -> Arc<InstanceGroup> {
        let publisher = InstancePublisher::new(source, destination);
        let mut group = InstanceGroup::new(destination, publisher.tx.subscribe());
        let mut query = source.instances(destination);
        let name = format!("instances of {}", destination.service);
        let removals = group.removals.clone();
        group.task.spawn_boxed(async move {
            loop {
                let endpoints = next_query_result(&mut query, &name, &removals, &publisher).await;
                publisher.publish(endpoints.unwrap_or_default());
            }
        });
        Arc::new(group)
    }

    /// The healthy instances; none if they cannot be loaded.
    pub async fn instances(&self) -> Instances {
        latest_value(&self.instances).await.unwrap_or_default()
    }

    /// Returns the healthy instances. Unlike [`InstanceGroup::instances`], does not wait for the query's first result.
    pub fn cached_instances(&self) -> Instances {
        self.instances.borrow().clone().unwrap_or_default()
    }
}

/// Returns the next result of `query`, and retries after errors such as an outage. The cached addresses stay in use
/// meanwhile.
///
/// Returns `None` if the query's datacenter is unknown or was removed. The caller must then stop using the cached
/// addresses, even though they may still be routable.
async fn next_query_result<T>(
    query: &mut BlockingQuery<T>,
    name: &str,
    removals: &watch::Sender<()>,
    publisher: &InstancePublisher,
) -> Option<T> {
    loop {
        match query.next().await {
            Ok(response) => return Some(response.value),
            Err(error) if error.is_unknown_datacenter() => {
                tracing::warn!(query = name, %error, "the datacenter of an upstream is unknown or was removed");
                removals.send_replace(());
                return None;
            }
            Err(error) => {
                log_failure(name, &error);
                publisher.publish_empty_list_if_offline(&error);
            }
        }
    }
}

impl InstancePublisher {
    fn new(source: &Arc<dyn ProxySource>, destination: &Destination) -> InstancePublisher {
        InstancePublisher { source: Arc::clone(source), destination: destination.clone(), tx: watch::Sender::new(None) }
    }

    /// Publishes new endpoints. Unchanged endpoints keep their connections and their health state.
    fn publish(&self, mut endpoints: Vec<Endpoint>) {
        endpoints.sort();
        let before = self.tx.borrow().clone().unwrap_or_default();
        let instance = |endpoint: &Endpoint| match before.binary_search_by(|known| known.endpoint.cmp(endpoint)) {
            Ok(index) => Arc::clone(&before[index]),
            Err(_) => Arc::new(Instance {
                id: stable_hash(&join_host_port(&endpoint.host, endpoint.port)),
                endpoint: endpoint.clone(),
                active: AtomicUsize::new(0),
                health: Mutex::default(),
                pool: Pool::default(),
                direct_failure: DirectRouteFailure::default(),
                direct_connections: Arc::default(),
                node_failure: NodeFailureSignal::default(),
            }),
        };
        self.tx.send_replace(Some(endpoints.iter().map(instance).collect()));
        let unlisted = before.iter().filter(|instance| endpoints.binary_search(&instance.endpoint).is_err());
        unlisted.for_each(|instance| self.watch_node_of_busy_instance(instance));
    }

    /// Publishes an empty list if `error` says that the destination's site is offline and no list has been published
    /// yet. Requests then do not wait for a list that cannot arrive.
    fn publish_empty_list_if_offline(&self, error: &Error) {
        if self.tx.borrow().is_none() && is_site_offline(error) {
            self.publish(Vec::new());
        }
    }

    fn watch_node_of_busy_instance(&self, instance: &Instance) {
        if instance.active.load(Ordering::Relaxed) > 0 {
            // Query all instances of the service, without the subset's filter, because this instance may no longer
            // match that filter.
            let service = Destination { filter: String::new(), ..self.destination.clone() };
            instance.node_failure.watch_for_failure(self.source.failed_instances(&service), &instance.endpoint);
        }
    }
}

impl Drop for InstancePublisher {
    /// Keeps detecting node failures after this publisher is gone, by starting a watch for each instance that is still
    /// in use. This is needed because a connection can outlive the route that selected its instance.
    fn drop(&mut self) {
        let instances = self.tx.borrow().clone().unwrap_or_default();
        instances.iter().for_each(|instance| self.watch_node_of_busy_instance(instance));
    }
}

/// Publishes the routing of an upstream for as long as this future is polled.
pub(super) async fn publish_upstream_routing(
    source: Arc<dyn ProxySource>,
    upstream: Upstream,
    tx: watch::Sender<Option<Arc<RoutingSnapshot>>>,
) {
    if upstream.is_prepared_query {
        return publish_prepared_query_routing(&source, &upstream, &tx).await;
    }
    let publish_table = |table: RouteTable| {
        let before = tx.borrow().clone();
        let group = |destination: &Destination| {
            let mut known = before.iter().flat_map(|routing| &routing.groups);
            let known = known.find(|group| group.destination == *destination).cloned();
            known.unwrap_or_else(|| InstanceGroup::watch(&source, destination))
        };
        let groups = table.destinations.iter().map(group).collect();
        tx.send_replace(Some(Arc::new(RoutingSnapshot { table, groups })));
    };
    if !upstream.peer.is_empty() {
        let Upstream { service, peer, .. } = upstream;
        return publish_table(RouteTable::for_single_destination(Destination {
            service,
            peer,
            ..Destination::default()
        }));
    }
    let mut query = source.chain(&upstream.service, &upstream.datacenter);
    let name = format!("discovery chain of {}", upstream.service);
    let mut current = None;
    loop {
        let chain = next_value(&mut query, &name).await;
        if current.as_ref() != Some(&chain) {
            publish_table(RouteTable::compile(&chain));
            current = Some(chain);
        }
    }
}

/// Publishes the routing of an upstream whose destination is a prepared query. The query's result names the service and
/// the datacenter, which change when the query fails over.
async fn publish_prepared_query_routing(
    source: &Arc<dyn ProxySource>,
    upstream: &Upstream,
    tx: &watch::Sender<Option<Arc<RoutingSnapshot>>>,
) {
    let mut query = source.prepared_query(&upstream.service, &upstream.datacenter);
    let name = format!("prepared query {}", upstream.service);
    let (mut destination, mut endpoints) = loop {
        match query.next().await {
            Ok(response) => break response.value,
            Err(error) => {
                log_failure(&name, &error);
                // If the site is offline, publish an empty result, so that requests fail at once instead of waiting for
                // the first result.
                if is_site_offline(&error) {
                    break Default::default();
                }
            }
        }
    };
    loop {
        let publisher = InstancePublisher::new(source, &destination);
        let group = InstanceGroup::new(&destination, publisher.tx.subscribe());
        let removals = group.removals.clone();
        let groups = vec![Arc::new(group)];
        tx.send_replace(Some(Arc::new(RoutingSnapshot {
            table: RouteTable::for_single_destination(destination.clone()),
            groups,
        })));
        let current = destination.clone();
        while destination == current {
            publisher.publish(endpoints);
            let next = next_query_result(&mut query, &name, &removals, &publisher).await;
            (destination, endpoints) = next.unwrap_or_else(|| (current.clone(), Vec::new()));
        }
    }
}
