//! Site reports as the hub stores them. Hub servers share reports in memory, and the leader writes them to Raft only
//! occasionally.

use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Document, DocumentOp, UnixMs};
use agent_core::trailer::{self, InvalidTrailer};
use agent_monitor_rules::node_status::problem::Problem;
use serde::{Deserialize, Serialize};

use super::attribution::{PROBLEM_ATTRIBUTION_WINDOW_MS, ProblemAttribution};
use super::{ProblemCause, Report, SiteReportDetails};
use crate::registry::Site;
use crate::traffic::MonthlyTraffic;

const PREFIX: &str = "report/";

/// The most missing nodes that the hub shows for one site.
const DEPARTURES_MAX: usize = 32;

/// The maximum size of the JSON that `StoredReport::encode_json_fields` returns. Hub servers send this JSON to each
/// other in the same message as the report, and accept messages of only up to 32 KiB.
const REPORT_JSON_FIELDS_BYTES_MAX: usize = 16 << 10;

/// The minimum time between two periodic Raft writes of a site's report while the site is online. For an offline site,
/// `OFFLINE_SITE_WRITE_INTERVAL_MS` applies instead.
const ONLINE_SITE_WRITE_INTERVAL_MS: u64 = 60 * 60 * 1000;
const OFFLINE_SITE_WRITE_INTERVAL_MS: u64 = 10 * 60 * 1000;

/// How many times in a row a site's report may be written to Raft without delay. Such a write happens when the site's
/// revision or health changes. Further writes are delayed by `BACKOFF`.
const REPORT_WRITES_BEFORE_BACKOFF: u32 = 3;
const BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(4 * 60), Duration::from_millis(ONLINE_SITE_WRITE_INTERVAL_MS));

/// Records when a failure cause first appeared in the reports of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FailureOnset {
    /// The cause of the failure.
    pub cause: ProblemCause,
    /// When the hub received the first report that had a failure with `cause`.
    pub since_ms: UnixMs,
    /// Set if the failure appeared right after a revision had started to run at the site. The value is that revision.
    pub revision: Option<RevisionId>,
}

/// The last report of a site. All times are from the hub's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StoredReport {
    /// The report.
    pub report: Arc<Report>,
    /// When the hub received the report.
    pub received_ms: UnixMs,
    /// The sequence number that orders the reports of a site, even if the hub's clock is set back.
    pub sequence: u64,
    /// Identifies the device that sent the report, by the time at which the hub admitted it. A replacement device has a
    /// different admission time.
    pub device_ms: UnixMs,
    /// When the applied revision last changed, if the hub observed the change.
    pub applied_ms: Option<UnixMs>,
    /// One entry for each thing that is failing in the report, with the time at which it started to fail. Sorted by
    /// cause.
    pub onsets: Arc<[FailureOnset]>,
    /// The problems that started with the applied revision. The postcard encoding omits this field, and hub servers
    /// send it separately as JSON: see [`StoredReport::encode_json_fields`].
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub attribution: Arc<ProblemAttribution>,
    /// The site labels from which the hub computed the bundle that the site now runs. `None` if the hub does not know
    /// them. The postcard encoding omits this field.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub labels: Option<Arc<Labels>>,
    /// The traffic that the hub has counted for the reporting device. The postcard encoding omits this field.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub traffic: MonthlyTraffic,
    /// When the hub first saw each of the report's departed nodes missing. The postcard encoding omits this field.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub departures: Arc<[(String, UnixMs)]>,
}

/// The parts of a [`StoredReport`] that its postcard encoding omits.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ReportJsonFields {
    details: SiteReportDetails,
    attribution: Arc<ProblemAttribution>,
    labels: Option<Arc<Labels>>,
    traffic: MonthlyTraffic,
    departures: Arc<[(String, UnixMs)]>,
}

impl StoredReport {
    /// Creates the hub's record of a `report` that has just arrived. `device_ms` is the time at which the hub admitted
    /// the sending device.
    pub fn new(previous: Option<&StoredReport>, report: Arc<Report>, device_ms: UnixMs, now_ms: UnixMs) -> Self {
        let applied_ms = previous.and_then(|previous| {
            if previous.report.applied == report.applied { previous.applied_ms } else { Some(now_ms) }
        });
        let attribution = previous.map(|previous| previous.attribution.updated_with_report(previous, &report, now_ms));
        let attribution = Arc::new(attribution.unwrap_or_default());
        let is_recent =
            applied_ms.is_some_and(|applied_ms| now_ms.saturating_sub(applied_ms) < PROBLEM_ATTRIBUTION_WINDOW_MS);
        let onset = |cause: ProblemCause| {
            let known = previous.and_then(|previous| previous.onsets.iter().find(|onset| onset.cause == cause));
            let is_attributed = |it: &Problem| {
                attribution.start_of_attributed_problem_ms(it).is_some() && ProblemCause::of(it) == cause
            };
            let has_followed_revision = report.applied > 0 && (is_recent || report.problems.iter().any(is_attributed));
            let revision = has_followed_revision.then_some(report.applied);
            known.cloned().unwrap_or(FailureOnset { cause, since_ms: now_ms, revision })
        };
        let onsets = ProblemCause::all_in_report(&report).into_iter().map(onset).collect();
        let sequence = previous.map_or(0, |previous| previous.sequence.saturating_add(1)).max(now_ms);
        let labels = previous.and_then(|previous| previous.site_labels_if_same_bundle(&report)).cloned();
        let received_ms = now_ms;
        let traffic = previous.map(|previous| previous.traffic).unwrap_or_default();
        let departure = |node: &String| {
            let known = previous.and_then(|previous| previous.departures.iter().find(|(known, _)| known == node));
            known.cloned().unwrap_or_else(|| (node.clone(), now_ms))
        };
        let departures = report.details.departed_nodes.iter().take(DEPARTURES_MAX).map(departure).collect();
        StoredReport {
            report,
            received_ms,
            sequence,
            departures,
            device_ms,
            applied_ms,
            onsets,
            attribution,
            labels,
            traffic,
        }
    }

    /// Returns the site labels stored with this report, if they also apply to the `later` report. They do if both
    /// reports have the same revision and bundle digest.
    pub fn site_labels_if_same_bundle(&self, later: &Report) -> Option<&Arc<Labels>> {
        let has_same_items =
            (self.report.applied, &self.report.details.bundle) == (later.applied, &later.details.bundle);
        self.labels.as_ref().filter(|_| has_same_items)
    }

    /// Stores the site's current `labels` in this record if the site already runs the bundle for those labels.
    ///
    /// `items` is the digest of that bundle. The site runs the bundle if its report has the same digest.
    pub fn with_applied_bundle_labels(mut self, labels: &Labels, items: Option<Digest>) -> StoredReport {
        if items.is_some_and(|items| self.report.details.matches_bundle_digest(items)) {
            self.labels = Some(Arc::new(labels.clone()));
        }
        self
    }

    /// Whether the report is from the site's current device.
    pub fn belongs_to(&self, site: &Site) -> bool {
        site.target_since_ms() == Some(self.device_ms)
    }

    /// Encodes the fields that the postcard encoding omits, as JSON. Send these bytes after the report when sharing it
    /// with another hub server.
    pub fn encode_json_fields(&self) -> Vec<u8> {
        let details = self.report.details.clone();
        let labels = self.labels.clone();
        let shared = ReportJsonFields {
            details,
            attribution: Arc::clone(&self.attribution),
            labels,
            traffic: self.traffic,
            departures: Arc::clone(&self.departures),
        };
        let bytes = trailer::encode(&shared);
        if bytes.len() <= REPORT_JSON_FIELDS_BYTES_MAX {
            return bytes;
        }
        trailer::encode(&ReportJsonFields {
            details: shared.details,
            traffic: shared.traffic,
            ..ReportJsonFields::default()
        })
    }

    /// Fills in the fields that the postcard encoding omits. `bytes` is the JSON that another hub server sent after
    /// this report.
    ///
    /// # Errors
    /// [`InvalidTrailer`].
    pub fn with_decoded_json_fields(mut self, bytes: &[u8]) -> Result<StoredReport, InvalidTrailer> {
        let ReportJsonFields { details, attribution, labels, traffic, departures } = trailer::decode_required(bytes)?;
        Arc::make_mut(&mut self.report).details = details;
        Ok(StoredReport { attribution, labels, traffic, departures, ..self })
    }

    /// Whether this report is newer than `other`. The sequence numbers are compared first, and the traffic counts only
    /// break a tie.
    ///
    /// The order matters after a site has moved to another hub server. The previous server may still update the traffic
    /// count in its outdated report. Such an update keeps the sequence number, so it cannot replace a newer report.
    pub fn supersedes(&self, other: &StoredReport) -> bool {
        (self.sequence, self.traffic) > (other.sequence, other.traffic)
    }

    /// Returns the seconds since the hub received the report.
    pub fn age_seconds(&self, now_ms: UnixMs) -> u64 {
        now_ms.saturating_sub(self.received_ms) / 1000
    }
}

/// A report in the hub's replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SavedReport {
    /// The report as it was when it was written to Raft.
    pub stored: StoredReport,
    /// When the report was written to Raft.
    pub written_ms: UnixMs,
    /// Whether the site was online when the report was written.
    pub was_online: bool,
    /// Counts the recent Raft writes of this site's report. The higher the count, the longer further writes are
    /// delayed. It is reset when the site applies its desired revision, or after 2 hours without a write.
    #[serde(default)]
    pub streak: u32,
}

impl SavedReport {
    /// Decodes a document of [`State::report_documents`].
    pub fn decode(document: &Document) -> Option<SavedReport> {
        serde_json::from_str(&document.text).ok()
    }

    /// Returns the time of the next periodic Raft write of the `current` report. Returns `None` if its content is
    /// already saved.
    pub fn next_periodic_write_ms(&self, current: &StoredReport, is_online: bool, now_ms: UnixMs) -> Option<UnixMs> {
        if self.stored.device_ms != current.device_ms {
            return Some(0);
        }
        let interval_ms = match (is_online, self.was_online) {
            (true, _) => ONLINE_SITE_WRITE_INTERVAL_MS,
            (false, true) => 0,
            (false, false) => OFFLINE_SITE_WRITE_INTERVAL_MS,
        };
        // If `written_ms` is in the future, the clock was wrong during the previous write. The report is then due at
        // once.
        let due_ms = if self.written_ms > now_ms { 0 } else { self.written_ms + interval_ms };
        (self.stored.report != current.report || self.stored.labels != current.labels).then_some(due_ms)
    }

    /// A change of the site's revision or health is saved without waiting for the periodic write. If the `current`
    /// report has such a change, returns when to write it to Raft. Otherwise returns `None`.
    ///
    /// The write is normally due at once. If the site keeps changing, the delay grows to one hour.
    pub fn next_status_write_ms(&self, current: &StoredReport, desired: Option<RevisionId>) -> Option<UnixMs> {
        let saved = &self.stored.report;
        let report = &current.report;
        let backoff_ms = match self.streak.checked_sub(REPORT_WRITES_BEFORE_BACKOFF) {
            Some(excess) if !self.has_reached_desired_revision(current, desired) => {
                BACKOFF.delay_after_doublings(excess).as_secs() * 1000
            }
            _ => 0,
        };
        (saved.applied != report.applied || saved.health() != report.health()).then(|| self.written_ms + backoff_ms)
    }

    /// Returns the record to write to Raft if the site's traffic count needs saving. The count is stored with the
    /// report, but can grow while the report stays the same.
    ///
    /// The count in `current` must normally have changed by enough to be worth a write. If `is_final` is true, any
    /// change is enough.
    ///
    /// Such a write must not delay the next regular write of the report, so the result keeps `written_ms` and `streak`
    /// unchanged.
    pub fn traffic_update_to_save(&self, current: &StoredReport, is_final: bool) -> Option<SavedReport> {
        let saved = self.stored.traffic;
        let is_due = current.traffic.is_worth_saving(saved) || is_final && current.traffic != saved;
        is_due.then(|| SavedReport { stored: current.clone(), ..*self })
    }

    /// Returns the value of `streak` to store when the `current` report is written to Raft. Each write normally adds
    /// one, so that a site that keeps changing is saved less and less often.
    pub fn next_write_streak(&self, current: &StoredReport, desired: Option<RevisionId>, now_ms: UnixMs) -> u32 {
        let was_quiet = now_ms.saturating_sub(self.written_ms) >= 2 * ONLINE_SITE_WRITE_INTERVAL_MS;
        if was_quiet || self.has_reached_desired_revision(current, desired) { 0 } else { self.streak.saturating_add(1) }
    }

    /// Whether the site has started to run the revision `desired` since this report was saved.
    ///
    /// If so, the new report is written to Raft without any backoff. Only the desired revision gets this treatment.
    /// Otherwise, a site could force writes by reporting arbitrary revisions.
    fn has_reached_desired_revision(&self, current: &StoredReport, desired: Option<RevisionId>) -> bool {
        desired == Some(current.report.applied) && desired != Some(self.stored.report.applied)
    }

    /// Writes the report of a site.
    pub fn to_put_op(&self, site: &str) -> DocumentOp {
        let text = serde_json::to_string(self).expect("strings and numbers can be serialized");
        let document = Document::new(Collection::Site, &format!("{PREFIX}{site}"), text.into());
        DocumentOp::Put { document: Box::new(document), cas: None }
    }

    /// Deletes the report of a site.
    pub fn delete_op(site: &str) -> DocumentOp {
        DocumentOp::Delete { collection: Collection::Site, id: format!("{PREFIX}{site}"), cas: None }
    }
}

/// Reads the stored reports from the [`State`].
pub trait ReportRecords {
    /// The undecoded report of a site.
    fn report_document(&self, site: &str) -> Option<Arc<Document>>;

    /// The undecoded reports, by site name.
    fn report_documents(&self) -> impl Iterator<Item = (&str, &Arc<Document>)>;
}

impl ReportRecords for State {
    fn report_document(&self, site: &str) -> Option<Arc<Document>> {
        self.document(Collection::Site, &format!("{PREFIX}{site}")).value
    }

    fn report_documents(&self) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        self.documents_with_id_prefix(Collection::Site, PREFIX)
    }
}
