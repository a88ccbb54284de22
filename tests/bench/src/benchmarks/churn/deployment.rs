//! A rolling deployment: each instance of a service is updated once, while every client agent watches the service.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::{SETUP_CONNECTIONS, address_of, start_client};
use crate::caller::AGENT_TIMEOUT;
use crate::histogram::Histogram;
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::CpuTimer;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{CPU_PER_REQUEST, Figure, P50, P99};
use crate::wire::{self, Connection};

/// The report label for the rolling deployment, which measures the time from a write until a watcher receives it.
pub const DEPLOYMENT_LABEL: &str = "rolling deployment: write to watcher";

/// The interval between updates, which gives 50 changes per second.
const INSTANCE_UPDATE_INTERVAL: Duration = Duration::from_millis(20);

/// The number of concurrent writers. Several are needed, so that a slow write does not delay the next write.
const WRITERS: usize = 25;

/// The Consul index and the arrival time of each response that one watcher received.
type ResponseArrivals = Rc<RefCell<Vec<(u64, Instant)>>>;

/// Measures the latency of every change at every watcher, and the server's CPU time per change.
pub fn measure_rolling_deployment(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let server = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let instances = options.nodes / 10;
    send_each_once(&server, SETUP_CONNECTIONS, instances, |number, request| encode_registration(number, "1", request))?;
    let mut clients = (0..options.agents).map(|_| start_client(options, &server)).collect::<io::Result<Vec<_>>>()?;
    clients.iter_mut().try_for_each(ProcessUnderTest::wait_for_leadership)?;
    server.wait_until_idle()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (latencies, cpu) = LocalSet::new().block_on(&runtime, deploy(&server, &clients, instances))?;
    let figure = |metric, time: Duration| Figure { line: DEPLOYMENT_LABEL, metric, value: time.as_secs_f64() * 1e6 };
    let cpu = cpu.div_f64(instances as f64);
    Ok(vec![figure(P50, latencies.quantile(0.5)), figure(P99, latencies.quantile(0.99)), figure(CPU_PER_REQUEST, cpu)])
}

fn encode_registration(number: u64, version: &str, request: &mut Vec<u8>) {
    let body = json!({"Node": format!("n{number}"), "Address": address_of(number),
        "Service": {"Service": "web", "Port": number + 1, "Tags": ["http"], "Meta": {"version": version}},
        "Check": {"CheckID": "http", "Name": "http", "ServiceID": "web", "Status": "passing"}});
    wire::encode_put(request, format_args!("/v1/catalog/register"), body.to_string().as_bytes());
}

async fn deploy(
    server: &ProcessUnderTest,
    clients: &[ProcessUnderTest],
    instances: u64,
) -> io::Result<(Histogram, Duration)> {
    let mut watchers = JoinSet::new();
    let responses: Vec<ResponseArrivals> = clients.iter().map(|_| ResponseArrivals::default()).collect();
    for (client, responses) in clients.iter().zip(&responses) {
        watchers.spawn_local(watch(client.api(), Rc::clone(responses)));
    }
    wait_for_index(1, &responses, &mut watchers).await?;

    let timer = CpuTimer::start(server.id())?;
    let start = Instant::now() + 5 * INSTANCE_UPDATE_INTERVAL;
    let address = server.api();
    // The writes have their own thread, so that reading responses does not delay them.
    let write = move || {
        Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(update_instances_on_schedule(address, instances, start))
    };
    tokio::task::spawn_blocking(write).await??;
    let changes = fetch_modify_index_per_instance(address).await?;
    let last = changes.iter().map(|(_, index)| *index).max().unwrap_or(0);
    wait_for_index(last, &responses, &mut watchers).await?;
    let cpu = timer.elapsed()?;

    let mut latencies = Histogram::new();
    for responses in responses.iter().map(|responses| responses.borrow()) {
        for (number, index) in &changes {
            let (_, arrival) = responses.iter().find(|(seen, _)| seen >= index).expect("it has seen the last change");
            latencies.record(*arrival - scheduled_update_time(start, *number));
        }
    }
    Ok((latencies, cpu))
}

/// Returns the scheduled time of an update. Latency is measured from that time, even if the write is sent late.
fn scheduled_update_time(start: Instant, number: u64) -> Instant {
    start + INSTANCE_UPDATE_INTERVAL * number as u32
}

async fn update_instances_on_schedule(server: SocketAddr, instances: u64, start: Instant) -> io::Result<()> {
    let mut writers = JoinSet::new();
    for first in 0..WRITERS as u64 {
        writers.spawn(async move {
            let mut connection = Connection::open(server).await?;
            for number in (first..instances).step_by(WRITERS) {
                let mut request = Vec::new();
                encode_registration(number, "2", &mut request);
                sleep_until(scheduled_update_time(start, number)).await;
                exchange(&mut connection, &request).await?;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

async fn watch(client: SocketAddr, responses: ResponseArrivals) -> io::Result<()> {
    let mut connection = Connection::open(client).await?;
    let mut index = 0;
    loop {
        let mut request = Vec::new();
        wire::encode_get(&mut request, format_args!("/v1/health/service/web?passing&stale&index={index}"));
        index = exchange(&mut connection, &request).await?.index.unwrap_or(0);
        responses.borrow_mut().push((index, Instant::now()));
    }
}

async fn wait_for_index(
    index: u64,
    responses: &[ResponseArrivals],
    watchers: &mut JoinSet<io::Result<()>>,
) -> io::Result<()> {
    let deadline = Instant::now() + AGENT_TIMEOUT;
    while responses.iter().any(|responses| responses.borrow().last().is_none_or(|(seen, _)| *seen < index)) {
        if let Some(ended) = watchers.try_join_next() {
            ended??;
        }
        if Instant::now() > deadline {
            return Err(io::Error::other(format!("timed out waiting for all watchers to reach index {index}")));
        }
        sleep(INSTANCE_UPDATE_INTERVAL).await;
    }
    Ok(())
}

/// Returns one `(instance number, ModifyIndex)` pair for each service instance. Fails if the deployment has not updated
/// every instance.
async fn fetch_modify_index_per_instance(server: SocketAddr) -> io::Result<Vec<(u64, u64)>> {
    let mut connection = Connection::open(server).await?;
    let mut request = Vec::new();
    wire::encode_get(&mut request, format_args!("/v1/health/service/web"));
    exchange(&mut connection, &request).await?;
    let instances: Vec<Value> = serde_json::from_slice(&connection.body)?;
    let change = |service: &Value| {
        let index = service["ModifyIndex"].as_u64().filter(|_| service["Meta"]["version"] == "2")?;
        Some((service["Port"].as_u64()? - 1, index))
    };
    let changes: Option<Vec<_>> = instances.iter().map(|instance| change(&instance["Service"])).collect();
    changes.ok_or_else(|| io::Error::other("an instance was not updated"))
}

async fn exchange(connection: &mut Connection, request: &[u8]) -> io::Result<wire::Head> {
    let head = connection.exchange(request).await?;
    match head.status {
        200 => Ok(head),
        status => Err(io::Error::other(format!("status {status}: {}", String::from_utf8_lossy(&connection.body)))),
    }
}
