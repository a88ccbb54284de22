//! The desired and reported state of a simulated site. A simulated site uses the wire format and the pacing of a real
//! site, but writes no Raft log.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_core::encoding::EncodeError;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::delivery::{BundleUpdate, BundleVersion};
use agent_fleet_records::desired::Bundle;
use agent_fleet_records::report::{Report, ServiceHealth};
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::report::{PacingDecision, ReportPacer, ReportUpdate};
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_runtime::env::Env;
use agent_uplink::Uplink;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until};

use super::values;

const SERVICES_PER_SITE: usize = 36;

/// The services that can fail, which are the first three of each site. At every tenth site, one of them is failing.
const FAILING_SERVICES: [&str; 3] = ["till", "scale", "printer"];

/// How long the nodes of a site take to converge on a new revision.
const SIMULATED_CONVERGENCE_DELAY: Duration = Duration::from_millis(500);

/// Writes a WAN message. The framing is duplicated here so that the benchmark builds without Raft.
pub(super) async fn write_wan_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: Result<Vec<u8>, EncodeError>,
) -> io::Result<()> {
    let message = message.map_err(io::Error::other)?;
    stream.write_all(&[&(message.len() as u32).to_be_bytes(), &message[..]].concat()).await
}

pub(super) async fn read_wan_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

fn build_site_report(site: usize, applied: RevisionId, converged: bool) -> Report {
    let failing = site.is_multiple_of(10).then(|| FAILING_SERVICES[site / 10 % FAILING_SERVICES.len()]);
    let others = (FAILING_SERVICES.len()..SERVICES_PER_SITE).map(|number| format!("back-office-{number}"));
    let health = |name: String| {
        let critical = u32::from(failing == Some(&name));
        ServiceHealth { name, passing: 2 - critical, warning: 0, critical }
    };
    let problem = |service: &str| Problem {
        kind: ProblemKind::Check,
        node: format!("shop-{site}"),
        service: service.to_owned(),
        name: format!("service:{service}"),
        detail: "dial tcp 127.0.0.1:8080: connect: connection refused".to_owned(),
    };
    Report {
        applied,
        converged,
        services: FAILING_SERVICES.map(String::from).into_iter().chain(others).map(health).collect(),
        problems: failing.map(problem).into_iter().collect(),
        problem_count: failing.is_some().into(),
        service_count: SERVICES_PER_SITE as u32,
        checks_critical: failing.is_some().into(),
        ..Report::default()
    }
}

/// Runs one simulated site until its connection fails. The site applies the hub's revisions and sends reports. Once a
/// revision adds a `values` block, the site also sends batches of metric values.
///
/// `received` is called for each message from the hub, with the message's revision if it has one. `delivered_values` is
/// called for each batch that the hub acknowledges.
pub(super) async fn run_simulated_site(
    (site, env, uplink): (usize, &Env, &Uplink),
    bundle: &mut Bundle,
    received: impl Fn(Option<RevisionId>),
    delivered_values: impl Fn(),
) -> io::Result<Infallible> {
    let (mut updates, reports) =
        tokio::try_join!(uplink.open_stream(), uplink.open_stream()).map_err(io::Error::other)?;
    let (mut requests, mut reports) = tokio::io::split(reports);
    // The channel holds a tuple: the applied revision, whether the site has converged, and the hub's last request for a
    // report.
    let (state, mut changes) = watch::channel((bundle.revision, true, 0));
    let values_selected = Notify::new();
    let following = async {
        write_wan_message(&mut updates, postcard::to_vec(&SiteRequest::Follow(BundleVersion::of(bundle)))).await?;
        loop {
            let update: BundleUpdate =
                postcard::from_bytes(&read_wan_message(&mut updates).await?).map_err(io::Error::other)?;
            let had_values = values::has_values_block(bundle);
            update.apply_to(bundle).map_err(io::Error::other)?;
            if !had_values && values::has_values_block(bundle) {
                values_selected.notify_one();
            }
            received(Some(bundle.revision));
            state.send_modify(|state| (state.0, state.1) = (bundle.revision, false));
            sleep(SIMULATED_CONVERGENCE_DELAY).await;
            state.send_modify(|state| state.1 = true);
        }
    };
    let listening = async {
        loop {
            let request = postcard::from_bytes(&read_wan_message(&mut requests).await?).map_err(io::Error::other)?;
            received(None);
            state.send_modify(|state| state.2 = request);
        }
    };
    let reporting = async {
        write_wan_message(&mut reports, postcard::to_vec(&SiteRequest::Reports)).await?;
        let mut pacer = ReportPacer::default();
        let mut answered = 0;
        loop {
            let (applied, converged, request) = *changes.borrow_and_update();
            let now = env.now();
            let report = build_site_report(site, applied, converged);
            let is_requested = request != std::mem::replace(&mut answered, request);
            let step = if is_requested {
                PacingDecision::Send(pacer.record_sent(now, report))
            } else {
                pacer.decide(now, report)
            };
            let due = if let PacingDecision::Wait(due) = step { Some(due) } else { None };
            if let PacingDecision::Send(delta) = step {
                write_wan_message(&mut reports, postcard::to_vec(&ReportUpdate { request, delta })).await?;
            }
            tokio::select! {
                biased;
                changed = changes.changed() => changed.map_err(io::Error::other)?,
                () = sleep_until(env.to_tokio_instant(due.unwrap_or(now))), if due.is_some() => {}
            }
        }
    };
    let sending_values = async {
        values_selected.notified().await;
        values::send_batches(uplink, env, delivered_values).await
    };
    tokio::select! {
        biased;
        error = following => error,
        error = listening => error,
        error = reporting => error,
        error = sending_values => error,
    }
}
