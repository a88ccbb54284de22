//! Samples the metric values that the hub has selected from each node's checks, and sends them to the leader. The
//! leader forwards them to the hub.
//!
//! A node authenticates with its certificate or its agent token, as it does when it sends its status. The node keeps no
//! backlog: after a failure, it samples new values.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_cluster::client::RetryPolicy;
use agent_cluster::rpc::{CatalogRequestHead, RequestHead, TrafficLane};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::identity::Principal;
use agent_core::fleet::values::ValueSelection;
use agent_core::level::{LEVEL_TAG, Level, SAFE_ROLLOUTS_LEVEL};
use agent_core::local::LocalView;
use agent_fleet_rules::values::NodeValues;
use agent_fleet_rules::values::sampler::{MetricReading, Sampler};
use agent_gossip::{Member, Status};
use agent_local::checks::Prober;
use agent_local::plugin::PluginMetric;
use agent_runtime::silence;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::node_status::{StatusError, authorize_node, decode_status_response};
use crate::{Api, ServerApi};

/// The size limit for an encoded [`NodeValues`], in bytes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);

const SEND_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Samples the metric values of this node's checks, and sends them to the leader. Runs until the future is dropped.
///
/// `selections` says which metrics to sample. It also wakes this task whenever the hub's definitions change, even if
/// the selection stays the same.
pub async fn run(api: Arc<Api>, prober: Arc<dyn Prober>, mut selections: watch::Receiver<ValueSelection>) {
    let (mut sampler, mut backoff) = (Sampler::default(), SEND_BACKOFF);
    sampler.set_selection(selections.borrow_and_update().clone(), api.env.now());
    loop {
        let mut due = None;
        if !sampler.is_idle() {
            let (values, next) = sample_node_values(&api, &*prober, &sampler);
            match Box::pin(send_values_to_leader(&api, &values)).await {
                Ok(()) => {
                    backoff.reset();
                    sampler = next;
                    due = sampler.next_sample_time(api.env.now());
                }
                Err(error) => {
                    tracing::debug!(%error, "could not send this node's values to the leader");
                    due = Some(api.env.now() + with_jitter(backoff.next_delay(), api.env.random.u64()));
                }
            }
        }
        tokio::select! {
            biased;
            Ok(()) = selections.changed() => sampler.set_selection(selections.borrow_and_update().clone(), api.env.now()),
            () = sleep_until(api.env.to_tokio_instant(due.unwrap_or_default())), if due.is_some() => {}
            else => return,
        }
    }
}

fn sample_node_values(api: &Api, prober: &dyn Prober, sampler: &Sampler) -> (NodeValues, Sampler) {
    let view = api.local.view();
    let metrics = prober.latest_metrics(&|check| view.checks.contains_key(check));
    let readings = metrics.iter().filter_map(|metric| metric_to_reading(&api.identity.node_name, &view, metric));
    sampler.sample(&readings.collect::<Vec<_>>(), api.env.now())
}

fn metric_to_reading<'a>(node: &'a str, view: &'a LocalView, metric: &'a PluginMetric) -> Option<MetricReading<'a>> {
    let check = metric.check_id()?;
    let mut labels = vec![("node", node), ("service", view.checks.get(check)?.check.service_name.as_str())];
    labels.extend(metric.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())));
    Some(MetricReading { check, metric: metric.reported_name(), labels, value: metric.value })
}

/// Whether a member is a live server of version 0.7. Such a server would log an error for each request that carries
/// node values.
pub(super) fn is_server_too_old_for_node_values(member: &Member) -> bool {
    let tags = &member.profile.tags;
    member.status == Status::Alive
        && tags.get("role").is_some_and(|role| role == "consul")
        && tags.get(LEVEL_TAG).and_then(|text| text.parse::<Level>().ok()) < Some(SAFE_ROLLOUTS_LEVEL)
}

async fn send_values_to_leader(api: &Api, values: &NodeValues) -> Result<(), StatusError> {
    if values.is_empty() {
        return Ok(());
    }
    if api.gossip.roster().members.iter().any(is_server_too_old_for_node_values) {
        return Err(StatusError::NoLeader);
    }
    let (node, token) = (&api.identity.node_name, api.access.token(TokenPurpose::Agent));
    let payload = Bytes::from(postcard::to_allocvec(values).map_err(|_| StatusError::Malformed)?);
    let request = async {
        let servers = match api {
            Api::Server(server) => return queue_values_at_leader(server, node, &token, payload.clone(), false).await,
            Api::Client(client) => &client.servers,
        };
        let head =
            RequestHead::CatalogAs(&token, CatalogRequestHead::Values { node: node.clone(), is_forwarded: false });
        let retry_policy = RetryPolicy { until: Instant::now(), repeatable: true, per_server_timeout: None };
        let call = |to| servers.pool.call_unary(to, TrafficLane::Requests, &head, payload.clone());
        decode_status_response(servers.call_with_retries(retry_policy, call).await)
    };
    silence::timeout(SEND_TIMEOUT, request).await.unwrap_or(Err(StatusError::NoLeader))
}

/// Receives another agent's metric values, and queues them at the leader. `who` is the identity in that agent's
/// certificate, if it has a certificate.
pub(crate) async fn handle_values_request(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    (node, is_forwarded): (&str, bool),
    payload: Bytes,
) -> Result<(), StatusError> {
    authorize_node(api, (who, token), node).await?;
    if payload.len() > MESSAGE_BYTES_MAX {
        return Err(StatusError::Malformed);
    }
    queue_values_at_leader(api, node, token, payload, is_forwarded).await
}

async fn queue_values_at_leader(
    api: &ServerApi,
    node: &str,
    token: &str,
    payload: Bytes,
    is_forwarded: bool,
) -> Result<(), StatusError> {
    let leadership = api.consensus.leadership();
    if leadership.is_self {
        let values = postcard::from_bytes::<NodeValues>(&payload).ok().filter(|values| values.is_valid_for(node));
        let is_queued = api.fleet.outbox.queue_node_values(values.ok_or(StatusError::Malformed)?);
        return is_queued.then_some(()).ok_or(StatusError::NoLeader);
    }
    let leader = leadership.leader.as_ref().filter(|_| !is_forwarded).ok_or(StatusError::NoLeader)?;
    let head = RequestHead::CatalogAs(token, CatalogRequestHead::Values { node: node.to_owned(), is_forwarded: true });
    decode_status_response(api.servers.call_unary(leader.address, TrafficLane::Requests, &head, payload).await)
}
