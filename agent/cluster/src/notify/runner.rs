//! The leader's task for one notifier: feeds the state machine, proposes its writes and performs its deliveries.
//!
//! Each delivery runs in its own task, so new alerts are still queued while a receiver hangs.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::Collection;
use agent_core::store::Watch;
use agent_core::watch::Topic;
use agent_monitor_rules::alert::repetition::RepeatAlertsResult;
use agent_monitor_rules::alert::settings::NotifierSettings;
use agent_monitor_rules::alert::{AlertSource, Notifier};
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert, RetryTiming};
use agent_raft::ReadMode;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::remote::{Delivery, deliver_on_any_server};
use super::supervisor::{Deps, RAFT_RETRY_DELAY, SiteSource};
use crate::leader::Leader;

/// The minimum time between two passes over all sites.
const SITE_SCAN_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// How often the findings of all nodes are read. They also end without an event, when a node stops reporting them.
const FINDINGS_SCAN_INTERVAL: Duration = Duration::from_secs(10);

const TASK_FAILED_MESSAGE: &str = "the delivery ended with an internal error";

/// Resolves at or after `earliest`, once a site's record, connection or report has changed. The future is safe to
/// cancel.
async fn wait_for_site_change(sites: &mut watch::Receiver<u64>, records: &mut Watch, earliest: Instant) {
    sleep_until(earliest).await;
    tokio::select! {
        biased;
        _ = sites.changed() => {}
        () = records => {}
    }
}

/// Runs the notifier `name` on the leader until the task is aborted.
pub(super) async fn run<S: SiteSource>(
    deps: Arc<Deps>,
    source: Arc<S>,
    name: String,
    mut reloaded: watch::Receiver<NotifierSettings>,
    leader: Leader,
) {
    let settings = reloaded.borrow_and_update().clone();
    let mut machine = Notifier::<S::Alerts>::new(&name, &deps.datacenter, &settings, deps.env.random.u64());
    let mut changed =
        deps.store.watch(&[Topic::Checks, Topic::documents(Collection::Alert), Topic::documents(Collection::Rollout)]);
    let mut sites = source.site_changes();
    let mut records = deps.store.watch(&[Topic::documents(Collection::Site)]);
    let mut has_sites = settings.sources.watches_sites();
    let mut sites_read_at = None;
    let mut statuses = source.node_status_changes();
    machine.set_withdrawn_checks(source.withdrawn_checks());
    let mut delivery = JoinSet::new();
    let mut repetition = JoinSet::new();
    let mut next_findings = settings.sources.findings.then(Instant::now);
    loop {
        if next_findings.is_some_and(|due| due <= Instant::now()) {
            machine.set_findings(source.findings());
            next_findings = Some(Instant::now() + FINDINGS_SCAN_INTERVAL);
        }
        let next_sites = *sites_read_at.get_or_insert_with(|| {
            source.refresh_sites(machine.source_mut(), has_sites);
            Instant::now()
        }) + SITE_SCAN_INTERVAL_MIN;
        let now = deps.env.now();
        let state = deps.store.snapshot();
        let ops = machine.plan_alert_updates(now, deps.env.clock.wall_ms(), &state);
        if let Some(message) = machine.start_delivery(now, &state) {
            delivery.spawn_boxed(deliver(Arc::clone(&deps), name.clone(), leader.clone(), message));
        }
        if let Some(alerts) = machine.start_alert_repetition(now, &state) {
            repetition.spawn_boxed(repeat_alerts(Arc::clone(&deps), name.clone(), leader.clone(), alerts));
        }
        drop(state);
        deps.notifiers.activity().progress.insert(name.clone(), machine.delivery_progress());
        let mut deadline = machine.deadline();
        if !ops.is_empty() {
            if let Err(error) = leader.write_documents(ops).await {
                tracing::warn!(notifier = %name, %error, "could not update the notification queue; retrying");
                sleep(RAFT_RETRY_DELAY).await;
            }
            deadline = Some(now);
        }
        tokio::select! {
            biased;
            Some(result) = delivery.join_next() => finish_delivery(&deps, &name, &mut machine, result),
            Some(result) = repetition.join_next() => finish_alert_repetition(&deps, &name, &mut machine, result),
            Ok(()) = reloaded.changed() => {
                let settings = reloaded.borrow_and_update();
                machine.configure(&settings);
                (has_sites, sites_read_at) = (settings.sources.watches_sites(), None);
                next_findings = settings.sources.findings.then(Instant::now);
            }
            () = sleep_until(next_findings.unwrap_or(next_sites)), if next_findings.is_some() => {}
            () = wait_for_site_change(&mut sites, &mut records, next_sites), if has_sites => sites_read_at = None,
            () = &mut changed => {}
            Ok(()) = statuses.changed() => machine.set_withdrawn_checks(source.withdrawn_checks()),
            () = sleep_until(deps.env.to_tokio_instant(deadline.unwrap_or(now))), if deadline.is_some() => {}
        }
    }
}

/// Confirms before each delivery attempt that this server is still the leader. Otherwise, a former leader could send an
/// alert about a failure after the new leader has already reported the recovery from that failure.
async fn confirm_leadership(leader: &Leader) -> Result<(), DeliveryError> {
    if leader.term.barrier(ReadMode::Quorum).await.is_err() {
        return Err(DeliveryError::temporary("this server could not confirm that it is still the leader"));
    }
    Ok(())
}

async fn deliver(deps: Arc<Deps>, name: String, leader: Leader, message: Notification) -> Result<(), DeliveryError> {
    confirm_leadership(&leader).await?;
    let id = message.id.clone();
    let title = message.title.clone();
    let result = deliver_on_any_server(&deps, &name, Delivery::Message(Box::new(message))).await.map(drop);
    match &result {
        Ok(()) => tracing::info!(notifier = %name, %id, %title, "delivered a notification"),
        Err(error) if error.retry == RetryTiming::Never => {
            tracing::error!(notifier = %name, %id, %title, %error, "dropped a notification that the receiver rejected");
        }
        Err(_) => {}
    }
    result
}

async fn repeat_alerts(
    deps: Arc<Deps>,
    name: String,
    leader: Leader,
    alerts: Vec<RepeatedAlert>,
) -> RepeatAlertsResult {
    confirm_leadership(&leader).await?;
    deliver_on_any_server(&deps, &name, Delivery::Repetition(alerts)).await
}

fn finish_delivery(
    deps: &Deps,
    name: &str,
    machine: &mut Notifier<impl AlertSource>,
    task: Result<Result<(), DeliveryError>, JoinError>,
) {
    let result = task.unwrap_or_else(|_| Err(DeliveryError::temporary(TASK_FAILED_MESSAGE)));
    if let Err(error) = &result
        && error.retry != RetryTiming::Never
        && error.message != machine.delivery_progress().last_error
    {
        tracing::warn!(notifier = %name, %error, "could not deliver a notification; it stays queued and is retried");
    }
    let mut activity = deps.notifiers.activity();
    let attempts = activity.attempts.entry(name.to_owned()).or_default();
    attempts.delivered += u64::from(result.is_ok());
    attempts.failed += u64::from(result.is_err());
    machine.finish_delivery(deps.env.now(), result);
}

fn finish_alert_repetition(
    deps: &Deps,
    name: &str,
    machine: &mut Notifier<impl AlertSource>,
    task: Result<RepeatAlertsResult, JoinError>,
) {
    let result = task.unwrap_or_else(|_| Err(DeliveryError::temporary(TASK_FAILED_MESSAGE)));
    deps.notifiers.activity().attempts.entry(name.to_owned()).or_default().failed += u64::from(result.is_err());
    let previous_error = machine.delivery_progress().last_error;
    machine.finish_alert_repetition(deps.env.now(), result);
    let error = machine.delivery_progress().last_error;
    if !error.is_empty() && error != previous_error {
        tracing::warn!(notifier = %name, "{error}");
    }
}
