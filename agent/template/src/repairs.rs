//! Detects local changes to the files of a hub's templates, and decides when to restore and report them.
//!
//! The files' metadata is polled. Unlike inotify, polling also works on network file systems and for replaced
//! directories. Polling also means that a program cannot keep the agent busy by constantly writing a file.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_monitor_rules::node_status::problem::FILE_RESTORED_NOTICE;
use agent_runtime::task::spawn_blocking;
use tokio::time::Instant;

use super::settings::{Settings, TemplateSettings};
use super::staging::{PlannedFile, RenderedOutput};

const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The growing delay before a file that keeps being changed locally is restored again.
const FILE_RESTORE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// The restore history of a file is reset once the file has stayed intact for this long.
const RESTORE_HISTORY_RESET_DELAY: Duration = Duration::from_secs(600);

/// After a locally changed file has been restored, the ledger's problem list shows `FILE_RESTORED_NOTICE` for this
/// long.
const RESTORED_NOTICE_DURATION: Duration = Duration::from_secs(45);

/// If a template's files have to be restored more than this many times, the agent reports that something keeps changing
/// them (`REPEATED_FILE_CHANGE_MESSAGE`).
///
/// The count is reset once the files have stayed intact for `RESTORE_HISTORY_RESET_DELAY`.
const REPEATED_FILE_CHANGE_THRESHOLD: u32 = 2;

const REPEATED_FILE_CHANGE_MESSAGE: &str = "the file keeps being changed on this node, and is restored at growing intervals: stop the \
    program that changes it, or remove the template";

/// The recent restores of one template's files.
#[derive(Clone, Copy, Default)]
struct FileRestoreHistory {
    repairs: u32,
    last_repair: Option<Instant>,
}

impl FileRestoreHistory {
    fn record_restore(&mut self, now: Instant) {
        (self.repairs, self.last_repair) = (self.repairs.saturating_add(1), Some(now));
    }

    fn was_restored_within(&self, period: Duration, now: Instant) -> bool {
        self.last_repair.is_some_and(|last| now < last + period)
    }

    /// Records whether a scan found the template's files intact. Returns whether to restore them now, and the problem
    /// to report.
    fn record_scan(&mut self, is_intact: bool, now: Instant) -> (bool, Option<&'static str>) {
        if is_intact && !self.was_restored_within(RESTORE_HISTORY_RESET_DELAY, now) {
            *self = FileRestoreHistory::default();
        }
        let delay = FILE_RESTORE_BACKOFF.delay_after_doublings(self.repairs.saturating_sub(1));
        let is_due = !is_intact && !self.was_restored_within(delay, now);
        if is_due {
            self.record_restore(now);
        }
        let problem = match self.repairs > REPEATED_FILE_CHANGE_THRESHOLD {
            true => Some(REPEATED_FILE_CHANGE_MESSAGE),
            false => self.was_restored_within(RESTORED_NOTICE_DURATION, now).then_some(FILE_RESTORED_NOTICE),
        };
        (is_due, problem)
    }
}

/// The metadata that changes whenever a file is written, replaced or given another mode.
type FileFingerprint = (u64, u64, u64, i64, i64);

/// The files that a template has written.
#[derive(Clone)]
struct WatchedFiles {
    product: Arc<RenderedOutput>,
    /// The files' metadata when their content was last compared.
    fingerprints: Vec<Option<FileFingerprint>>,
    is_intact: bool,
    history: FileRestoreHistory,
}

impl WatchedFiles {
    /// Updates `is_intact`. Skips reading the files if they were intact and their metadata is unchanged. This function
    /// blocks.
    fn check_for_changes(&mut self, template: &TemplateSettings) {
        let fingerprint = |file: PlannedFile<'_>| {
            let found = fs::metadata(file.path).ok()?;
            Some((found.dev(), found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
        };
        let fingerprints: Vec<_> = self.product.planned_files(template).map(fingerprint).collect();
        if fingerprints != self.fingerprints || !self.is_intact {
            self.is_intact = self.product.planned_files(template).all(|file| is_intact(&file));
            self.fingerprints = fingerprints;
        }
    }
}

fn is_intact(file: &PlannedFile<'_>) -> bool {
    let Ok(found) = fs::metadata(file.path) else { return false };
    let has_mode = file.mode.is_none_or(|mode| mode == found.mode() & 0o7777);
    let has_size = found.is_file() && found.len() == file.text.len() as u64;
    has_mode && has_size && fs::read(file.path).is_ok_and(|text| text == file.text)
}

/// Watches the files that a hub's templates have written, to detect local changes. Keyed by the template's index.
#[derive(Default)]
pub(crate) struct FileChangeScanner {
    watched: BTreeMap<usize, WatchedFiles>,
    next_scan: Option<Instant>,
}

impl FileChangeScanner {
    /// Watches the files that a template has just written. `was_edited` is true if the write replaced a local edit.
    pub fn watch_files(&mut self, place: usize, product: Arc<RenderedOutput>, was_edited: bool) {
        let now = Instant::now();
        let mut history = self.watched.get(&place).map(|watched| watched.history).unwrap_or_default();
        if was_edited {
            history.record_restore(now);
        }
        self.watched.insert(place, WatchedFiles { product, fingerprints: Vec::new(), is_intact: true, history });
        self.next_scan.get_or_insert(now + SCAN_INTERVAL);
    }

    pub fn next_scan(&self) -> Option<Instant> {
        self.next_scan
    }

    /// Checks the files for local changes, if a scan is due. Returns the rendered output of each template whose files
    /// must be restored now. Also updates each template's entry in `Ledger::problems`.
    ///
    /// `is_unwritten` returns true for a template whose last write failed. That write is retried anyway, so the
    /// template's files are not restored here.
    pub async fn scan_for_changes(
        &mut self,
        settings: &Arc<Settings>,
        is_unwritten: impl Fn(usize) -> bool,
    ) -> BTreeMap<usize, Arc<RenderedOutput>> {
        let mut due = BTreeMap::new();
        if self.next_scan.is_none_or(|at| Instant::now() < at) {
            return due;
        }
        let mut watched = std::mem::take(&mut self.watched);
        let scanned = Arc::clone(settings);
        let scan = spawn_blocking(move || {
            watched.iter_mut().for_each(|(place, files)| files.check_for_changes(&scanned.templates[*place]));
            watched
        });
        // Ignore the join error: if the task panicked, the panic has already been reported.
        self.watched = scan.await.unwrap_or_default();
        let now = Instant::now();
        self.next_scan = Some(now + SCAN_INTERVAL);
        for (place, files) in &mut self.watched {
            let (is_due, problem) = files.history.record_scan(files.is_intact || is_unwritten(*place), now);
            let template = &settings.templates[*place];
            template.ledger.iter().for_each(|ledger| ledger.set_problem(&template.destination, problem));
            due.extend(is_due.then(|| (*place, Arc::clone(&files.product))));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_local_edit_of_a_rendered_file_is_undone_immediately() {
        let mut history = FileRestoreHistory::default();
        let start = Instant::now();
        assert_eq!(history.record_scan(true, start), (false, None));
        assert_eq!(history.record_scan(false, start), (true, Some(FILE_RESTORED_NOTICE)));
        assert_eq!(
            history.record_scan(true, start + RESTORED_NOTICE_DURATION / 2),
            (false, Some(FILE_RESTORED_NOTICE))
        );
        assert_eq!(history.record_scan(true, start + RESTORED_NOTICE_DURATION), (false, None));
    }

    #[test]
    fn the_delay_between_repairs_grows_if_a_file_is_modified_repeatedly() {
        let mut history = FileRestoreHistory::default();
        let mut now = Instant::now();
        let mut repairs = 0;
        for _ in 0..86_400 / SCAN_INTERVAL.as_secs() {
            now += SCAN_INTERVAL;
            let (is_due, problem) = history.record_scan(false, now);
            repairs += u32::from(is_due);
            assert!(problem.is_some());
        }
        assert!((24..40).contains(&repairs), "{repairs}");
        now += FILE_RESTORE_BACKOFF.maximum();
        assert_eq!(history.record_scan(false, now), (true, Some(REPEATED_FILE_CHANGE_MESSAGE)));
        assert_eq!(
            history.record_scan(true, now + RESTORE_HISTORY_RESET_DELAY / 2),
            (false, Some(REPEATED_FILE_CHANGE_MESSAGE))
        );
        assert_eq!(history.record_scan(true, now + RESTORE_HISTORY_RESET_DELAY), (false, None));
    }
}
