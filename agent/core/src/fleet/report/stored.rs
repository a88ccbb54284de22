//! Site reports as the hub stores them. Hub servers share reports in memory, and the leader writes them to Raft only
//! occasionally.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attribution::{ATTRIBUTION_WINDOW_MS, Attribution};
use super::{Cause, Details, Problem, Report};
use crate::backoff::Backoff;
use crate::digest::Digest;
use crate::fleet::Labels;
use crate::fleet::desired::RevisionId;
use crate::fleet::registry::Site;
use crate::fleet::traffic::MonthlyTraffic;
use crate::fleet::trailer::{self, InvalidTrailer};
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};

const PREFIX: &str = "report/";

/// The maximum size of a stored report's trailer. A hub server of version 0.7 accepts 32 KiB for the report and its
/// trailer together.
const TRAILER_BYTES_MAX: usize = 16 << 10;

/// The minimum times between two writes of one site's report: while the site is online, and while it is offline.
const ONLINE_WRITE_INTERVAL_MS: u64 = 60 * 60 * 1000;
const OFFLINE_WRITE_INTERVAL_MS: u64 = 10 * 60 * 1000;

/// The number of consecutive revision or health changes that are written without delay. Later writes wait for
/// `BACKOFF`.
const URGENT_WRITES_BEFORE_BACKOFF: u32 = 3;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(4 * 60), Duration::from_millis(ONLINE_WRITE_INTERVAL_MS));

/// Records when a failure cause first appeared in the reports of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Onset {
    /// The cause of the failure.
    pub cause: Cause,
    /// When the hub received the first report with this cause.
    pub since_ms: UnixMs,
    /// The revision that the site had just applied, if any.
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
    /// When the reporting device was admitted. This time distinguishes the device from its replacement.
    pub device_ms: UnixMs,
    /// When the applied revision last changed, if the hub observed the change.
    pub applied_ms: Option<UnixMs>,
    /// The causes of the report's problems, sorted.
    pub onsets: Arc<[Onset]>,
    /// The problems that started with the applied revision. The postcard encoding omits this field: see
    /// [`StoredReport::trailer`].
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub attribution: Arc<Attribution>,
    /// The labels that the site had when it received its items, if the hub knows those labels. The postcard encoding
    /// omits this field.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub labels: Option<Arc<Labels>>,
    /// The traffic that the hub has counted for the reporting device. The postcard encoding omits this field.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub traffic: MonthlyTraffic,
}

/// The parts of a [`StoredReport`] that version 0.7 lacks.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredReportTrailer {
    details: Details,
    attribution: Arc<Attribution>,
    labels: Option<Arc<Labels>>,
    traffic: MonthlyTraffic,
}

impl StoredReport {
    /// Records a report that has just arrived from the device that was admitted at `device_ms`.
    pub fn new(previous: Option<&StoredReport>, report: Arc<Report>, device_ms: UnixMs, now_ms: UnixMs) -> Self {
        let applied_ms = previous.and_then(|previous| {
            if previous.report.applied == report.applied { previous.applied_ms } else { Some(now_ms) }
        });
        let attribution = previous.map(|previous| previous.attribution.next(previous, &report, now_ms));
        let attribution = Arc::new(attribution.unwrap_or_default());
        let is_recent = applied_ms.is_some_and(|applied_ms| now_ms.saturating_sub(applied_ms) < ATTRIBUTION_WINDOW_MS);
        let onset = |cause: Cause| {
            let known = previous.and_then(|previous| previous.onsets.iter().find(|onset| onset.cause == cause));
            let is_attributed = |it: &Problem| attribution.attributed_since_ms(it).is_some() && Cause::of(it) == cause;
            let has_followed_revision = report.applied > 0 && (is_recent || report.problems.iter().any(is_attributed));
            let revision = has_followed_revision.then_some(report.applied);
            known.cloned().unwrap_or(Onset { cause, since_ms: now_ms, revision })
        };
        let onsets = Cause::all_in_report(&report).into_iter().map(onset).collect();
        let sequence = previous.map_or(0, |previous| previous.sequence.saturating_add(1)).max(now_ms);
        let labels = previous.and_then(|previous| previous.labels_if_same_items(&report)).cloned();
        let (received_ms, traffic) = (now_ms, previous.map(|previous| previous.traffic).unwrap_or_default());
        StoredReport { report, received_ms, sequence, device_ms, applied_ms, onsets, attribution, labels, traffic }
    }

    /// Returns this report's labels if the `later` report has the same items, because the labels then apply to both
    /// reports.
    pub fn labels_if_same_items(&self, later: &Report) -> Option<&Arc<Labels>> {
        let has_same_items =
            (self.report.applied, &self.report.details.bundle) == (later.applied, &later.details.bundle);
        self.labels.as_ref().filter(|_| has_same_items)
    }

    /// Records the site's current `labels` in a new report, if the site has applied the items that those labels select.
    /// `items` is the digest of those items. A site of version 0.7 reports no digest. Such a site is assumed to have
    /// the current items if `is_delivering` is true, or if the report has no labels yet.
    pub fn with_labels_if_items_applied(
        mut self,
        labels: &Labels,
        items: Option<Digest>,
        is_delivering: bool,
    ) -> StoredReport {
        let has_current_items = if self.report.details.bundle.is_empty() {
            self.labels.is_none() || is_delivering
        } else {
            items.is_some_and(|items| self.report.details.matches_items(items))
        };
        if has_current_items {
            self.labels = Some(Arc::new(labels.clone()));
        }
        self
    }

    /// Whether the report is from the site's current device.
    pub fn belongs_to(&self, site: &Site) -> bool {
        site.device.as_ref().is_some_and(|device| device.since_ms == self.device_ms)
    }

    /// The bytes to send after this report when it is shared with another hub server.
    pub fn trailer(&self) -> Vec<u8> {
        let (details, labels) = (self.report.details.clone(), self.labels.clone());
        let shared =
            StoredReportTrailer { details, attribution: Arc::clone(&self.attribution), labels, traffic: self.traffic };
        let bytes = trailer::encode(&shared);
        if bytes.len() <= TRAILER_BYTES_MAX {
            return bytes;
        }
        trailer::encode(&StoredReportTrailer {
            details: shared.details,
            traffic: shared.traffic,
            ..StoredReportTrailer::default()
        })
    }

    /// Completes a report from another hub server with the bytes that followed it.
    ///
    /// # Errors
    /// [`InvalidTrailer`].
    pub fn with_trailer(mut self, bytes: &[u8]) -> Result<StoredReport, InvalidTrailer> {
        let StoredReportTrailer { details, attribution, labels, traffic } = trailer::decode(bytes)?.unwrap_or_default();
        Arc::make_mut(&mut self.report).details = details;
        Ok(StoredReport { attribution, labels, traffic, ..self })
    }

    /// Whether this report replaces `other`. A server may still be counting traffic on a site's former connection. That
    /// server's updates cannot displace a newer report, because a change to the traffic count alone does not increase
    /// the sequence number.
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
    /// The report.
    pub stored: StoredReport,
    /// When the report was written to Raft.
    pub written_ms: UnixMs,
    /// Whether the site was online when the report was written.
    pub was_online: bool,
    /// The number of recent writes of this report. The count is reset when the site applies its desired revision, or
    /// after 2 hours without a write.
    #[serde(default)]
    pub streak: u32,
}

impl SavedReport {
    /// Decodes a document of [`State::report_documents`].
    pub fn decode(document: &Document) -> Option<SavedReport> {
        serde_json::from_str(&document.text).ok()
    }

    /// Returns when to write `current` in place of this report, or `None` if both reports have the same content.
    pub fn routine_write_due_ms(&self, current: &StoredReport, is_online: bool, now_ms: UnixMs) -> Option<UnixMs> {
        if self.stored.device_ms != current.device_ms {
            return Some(0);
        }
        let interval_ms = match (is_online, self.was_online) {
            (true, _) => ONLINE_WRITE_INTERVAL_MS,
            (false, true) => 0,
            (false, false) => OFFLINE_WRITE_INTERVAL_MS,
        };
        // Write at once if `written_ms` is in the future, because the clock was wrong at the time of the previous
        // write.
        let due_ms = if self.written_ms > now_ms { 0 } else { self.written_ms + interval_ms };
        (self.stored.report != current.report || self.stored.labels != current.labels).then_some(due_ms)
    }

    /// Returns when to write `current` if its revision or health differs from this report, and otherwise `None`. A
    /// flapping site backs off to one write per hour.
    pub fn urgent_write_due_ms(&self, current: &StoredReport, desired: Option<RevisionId>) -> Option<UnixMs> {
        let (saved, report) = (&self.stored.report, &current.report);
        let backoff_ms = match self.streak.checked_sub(URGENT_WRITES_BEFORE_BACKOFF) {
            Some(excess) if !self.reaches_desired_revision(current, desired) => {
                BACKOFF.delay_after_doublings(excess).as_secs() * 1000
            }
            _ => 0,
        };
        (saved.applied != report.applied || saved.health() != report.health()).then(|| self.written_ms + backoff_ms)
    }

    /// Returns the report to write if the traffic count of `current` has changed enough to justify a write. If
    /// `is_final` is true, any change is enough. Such a write does not affect the timing of other writes.
    pub fn with_traffic_update_if_due(&self, current: &StoredReport, is_final: bool) -> Option<SavedReport> {
        let saved = self.stored.traffic;
        let is_due = current.traffic.is_worth_saving(saved) || is_final && current.traffic != saved;
        is_due.then(|| SavedReport { stored: current.clone(), ..*self })
    }

    /// Returns the value of `streak`, the count of recent writes, after `current` is written in place of this report.
    pub fn next_recent_write_count(&self, current: &StoredReport, desired: Option<RevisionId>, now_ms: UnixMs) -> u32 {
        let was_quiet = now_ms.saturating_sub(self.written_ms) >= 2 * ONLINE_WRITE_INTERVAL_MS;
        if was_quiet || self.reaches_desired_revision(current, desired) { 0 } else { self.streak.saturating_add(1) }
    }

    /// Whether the desired revision is applied in `current`, but was not applied in this saved report. Only the desired
    /// revision counts, so that a site cannot cause writes by reporting arbitrary revisions.
    fn reaches_desired_revision(&self, current: &StoredReport, desired: Option<RevisionId>) -> bool {
        desired == Some(current.report.applied) && desired != Some(self.stored.report.applied)
    }

    /// Writes the report of a site.
    pub fn put(&self, site: &str) -> DocumentOp {
        let text = serde_json::to_string(self).expect("strings and numbers can be serialized");
        let document = Document::new(Collection::Site, &format!("{PREFIX}{site}"), text.into());
        DocumentOp::Put { document: Box::new(document), cas: None }
    }

    /// Deletes the report of a site.
    pub fn delete(site: &str) -> DocumentOp {
        DocumentOp::Delete { collection: Collection::Site, id: format!("{PREFIX}{site}"), cas: None }
    }
}

impl State {
    /// The undecoded report of a site.
    pub fn report_document(&self, site: &str) -> Option<Arc<Document>> {
        self.document(Collection::Site, &format!("{PREFIX}{site}")).value
    }

    /// The undecoded reports, by site name.
    pub fn report_documents(&self) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        self.documents_with_id_prefix(Collection::Site, PREFIX)
    }
}
