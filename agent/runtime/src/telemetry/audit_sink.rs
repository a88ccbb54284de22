//! One destination of the audit log: a rotated file or standard output, written on its own thread.
//!
//! Delivery is best effort. An event is dropped if the queue is full or the write fails. The next successful write is
//! preceded by an event with the number of dropped events, so that a reader of the log sees the gap.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use serde::Serialize;
use serde_json::json;
use tokio::sync::oneshot;

use super::log::{Level, LogOptions, format_timestamp};
use super::log_file::LogFile;
use crate::env::Clock;

/// The maximum number of events that are queued for the writer thread. `QUEUE_BYTES_MAX` limits their total size.
const QUEUE_EVENTS_MAX: usize = 4096;
const QUEUE_BYTES_MAX: usize = 2 << 20;

/// The destination of a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditOutput {
    /// Standard output.
    Stdout,
    /// Rotated files.
    File(AuditFile),
}

/// The settings of a sink that writes files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditFile {
    /// The path from which the file names are derived, in the same way as for [`LogOptions::file`].
    pub path: PathBuf,
    /// The permission bits of each file.
    pub mode: u32,
    /// The size in bytes after which a new file is started.
    pub rotate_bytes: u64,
    /// The age in milliseconds after which a new file is started; zero for never.
    pub rotate_ms: u64,
    /// The number of old files to keep.
    pub rotate_files_max: i64,
}

/// Encodes an event as one line, in the envelope that Consul's audit log uses.
pub fn encode_audit_event(now_ms: u64, payload: &impl Serialize) -> Arc<str> {
    let event = json!({"created_at": format_timestamp(now_ms), "event_type": "audit", "payload": payload});
    format!("{event}\n").into()
}

enum WriterMessage {
    Event(Arc<str>),
    Flush(oneshot::Sender<()>),
}

#[derive(Default)]
struct Counters {
    queued_bytes: AtomicUsize,
    dropped: AtomicU64,
}

/// The handle to a sink. The writer thread ends when the handle is dropped.
pub struct AuditSink {
    queue: mpsc::SyncSender<WriterMessage>,
    counters: Arc<Counters>,
}

impl AuditSink {
    /// Opens `output` and starts the writer thread. This function blocks.
    ///
    /// # Errors
    /// The thread cannot be started, or the file cannot be created. A full or read-only disk is not an error.
    pub fn open(output: &AuditOutput, clock: Arc<dyn Clock>) -> io::Result<AuditSink> {
        let file = match output {
            AuditOutput::Stdout => None,
            AuditOutput::File(settings) => Some(open_file(settings, &*clock)?),
        };
        let (queue, messages) = mpsc::sync_channel(QUEUE_EVENTS_MAX);
        let counters = Arc::<Counters>::default();
        let writer = Writer { file, clock, counters: Arc::clone(&counters), announced_drops: 0, is_failing: false };
        thread::Builder::new().name("audit".to_owned()).stack_size(128 << 10).spawn(move || writer.run(&messages))?;
        Ok(AuditSink { queue, counters })
    }

    /// Queues a line from [`encode_audit_event`], or drops it if the queue is full.
    pub fn write(&self, line: &Arc<str>) {
        let Counters { queued_bytes, dropped } = &*self.counters;
        let fits = queued_bytes.fetch_add(line.len(), Ordering::Relaxed) < QUEUE_BYTES_MAX;
        if !fits || self.queue.try_send(WriterMessage::Event(Arc::clone(line))).is_err() {
            queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of events that this sink has dropped.
    pub fn dropped_event_count(&self) -> u64 {
        self.counters.dropped.load(Ordering::Relaxed)
    }

    /// Resolves when the queued events have been written or dropped. Returns at once if the queue is full.
    pub async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if self.queue.try_send(WriterMessage::Flush(done)).is_ok() {
            // An error means that the writer has exited, so there is nothing to wait for.
            let _ = written.await;
        }
    }
}

fn open_file(settings: &AuditFile, clock: &dyn Clock) -> io::Result<LogFile> {
    let AuditFile { ref path, mode, rotate_bytes, rotate_ms, rotate_files_max } = *settings;
    let options = LogOptions { rotate_bytes, rotate_ms, rotate_files_max, ..LogOptions::console(Level::Info, "audit") };
    let file = LogFile::open_with_mode(path, &options, Some(mode), clock)?;
    if let Err(error) = file.remove_files_of_earlier_runs() {
        tracing::warn!(%error, path = %path.display(), "could not remove old audit log files");
    }
    Ok(file)
}

struct Writer {
    /// `None` for standard output.
    file: Option<LogFile>,
    clock: Arc<dyn Clock>,
    counters: Arc<Counters>,
    /// The number of dropped events that have already been reported in the output.
    announced_drops: u64,
    is_failing: bool,
}

impl Writer {
    fn run(mut self, messages: &mpsc::Receiver<WriterMessage>) {
        while let Ok(message) = messages.recv() {
            match message {
                WriterMessage::Event(line) => {
                    self.write_event(&line);
                    self.counters.queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
                }
                // Ignore a failed send, because the caller of `flush` may have stopped waiting.
                WriterMessage::Flush(done) => _ = done.send(()),
            }
        }
    }

    fn write_event(&mut self, line: &str) {
        let count = self.counters.dropped.load(Ordering::Relaxed) - self.announced_drops;
        // Write the notice about dropped events and the new event in one call, so that the file gets both or neither.
        // Otherwise a nearly full disk could fill up with only notices.
        let text =
            if count == 0 { line.to_owned() } else { format!("{}{line}", self.encode_dropped_events_notice(count)) };
        let (is_written, result) = self.write_text(&text);
        if is_written {
            self.announced_drops += count;
        } else {
            self.counters.dropped.fetch_add(1, Ordering::Relaxed);
        }
        match (&result, self.is_failing) {
            (Err(error), false) => tracing::error!(%error, "could not write the audit log; events may be dropped"),
            (Ok(()), true) => tracing::warn!(dropped = count, "the audit log is being written again"),
            _ => {}
        }
        self.is_failing = result.is_err();
    }

    fn encode_dropped_events_notice(&self, count: u64) -> Arc<str> {
        let now_ms = self.clock.wall_ms();
        let timestamp = format_timestamp(now_ms);
        let payload = json!({"version": "1", "type": "EventsDropped", "timestamp": timestamp, "count": count});
        encode_audit_event(now_ms, &payload)
    }

    /// Writes `text` to the output. Returns whether the text was written, and any error from rotating or writing the
    /// file.
    ///
    /// A failed rotation does not prevent the write: the text goes to the old file.
    fn write_text(&mut self, text: &str) -> (bool, io::Result<()>) {
        let Some(file) = &mut self.file else {
            let result = io::stdout().write_all(text.as_bytes());
            return (result.is_ok(), result);
        };
        file.close_if_moved_or_deleted();
        let rotated = file.rotate_if_due(&*self.clock);
        let appended = file.append(text);
        (appended.is_ok(), rotated.and(appended))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;
    use crate::env::SystemClock;

    fn open_sink(directory: &Path) -> AuditSink {
        let path = directory.join("audit.json");
        let file = AuditFile { path, mode: 0o640, rotate_bytes: 1 << 20, rotate_ms: 0, rotate_files_max: 2 };
        AuditSink::open(&AuditOutput::File(file), Arc::new(SystemClock)).unwrap()
    }

    async fn write_and_flush(sink: &AuditSink, line: &str) {
        sink.write(&line.into());
        sink.flush().await;
    }

    fn files(directory: &Path) -> Vec<PathBuf> {
        let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    fn contents(directory: &Path) -> String {
        files(directory).iter().map(|path| fs::read_to_string(path).unwrap()).collect()
    }

    #[tokio::test]
    async fn audit_events_survive_repeated_restarts_despite_log_rotation() {
        let directory = tempfile::tempdir().unwrap();
        write_and_flush(&open_sink(directory.path()), "first\n").await;
        (0..5).for_each(|_| drop(open_sink(directory.path())));
        assert_eq!((files(directory.path()).len(), contents(directory.path())), (2, "first\n".to_owned()));
    }

    #[tokio::test]
    async fn a_deleted_file_is_replaced_by_a_file_with_the_configured_mode() {
        let directory = tempfile::tempdir().unwrap();
        let sink = open_sink(directory.path());
        fs::remove_file(&files(directory.path())[0]).unwrap();
        write_and_flush(&sink, "first\n").await;
        assert_eq!(contents(directory.path()), "first\n");
        assert_eq!(fs::metadata(&files(directory.path())[0]).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[tokio::test]
    async fn dropped_events_are_counted_and_reported_once_in_the_audit_log() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("audit");
        let sink = open_sink(&directory);
        fs::remove_dir_all(&directory).unwrap();
        fs::write(&directory, "a file in place of the directory").unwrap();
        write_and_flush(&sink, "lost\n").await;
        fs::remove_file(&directory).unwrap();
        write_and_flush(&sink, "second\n").await;
        write_and_flush(&sink, "third\n").await;
        let text = contents(&directory);
        let (notice, rest) = text.split_once('\n').unwrap();
        assert!(notice.contains(r#""count":1"#), "{notice}");
        assert_eq!((sink.dropped_event_count(), rest), (1, "second\nthird\n"));
    }
}
