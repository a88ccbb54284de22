//! Samples the metric values that the hub has selected from each node's checks, and sends them to the leader. The
//! leader forwards them to the hub.
//!
//! A node authenticates with its certificate or its agent token, as it does when it sends its status. The rules of its
//! backlog are in [`agent_fleet_rules::values::node_backlog`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_cluster::rpc::{CatalogRequestHead, RequestHead, TrafficLane};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::identity::Principal;
use agent_core::forwarding::Policy;
use agent_fleet_records::values::ValueSelection;
use agent_fleet_rules::values::NodeValues;
use agent_fleet_rules::values::clock::HubClock;
use agent_fleet_rules::values::node_backlog::{FileUpdate, NodeBacklog, NodeOffer, NodeReceipt};
use agent_fleet_rules::values::sampler::{MetricReading, Sampler};
use agent_local::checks::Prober;
use agent_local::plugin::PluginMetric;
use agent_node_rules::local::LocalView;
use agent_runtime::task::spawn_blocking;
use agent_runtime::{durable_file, silence};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;

use super::node_status::{StatusError, authorize_node};
use crate::{Api, ServerApi};

/// The size limit for an encoded [`NodeOffer`], in bytes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between two messages, while the node has values that the hub has not acknowledged.
const SEND_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The file in the data directory that holds the backlog, followed by its CRC-32.
const BACKLOG_FILE: &str = "value-backlog";

/// Samples the metric values of this node's checks, and sends them to the leader, until `stopped` resolves.
///
/// `selections` says which metrics to sample. It also wakes this task whenever the hub's definitions change, even if
/// the selection stays the same.
pub async fn run(
    api: Arc<Api>,
    prober: Arc<dyn Prober>,
    selections: watch::Receiver<ValueSelection>,
    data_dir: Option<PathBuf>,
    stopped: impl Future<Output = ()>,
) {
    let env = &api.env;
    let path = data_dir.map(|directory| directory.join(BACKLOG_FILE));
    let clock = HubClock::guess(env.clock.wall_ms(), env.now());
    let backlog = Mutex::new(NodeBacklog::new(env.random.u64(), clock, read_file(path.clone()).await.as_deref()));
    let sampled = Notify::new();
    let sent = Notify::new();
    let work = async {
        tokio::join!(
            take_samples(&api, &*prober, selections, &backlog, &sampled),
            send_backlog(&api, &backlog, &sampled, &sent)
        )
    };
    let keep_file = async {
        let mut stopped = std::pin::pin!(stopped);
        let mut is_stopping = false;
        while !is_stopping {
            is_stopping = tokio::select! {
                biased;
                () = &mut stopped => true,
                () = sent.notified() => false,
            };
            let update = backlog.lock().take_file_update(env.now(), is_stopping);
            if let Some((path, update)) = path.clone().zip(update) {
                update_file(path, update).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = keep_file => {}
        _ = work => {}
    }
}

async fn read_file(path: Option<PathBuf>) -> Option<Vec<u8>> {
    let path = path?;
    let bytes = spawn_blocking(move || durable_file::read_bounded(&path)).await.ok()?.ok()?;
    let intact =
        bytes.split_last_chunk().filter(|(content, sum)| durable_file::checksum(content).to_le_bytes() == **sum);
    if intact.is_none() {
        tracing::warn!("{BACKLOG_FILE} is damaged, so the measured values in it are lost");
    }
    Some(intact.map(|(content, _)| content.to_vec()).unwrap_or_default())
}

async fn update_file(path: PathBuf, update: FileUpdate) {
    let write = move || match update {
        FileUpdate::Write(bytes) => {
            durable_file::replace_secret(&path, &[&bytes[..], &durable_file::checksum(&bytes).to_le_bytes()].concat())
        }
        FileUpdate::Remove => durable_file::remove(&path),
    };
    if let Err(error) = spawn_blocking(write).await.map_err(std::io::Error::other).flatten() {
        tracing::warn!(%error, "could not save the measured values that wait for the hub");
    }
}

async fn take_samples(
    api: &Api,
    prober: &dyn Prober,
    mut selections: watch::Receiver<ValueSelection>,
    backlog: &Mutex<NodeBacklog>,
    sampled: &Notify,
) {
    let mut sampler = Sampler::default();
    sampler.set_selection(selections.borrow_and_update().clone(), api.env.now());
    loop {
        if !sampler.is_idle() {
            let values;
            (values, sampler) = sample_node_values(api, prober, &sampler);
            backlog.lock().push(values, api.env.now());
            sampled.notify_one();
        }
        let due = sampler.next_sample_time(api.env.now());
        tokio::select! {
            biased;
            Ok(()) = selections.changed() => sampler.set_selection(selections.borrow_and_update().clone(), api.env.now()),
            () = sleep_until(api.env.to_tokio_instant(due.unwrap_or_default())), if due.is_some() => {}
            else => return,
        }
    }
}

async fn send_backlog(api: &Api, backlog: &Mutex<NodeBacklog>, sampled: &Notify, sent: &Notify) {
    let mut backoff = SEND_BACKOFF;
    loop {
        while backlog.lock().is_empty() {
            sampled.notified().await;
            backoff.reset();
        }
        let message = backlog.lock().next_message();
        let asked = api.env.now();
        let has_more = match Box::pin(send_values_to_leader(api, &message)).await {
            Ok(receipt) => backlog.lock().record_response(receipt, asked, api.env.now()),
            Err(error) => {
                tracing::debug!(%error, "could not send this node's values to the leader");
                backlog.lock().record_failure(asked);
                false
            }
        };
        sent.notify_one();
        if !has_more {
            // New values end the wait early.
            let _ =
                tokio::time::timeout(with_jitter(backoff.next_delay(), api.env.random.u64()), sampled.notified()).await;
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

async fn send_values_to_leader(api: &Api, offer: &NodeOffer) -> Result<NodeReceipt, StatusError> {
    let node = &api.identity.node_name;
    let token = api.access.token(TokenPurpose::Agent);
    let payload = Bytes::from(offer.encode());
    let request = async {
        let servers = match api {
            Api::Server(server) => return queue_values_at_leader(server, node, &token, payload.clone(), false).await,
            Api::Client(client) => &client.servers,
        };
        let head =
            RequestHead::CatalogAs(&token, CatalogRequestHead::Values { node: node.clone(), is_forwarded: false });
        let call = |to| servers.pool.call_unary(to, TrafficLane::Requests, &head, payload.clone());
        decode_receipt(servers.call_with_retries(Policy::ONE_ROUND, call).await)
    };
    silence::timeout(SEND_TIMEOUT, request).await.unwrap_or(Err(StatusError::NoLeader))
}

/// Receives another agent's metric values, and queues them at the leader. `who` is the identity in that agent's
/// certificate, if it has a certificate.
///
/// The receipt is always `Some`. The `Option` keeps the postcard layout of the response.
pub(crate) async fn handle_values_request(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    (node, is_forwarded): (&str, bool),
    payload: Bytes,
) -> Result<Option<NodeReceipt>, StatusError> {
    authorize_node(api, (who, token), node).await?;
    if payload.len() > MESSAGE_BYTES_MAX {
        return Err(StatusError::Malformed);
    }
    queue_values_at_leader(api, node, token, payload, is_forwarded).await.map(Some)
}

async fn queue_values_at_leader(
    api: &ServerApi,
    node: &str,
    token: &str,
    payload: Bytes,
    is_forwarded: bool,
) -> Result<NodeReceipt, StatusError> {
    let leadership = api.consensus.leadership();
    if leadership.is_self {
        let offer =
            NodeOffer::decode(&payload).filter(|offer| offer.is_valid_for(node)).ok_or(StatusError::Malformed)?;
        return api.fleet.outbox.queue_node_values(node, offer).ok_or(StatusError::NoLeader);
    }
    let leader = leadership.leader.as_ref().filter(|_| !is_forwarded).ok_or(StatusError::NoLeader)?;
    let head = RequestHead::CatalogAs(token, CatalogRequestHead::Values { node: node.to_owned(), is_forwarded: true });
    decode_receipt(api.servers.call_unary(leader.address, TrafficLane::Requests, &head, payload).await)
}

fn decode_receipt<E>(response: Result<Bytes, E>) -> Result<NodeReceipt, StatusError> {
    let response = response.map_err(|_| StatusError::NoLeader)?;
    let result: Result<Option<NodeReceipt>, StatusError> =
        postcard::from_bytes(&response).map_err(|_| StatusError::Malformed)?;
    result?.ok_or(StatusError::Malformed)
}
