//! Detects local changes to the files of a hub's templates, and decides when to restore and report them.
//!
//! The files' metadata is polled. Unlike inotify, that also works on network file systems and for replaced directories,
//! and a program that writes a file constantly cannot keep the agent busy.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::fleet::report::FILE_RESTORED;
use agent_runtime::task::spawn_blocking;
use tokio::time::Instant;

use super::settings::{Settings, TemplateSettings};
use super::staging::{PlannedFile, RenderedOutput};

const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum delay between the repairs of a file that keeps changing.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// A file that stays intact for this long is no longer contested.
const CALM_PERIOD: Duration = Duration::from_secs(600);

/// How long an occasional repair is reported, as a notice.
const NOTICE_PERIOD: Duration = Duration::from_secs(45);

/// The number of repairs without a calm period that are still occasional.
const OCCASIONAL_REPAIRS_MAX: u32 = 2;

const CHANGED_AGAIN: &str = "the file keeps being changed on this node, and is restored at growing intervals: stop the \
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

    fn is_repair_within(&self, period: Duration, now: Instant) -> bool {
        self.last_repair.is_some_and(|last| now < last + period)
    }

    /// Records the result of a scan. Returns whether to repair the files now, and the problem to report.
    fn observe(&mut self, is_intact: bool, now: Instant) -> (bool, Option<&'static str>) {
        if is_intact && !self.is_repair_within(CALM_PERIOD, now) {
            *self = History::default();
        }
        let delay = BACKOFF.delay_after_doublings(self.repairs.saturating_sub(1));
        let is_due = !is_intact && !self.is_repair_within(delay, now);
        if is_due {
            self.record_repair(now);
        }
        let problem = match self.repairs > OCCASIONAL_REPAIRS_MAX {
            true => Some(CHANGED_AGAIN),
            false => self.is_repair_within(NOTICE_PERIOD, now).then_some(FILE_RESTORED),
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
    /// Reads the files only if their metadata has changed. Blocks.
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
    /// Watches the files that a template has just written. `was_edited` says that the write replaced a local edit.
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
        // A panicking task reports its own panic.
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
    fn an_edited_file_is_restored_immediately_and_the_notice_expires_later() {
        let (mut history, start) = (History::default(), Instant::now());
        assert_eq!(history.observe(true, start), (false, None));
        assert_eq!(history.observe(false, start), (true, Some(FILE_RESTORED)));
        assert_eq!(history.observe(true, start + NOTICE_PERIOD / 2), (false, Some(FILE_RESTORED)));
        assert_eq!(history.observe(true, start + NOTICE_PERIOD), (false, None));
    }

    #[test]
    fn repairs_back_off_while_a_file_keeps_being_changed() {
        let (mut history, mut now, mut repairs) = (History::default(), Instant::now(), 0);
        for _ in 0..86_400 / SCAN_INTERVAL.as_secs() {
            now += SCAN_INTERVAL;
            let (is_due, problem) = history.observe(false, now);
            repairs += u32::from(is_due);
            assert!(problem.is_some());
        }
        assert!((24..40).contains(&repairs), "{repairs}");
        now += BACKOFF.maximum();
        assert_eq!(history.observe(false, now), (true, Some(CHANGED_AGAIN)));
        assert_eq!(history.observe(true, now + CALM_PERIOD / 2), (false, Some(CHANGED_AGAIN)));
        assert_eq!(history.observe(true, now + CALM_PERIOD), (false, None));
    }
}
