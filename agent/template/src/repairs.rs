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
use agent_core::fleet::report::FILE_RESTORED_NOTICE;
use agent_runtime::task::spawn_blocking;
use tokio::time::Instant;

use super::settings::{Settings, TemplateSettings};
use super::staging::{PlannedFile, RenderedOutput};

const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum delay between the repairs of a file that keeps changing.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// The repair history of a file is reset once the file has stayed intact for this long.
const HISTORY_RESET_DELAY: Duration = Duration::from_secs(600);

/// How long the notice about an occasional repair is shown.
const REPAIR_NOTICE_DURATION: Duration = Duration::from_secs(45);

/// The maximum number of repairs that count as occasional. Beyond this number, the file is reported as being changed
/// repeatedly. The count is reset after `HISTORY_RESET_DELAY`.
const OCCASIONAL_REPAIRS_MAX: u32 = 2;

const REPEATED_CHANGE_MESSAGE: &str = "the file keeps being changed on this node, and is restored at growing intervals: stop the \
    program that changes it, or remove the template";

/// The recent repairs of one template.
#[derive(Clone, Copy, Default)]
struct History {
    repairs: u32,
    last_repair: Option<Instant>,
}

impl History {
    fn record_repair(&mut self, now: Instant) {
        (self.repairs, self.last_repair) = (self.repairs.saturating_add(1), Some(now));
    }

    fn was_repaired_within(&self, period: Duration, now: Instant) -> bool {
        self.last_repair.is_some_and(|last| now < last + period)
    }

    /// Records the result of a scan. Returns whether to repair the files now, and the problem to report.
    fn observe(&mut self, is_intact: bool, now: Instant) -> (bool, Option<&'static str>) {
        if is_intact && !self.was_repaired_within(HISTORY_RESET_DELAY, now) {
            *self = History::default();
        }
        let delay = BACKOFF.delay_after_doublings(self.repairs.saturating_sub(1));
        let is_due = !is_intact && !self.was_repaired_within(delay, now);
        if is_due {
            self.record_repair(now);
        }
        let problem = match self.repairs > OCCASIONAL_REPAIRS_MAX {
            true => Some(REPEATED_CHANGE_MESSAGE),
            false => self.was_repaired_within(REPAIR_NOTICE_DURATION, now).then_some(FILE_RESTORED_NOTICE),
        };
        (is_due, problem)
    }
}

/// The metadata that changes whenever a file is written, replaced or given another mode.
type Fingerprint = (u64, u64, u64, i64, i64);

/// The files that a template has written.
#[derive(Clone)]
struct WatchedFiles {
    product: Arc<RenderedOutput>,
    /// The files' metadata when their content was last compared.
    fingerprints: Vec<Option<Fingerprint>>,
    is_intact: bool,
    history: History,
}

impl WatchedFiles {
    /// Updates `is_intact`. Skips reading the files if they were intact and their metadata is unchanged. This function
    /// blocks.
    fn scan(&mut self, template: &TemplateSettings) {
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

/// The written files of a hub's templates, by the template's position.
#[derive(Default)]
pub(crate) struct Repairs {
    watched: BTreeMap<usize, WatchedFiles>,
    next_scan: Option<Instant>,
}

impl Repairs {
    /// Watches the files that a template has just written. `was_edited` is true if the write replaced a local edit.
    pub fn watch(&mut self, place: usize, product: Arc<RenderedOutput>, was_edited: bool) {
        let now = Instant::now();
        let mut history = self.watched.get(&place).map(|watched| watched.history).unwrap_or_default();
        if was_edited {
            history.record_repair(now);
        }
        self.watched.insert(place, WatchedFiles { product, fingerprints: Vec::new(), is_intact: true, history });
        self.next_scan.get_or_insert(now + SCAN_INTERVAL);
    }

    pub fn next_scan(&self) -> Option<Instant> {
        self.next_scan
    }

    /// Scans the files if a scan is due, and reports the problems. Returns the output that must be written again.
    /// Skips the templates for which `is_unwritten` is true, because their write is retried anyway.
    pub async fn scan(
        &mut self,
        settings: &Arc<Settings>,
        is_unwritten: impl Fn(usize) -> bool,
    ) -> BTreeMap<usize, Arc<RenderedOutput>> {
        let mut due = BTreeMap::new();
        if self.next_scan.is_none_or(|at| Instant::now() < at) {
            return due;
        }
        let (mut watched, scanned) = (std::mem::take(&mut self.watched), Arc::clone(settings));
        let scan = spawn_blocking(move || {
            watched.iter_mut().for_each(|(place, files)| files.scan(&scanned.templates[*place]));
            watched
        });
        // Ignore the join error: if the task panicked, the panic has already been reported.
        self.watched = scan.await.unwrap_or_default();
        let now = Instant::now();
        self.next_scan = Some(now + SCAN_INTERVAL);
        for (place, files) in &mut self.watched {
            let (is_due, problem) = files.history.observe(files.is_intact || is_unwritten(*place), now);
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
    fn an_edited_file_is_restored_immediately_and_reported_for_a_limited_time() {
        let (mut history, start) = (History::default(), Instant::now());
        assert_eq!(history.observe(true, start), (false, None));
        assert_eq!(history.observe(false, start), (true, Some(FILE_RESTORED_NOTICE)));
        assert_eq!(history.observe(true, start + REPAIR_NOTICE_DURATION / 2), (false, Some(FILE_RESTORED_NOTICE)));
        assert_eq!(history.observe(true, start + REPAIR_NOTICE_DURATION), (false, None));
    }

    #[test]
    fn the_delay_between_repairs_grows_if_a_file_is_modified_repeatedly() {
        let (mut history, mut now, mut repairs) = (History::default(), Instant::now(), 0);
        for _ in 0..86_400 / SCAN_INTERVAL.as_secs() {
            now += SCAN_INTERVAL;
            let (is_due, problem) = history.observe(false, now);
            repairs += u32::from(is_due);
            assert!(problem.is_some());
        }
        assert!((24..40).contains(&repairs), "{repairs}");
        now += BACKOFF.maximum();
        assert_eq!(history.observe(false, now), (true, Some(REPEATED_CHANGE_MESSAGE)));
        assert_eq!(history.observe(true, now + HISTORY_RESET_DELAY / 2), (false, Some(REPEATED_CHANGE_MESSAGE)));
        assert_eq!(history.observe(true, now + HISTORY_RESET_DELAY), (false, None));
    }
}
