//! The hub's side of site reports: receives them, shares them between the hub's servers, and occasionally writes them
//! to Raft.

mod history;
mod overviews;
mod traffic;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_cluster::wan::exchange::{SiblingRequest, read_exactly, read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::ServerName;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, Index, UnixMs};
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_core::watch::Topic;
use agent_fleet_records::registry::Site;
use agent_fleet_records::report::{
    REPORT_BYTES_MAX, Report, ReportRecords, ReportedLimitsCache, SavedReport, SiteOverview, StoredReport,
};
use agent_fleet_rules::batches::split_into_batches;
use agent_fleet_rules::report::{RelabeledSites, ReportUpdate, SiteIndex};
use agent_runtime::env::Stream;
use agent_runtime::silence::UNMEASURED_PAUSE;
use agent_uplink::Uplink;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::changed_sites::{ChangedSites, SitesToVisit};
use crate::connections::{Connections, SiteChangeSubscription};
use crate::context::Context;
use crate::delivery::BundleCache;
use crate::records::Registry;
use crate::siblings::send_sibling_request;
use crate::sorted_lookup::SortedCursor;

/// The rate limit on the reports of one site, except for reports that the hub requests. A well-behaved site stays below
/// this limit.
const REPORT_RATE_LIMIT: Rate = Rate { per_second: 0.2, burst: 30.0 };

/// The size limit of a report update, in bytes. The limit is larger than the limit for a report, because a delta adds a
/// few bytes to each entry.
const REPORT_UPDATE_BYTES_MAX: usize = 2 * REPORT_BYTES_MAX;

/// The size limit of a stored report that hub servers share, in bytes. The limit is larger than the limit for a
/// received report, because a stored report also lists its failure causes.
const SIBLING_REPORT_BYTES_MAX: usize = 8 * REPORT_BYTES_MAX;

const REPORT_REFRESH_TIMEOUT: Duration = Duration::from_secs(15);

/// The minimum time between two scans for changed reports that the leader must save to Raft.
const REPORT_SCAN_INTERVAL: Duration = Duration::from_secs(15);

/// For each site with a changed report, the deadline for saving that report to Raft. Holds only future deadlines.
type ReportSaveDeadlines = BTreeMap<String, UnixMs>;

/// Why a site did not send its report on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefreshError {
    /// The site is not connected.
    #[error("the site is offline")]
    Offline,
    /// The site did not respond in time, or its connection was lost.
    #[error("the site did not respond to a request for its report")]
    NoResponse,
}

/// The sequence numbers of the report requests on one stream: the last request sent, and the last request that the site
/// has answered.
#[derive(Default)]
struct ReportRequestCounters {
    sent: watch::Sender<u64>,
    answered: watch::Sender<u64>,
}

#[derive(Default)]
struct ReportTable {
    /// The reports that have been received since this server started, by site name.
    received: BTreeMap<ServerName, StoredReport>,
    /// A decoded copy of each report that is saved in Raft, with the modify index of its document.
    saved: BTreeMap<ServerName, (Index, SavedReport)>,
    /// The report streams that sites have open to this server, by site name. The hub can ask a site for a fresh report
    /// over its stream. Each entry counts how many such requests were sent and answered.
    streams: BTreeMap<ServerName, Weak<ReportRequestCounters>>,
    subscriptions: Vec<Weak<SiteChangeSubscription>>,
    summaries: ReportedLimitsCache,
}

impl ReportTable {
    fn saved_report(&mut self, state: &State, name: &str) -> Option<&SavedReport> {
        let document = state.report_document(name)?;
        if self.saved.get(name).is_none_or(|(index, _)| *index != document.modify_index) {
            let mut saved = SavedReport::decode(&document)?;
            // If the received report equals the saved report, let the two share one allocation.
            if let Some(received) = self.received.get(name).filter(|received| **received == saved.stored) {
                saved.stored = received.clone();
            }
            self.summaries.deduplicate_limits(&mut saved.stored.report);
            self.saved.insert(name.into(), (document.modify_index, saved));
        }
        self.saved.get(name).map(|(_, saved)| saved)
    }

    fn current_report(&mut self, state: &State, name: &str, site: &Site) -> Option<StoredReport> {
        let received = self.received.get(name).cloned();
        newest_report(site, received.as_ref(), self.saved_report(state, name))
    }

    /// Sets each site's report to the result of [`ReportTable::current_report`], using a single pass over the tables.
    fn fill_in_reports(&mut self, state: &State, sites: &mut [SiteOverview]) {
        let mut received = SortedCursor::new(self.received.iter());
        let mut saved = SortedCursor::new(self.saved.iter());
        let mut documents = SortedCursor::new(state.report_documents());
        let mut undecoded = Vec::new();
        for site in sites {
            let received = received.advance_to(&site.name);
            let saved = saved.advance_to(&site.name);
            match (documents.advance_to(&site.name), saved) {
                (None, _) => site.report = newest_report(&site.record, received, None),
                (Some(document), Some((index, saved))) if *index == document.modify_index => {
                    site.report = newest_report(&site.record, received, Some(saved));
                }
                (Some(_), _) => undecoded.push(site),
            }
        }
        for site in undecoded {
            site.report = self.current_report(state, &site.name, &site.record);
        }
    }

    /// Stores a report, and sends it to the other hub servers.
    fn store_and_share(&mut self, name: ServerName, stored: StoredReport) {
        self.subscriptions
            .retain(|subscription| subscription.upgrade().inspect(|open| open.mark_changed(&name)).is_some());
        self.received.insert(name, stored);
    }
}

/// Returns the newer of the received report and the saved report. Ignores a report from a device that has since been
/// removed or replaced.
fn newest_report(site: &Site, received: Option<&StoredReport>, saved: Option<&SavedReport>) -> Option<StoredReport> {
    let received = received.filter(|stored| stored.belongs_to(site));
    let saved = saved.map(|saved| &saved.stored).filter(|stored| stored.belongs_to(site));
    saved.filter(|saved| received.is_none_or(|received| saved.supersedes(received))).or(received).cloned()
}

/// The reports of all sites, as this server knows them.
pub struct Reports {
    context: Arc<Context>,
    registry: Arc<Registry>,
    connections: Arc<Connections>,
    bundles: Arc<BundleCache>,
    table: Mutex<ReportTable>,
    failures: history::ReportedFailures,
    /// Caches whether a label change has altered a site's bundle.
    relabeled: Mutex<RelabeledSites>,
    /// The sites as of the last query, and those that have changed since.
    index: Mutex<(SiteIndex, ChangedSites)>,
}

/// Why a report stream ended.
pub(super) enum StreamEndReason {
    Malformed(String),
    Lost(io::Error),
}

impl From<io::Error> for StreamEndReason {
    fn from(error: io::Error) -> StreamEndReason {
        StreamEndReason::Lost(error)
    }
}

impl Reports {
    pub(crate) fn new(
        context: &Arc<Context>,
        registry: &Arc<Registry>,
        connections: &Arc<Connections>,
        bundles: &Arc<BundleCache>,
    ) -> Arc<Self> {
        Arc::new(Reports {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            connections: Arc::clone(connections),
            bundles: Arc::clone(bundles),
            table: Mutex::default(),
            failures: history::ReportedFailures::default(),
            relabeled: Mutex::default(),
            index: Mutex::new((SiteIndex::default(), connections.changed_sites())),
        })
    }

    /// The last report from the device that is currently registered for a site.
    pub(crate) fn current_report(&self, state: &State, name: &str, site: &Site) -> Option<StoredReport> {
        self.table.lock().current_report(state, name, site)
    }

    /// Sets each site's `report` field to the last report of the site's current device. `sites` must be sorted by name.
    pub(crate) fn fill_in_reports(&self, state: &State, sites: &mut [SiteOverview]) {
        self.table.lock().fill_in_reports(state, sites);
    }

    /// Returns the last report of a site. Every hub server has the report, not only the server that the site is
    /// connected to.
    pub fn report(&self, site: &str) -> Option<StoredReport> {
        self.current_report(&self.context.store.snapshot(), site, &*self.registry.target(site)?)
    }

    /// Asks a site to build and send a report now, regardless of the site's report pacing.
    ///
    /// # Errors
    /// The site is offline or did not respond. See [`RefreshError`].
    pub async fn refresh_report(&self, site: &str) -> Result<Arc<Report>, RefreshError> {
        if self.connections.has_session(site) {
            return Ok(self.request_report(site).await.ok_or(RefreshError::NoResponse)?.report);
        }
        let route = self.registry.site(site).and_then(|_| self.connections.routes(site).into_iter().next());
        let route = route.ok_or(RefreshError::Offline)?;
        let refreshed = async {
            if route.is_local {
                return self.request_report(site).await;
            }
            let mut stream =
                send_sibling_request(&route.uplink, SiblingRequest::RefreshReport(site.to_owned())).await.ok()?;
            let message = read_message_up_to(&mut stream, SIBLING_REPORT_BYTES_MAX).await.ok()?;
            let (stored, trailer) = split_message::<Option<StoredReport>>(&message).ok()?;
            let stored = stored?.with_decoded_json_fields(&trailer).ok()?;
            self.store_report_from_sibling(site.into(), stored.clone());
            Some(stored)
        };
        let stored = timeout(route.extend_timeout_for_rtt(REPORT_REFRESH_TIMEOUT), refreshed).await.ok().flatten();
        Ok(stored.ok_or(RefreshError::NoResponse)?.report)
    }

    /// Requests a new report from a site that is connected directly to this server.
    pub(super) async fn request_report(&self, site: &str) -> Option<StoredReport> {
        let exchange = async {
            let (mut answered, number) = loop {
                let requests = self.table.lock().streams.get(site).and_then(Weak::upgrade);
                if let Some(requests) = requests {
                    requests.sent.send_modify(|number| *number += 1);
                    break (requests.answered.subscribe(), *requests.sent.borrow());
                }
                // The site has no report stream yet. Give up if it is not connected. Otherwise wait, because a site
                // opens the stream right after the handshake.
                self.report_timeout(site)?;
                sleep(Duration::from_millis(100)).await;
            };
            answered.wait_for(|answered| *answered >= number).await.ok()?;
            self.report(site)
        };
        timeout(self.report_timeout(site)?, exchange).await.ok()?
    }

    /// How long to wait for a requested report. `None` unless the target is connected to this server.
    fn report_timeout(&self, name: &str) -> Option<Duration> {
        match self.connections.local_route(name) {
            Some(route) => Some(route.extend_timeout_for_rtt(REPORT_REFRESH_TIMEOUT)),
            None => self.connections.has_session(name).then_some(REPORT_REFRESH_TIMEOUT + UNMEASURED_PAUSE),
        }
    }

    /// Serves the report stream of a site. A newer stream from the same site replaces this stream.
    pub(super) async fn receive_reports(
        &self,
        site: &str,
        bucket: &Mutex<TokenBucket>,
        stream: Box<dyn Stream>,
    ) -> StreamEndReason {
        let requests = Arc::<ReportRequestCounters>::default();
        self.table.lock().streams.insert(site.into(), Arc::downgrade(&requests));
        let (mut from_site, mut to_site) = tokio::io::split(stream);
        let Err(end) = tokio::select! {
            biased;
            end = self.read_report_updates(site, bucket, &mut from_site, &requests) => end,
            end = send_report_requests(&mut to_site, requests.sent.subscribe()) => end,
        };
        end
    }

    async fn read_report_updates(
        &self,
        site: &str,
        bucket: &Mutex<TokenBucket>,
        from_site: &mut (impl AsyncRead + Unpin),
        requests: &Arc<ReportRequestCounters>,
    ) -> Result<std::convert::Infallible, StreamEndReason> {
        let revoked = || io::Error::from(io::ErrorKind::PermissionDenied);
        let device_ms = self.registry.target(site).and_then(|site| site.target_since_ms()).ok_or_else(revoked)?;
        let mut report = Arc::<Report>::default();
        loop {
            let length = from_site.read_u32().await? as usize;
            if length > REPORT_UPDATE_BYTES_MAX {
                return Err(StreamEndReason::Malformed(format!("the site's report is too large ({length} bytes)")));
            }
            let (update, trailer) = split_message::<ReportUpdate>(&read_exactly(from_site, length).await?)
                .map_err(|error| StreamEndReason::Malformed(error.to_string()))?;
            let update =
                update.with_decoded_details(&trailer).map_err(|error| StreamEndReason::Malformed(error.to_string()))?;
            let answered = update.request.min(*requests.sent.borrow());
            while answered <= *requests.answered.borrow()
                && !bucket.lock().try_take(REPORT_RATE_LIMIT, self.context.env.now())
            {
                sleep(Duration::from_secs(1)).await;
            }
            let next = update.delta.apply(&report).map_err(|error| StreamEndReason::Malformed(error.to_string()))?;
            if next != *report {
                report = Arc::new(next);
                self.table.lock().summaries.deduplicate_limits(&mut report);
            }
            // Boxed, so that a waiting stream needs little memory.
            Box::pin(self.store_report_from_site(site, &report, device_ms, requests)).await.ok_or_else(revoked)?;
            requests.answered.send_modify(|known| *known = answered.max(*known));
        }
    }

    /// Stores a report received from a site. Returns `None` if the site has opened a newer report stream than `stream`,
    /// or if the site's device has been replaced.
    async fn store_report_from_site(
        &self,
        name: &str,
        report: &Arc<Report>,
        device_ms: UnixMs,
        stream: &Arc<ReportRequestCounters>,
    ) -> Option<()> {
        let record = self.registry.target(name)?;
        let are_labels_known = || {
            let previous = self.current_report(&self.context.store.snapshot(), name, &record);
            previous.is_some_and(|previous| previous.site_labels_if_same_bundle(report).is_some())
        };
        let items = if report.details.bundle.is_empty() || are_labels_known() {
            None
        } else {
            self.bundles.bundle_items_digest(name, &record, report.applied).await
        };
        // Read the site's record again, because the device may have been replaced during the `await` above.
        let site = self.registry.target(name)?;
        let state = self.context.store.snapshot();
        let route = self.connections.local_route(name);
        let mut table = self.table.lock();
        let previous = table.current_report(&state, name, &site);
        let mut stored =
            StoredReport::new(previous.as_ref(), Arc::clone(report), device_ms, self.context.env.clock.wall_ms())
                .with_applied_bundle_labels(&record.labels, items);
        if !stored.belongs_to(&site) || !table.streams.get(name)?.ptr_eq(&Arc::downgrade(stream)) {
            return None;
        }
        let name = ServerName::from(name);
        stored.traffic.add_bytes(route.map_or(0, |route| route.uplink.take_uncounted_bytes()), stored.received_ms);
        self.failures.observe_report(&name, report);
        table.store_and_share(Arc::clone(&name), stored);
        self.connections.signal_site_change(&name);
        Some(())
    }

    /// Adds a connection's traffic since the previous count to the monthly total that is stored with the site's report.
    pub(super) fn count_traffic(&self, name: &str, uplink: &Uplink) {
        let Some(site) = self.registry.target(name) else { return };
        let state = self.context.store.snapshot();
        let mut table = self.table.lock();
        let Some(mut stored) = table.current_report(&state, name, &site) else { return };
        stored.traffic.add_bytes(uplink.take_uncounted_bytes(), self.context.env.clock.wall_ms());
        let name = ServerName::from(name);
        table.store_and_share(Arc::clone(&name), stored);
        self.connections.signal_site_change(&name);
    }

    /// Stores a report that another hub server has shared. The site's record may not have reached this server yet, so
    /// the check that the report belongs to the site's current device is deferred until the report is read.
    fn store_report_from_sibling(&self, name: ServerName, mut stored: StoredReport) {
        self.table.lock().summaries.deduplicate_limits(&mut stored.report);
        let current_ms = self.registry.target(&name).and_then(|site| site.target_since_ms());
        let received = &mut self.table.lock().received;
        let is_newer = |known: &StoredReport| {
            stored.supersedes(known) || known.device_ms != stored.device_ms && current_ms == Some(stored.device_ms)
        };
        if received.get(&name).is_none_or(is_newer) {
            self.failures.observe_report(&name, &stored.report);
            received.insert(Arc::clone(&name), stored);
            self.connections.signal_site_change(&name);
        }
    }

    /// Sends another hub server all reports that this server has in memory, and then each new report from a site.
    pub(super) async fn stream_reports_to_sibling(&self, stream: &mut Box<dyn Stream>) -> io::Result<()> {
        let subscription = Arc::<SiteChangeSubscription>::default();
        {
            let mut table = self.table.lock();
            table.subscriptions.retain(|subscription| subscription.strong_count() > 0);
            table.subscriptions.push(Arc::downgrade(&subscription));
            table.received.keys().for_each(|name| subscription.mark_changed(name));
        }
        loop {
            let name = subscription.next_changed_name().await;
            let stored = self.table.lock().received.get(&name).cloned();
            if let Some(stored) = stored {
                write_message(stream, &(name, &stored), &stored.encode_json_fields()).await?;
            }
        }
    }

    /// Receives reports from another hub server until the connection to that server ends.
    pub(super) async fn receive_reports_from_sibling(&self, sibling: &Uplink) -> io::Result<()> {
        self.context.wait_until_datacenter_is_hub().await;
        let mut stream = send_sibling_request(sibling, SiblingRequest::Reports).await?;
        loop {
            let message = read_message_up_to(&mut stream, SIBLING_REPORT_BYTES_MAX).await?;
            let ((name, stored), trailer) =
                split_message::<(ServerName, StoredReport)>(&message).map_err(io::Error::other)?;
            self.store_report_from_sibling(name, stored.with_decoded_json_fields(&trailer).map_err(io::Error::other)?);
        }
    }

    /// Evicts the reports of removed and replaced devices from memory.
    pub(super) async fn evict_reports(&self) {
        let mut changes = self.connections.site_changes();
        let mut changed = self.connections.changed_sites();
        let mut records = self.context.store.watch(&[Topic::documents(Collection::Site)]);
        loop {
            sleep(REPORT_SCAN_INTERVAL).await;
            changes.mark_unchanged();
            self.evict_obsolete_reports(&self.context.store.read(|state| changed.take_changes(state)));
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = &mut records => {}
            }
        }
    }

    /// Saves changed reports to Raft when they are due.
    pub(super) async fn save_reports_when_due(&self, leader: Leader) {
        let mut changes = self.connections.site_changes();
        let mut records = self.context.store.watch(&[Topic::documents(Collection::Site)]);
        let mut changed = self.connections.changed_sites();
        let mut due = ReportSaveDeadlines::new();
        loop {
            sleep(REPORT_SCAN_INTERVAL).await;
            changes.mark_unchanged();
            let now_ms = self.context.env.clock.wall_ms();
            due.extract_if(.., |_, due_ms| *due_ms <= now_ms).for_each(|(name, _)| changed.mark_changed(&name));
            let visit = self.context.store.read(|state| changed.take_changes(state));
            if matches!(visit, SitesToVisit::All) {
                due.clear();
            }
            let ops = self.ops_to_save_due_reports(&visit, &mut due, false);
            let mut delay = due.values().min().map(|due_ms| Duration::from_millis(due_ms.saturating_sub(now_ms)));
            for batch in split_into_batches(ops) {
                if let Err(error) = leader.write_documents(batch).await {
                    tracing::warn!(%error, "could not store the reports of the sites; retrying");
                    changed.mark_all_changed();
                    delay = Some(REPORT_SCAN_INTERVAL);
                    break;
                }
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = &mut records => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    /// Prepares for a shutdown by adding each connection's uncounted traffic to its site's total. The leader also
    /// writes every changed report to Raft immediately.
    pub async fn save_reports(&self) {
        self.connections.all_local_routes().iter().for_each(|(name, route)| self.count_traffic(name, &route.uplink));
        let Some(leader) = self.context.leader_scope().current() else { return };
        let ops = self.ops_to_save_due_reports(&SitesToVisit::All, &mut ReportSaveDeadlines::new(), true);
        for batch in split_into_batches(ops) {
            if let Err(error) = leader.write_documents(batch).await {
                return tracing::warn!(%error, "could not store the reports of the sites before shutting down");
            }
        }
    }

    fn evict_obsolete_reports(&self, visit: &SitesToVisit) {
        // Eviction scans all tables, so skip it if possible. If each changed site still has a current report, there is
        // nothing to evict.
        let is_needed = match visit {
            SitesToVisit::All => true,
            SitesToVisit::Only(names) => names.iter().any(|name| self.report(name).is_none()),
        };
        if !is_needed {
            return self.table.lock().summaries.evict_unused();
        }
        let state = self.context.store.snapshot();
        let mut table = self.table.lock();
        table.streams.retain(|_, stream| stream.strong_count() > 0);
        table.saved.retain(|name, _| state.report_document(name).is_some());
        // Also keep the report of any connected site, because the site's registry record may not have been replicated
        // to this server yet.
        let is_current =
            |name: &str, stored: &StoredReport| self.registry.target(name).is_some_and(|site| stored.belongs_to(&site));
        table.received.retain(|name, stored| is_current(name, stored) || self.connections.is_connected(name));
        table.summaries.evict_unused();
    }

    /// Returns the operations that save the reports whose deadline has come. Records later deadlines in `due`.
    ///
    /// `is_final` is set at shutdown, and ignores the deadlines: every changed report is saved.
    ///
    /// Operations that only update a traffic count come last, because a shutdown might cut the writes short.
    fn ops_to_save_due_reports(
        &self,
        visit: &SitesToVisit,
        due: &mut ReportSaveDeadlines,
        is_final: bool,
    ) -> Vec<DocumentOp> {
        let state = self.context.store.snapshot();
        let now_ms = self.context.env.clock.wall_ms();
        let mut ops = Vec::new();
        let mut traffic_ops = Vec::new();
        for SiteOverview { name, connection, desired, record, .. } in self.overviews_of_selected_sites(visit) {
            due.remove(&name);
            // Save the report as the site sent it, and not the copy in `SiteOverview`. The hub may have added a
            // placeholder expansion error to that copy.
            let Some(stored) = self.current_report(&state, &name, &record) else {
                ops.extend(state.report_document(&name).map(|_| SavedReport::delete_op(&name)));
                continue;
            };
            let was_online = connection.is_some();
            let (due_ms, streak) = self.table.lock().saved_report(&state, &name).map_or((Some(0), 0), |saved| {
                let times = [
                    saved.next_periodic_write_ms(&stored, was_online, now_ms),
                    saved.next_status_write_ms(&stored, desired),
                ];
                (times.into_iter().flatten().min(), saved.next_write_streak(&stored, desired, now_ms))
            });
            if due_ms.is_none_or(|due_ms| due_ms > now_ms && !is_final) {
                let mut table = self.table.lock();
                let updated =
                    table.saved_report(&state, &name).and_then(|it| it.traffic_update_to_save(&stored, is_final));
                traffic_ops.extend(updated.map(|updated| updated.to_put_op(&name)));
            }
            match due_ms {
                Some(due_ms) if due_ms > now_ms && !is_final => _ = due.insert(name, due_ms),
                Some(_) => ops.push(SavedReport { stored, written_ms: now_ms, was_online, streak }.to_put_op(&name)),
                None => {}
            }
        }
        ops.extend(traffic_ops);
        ops
    }
}

async fn send_report_requests(
    to_site: &mut (impl AsyncWrite + Unpin),
    mut sent: watch::Receiver<u64>,
) -> Result<std::convert::Infallible, StreamEndReason> {
    let mut written = 0;
    loop {
        written = *sent.wait_for(|number| *number > written).await.map_err(io::Error::other)?;
        write_message(to_site, &written, &[]).await?;
    }
}
