//! Notices when the process runs out of descriptors or threads. Both belong to the whole process, so this is global.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::watch;

/// How long an idle thread for file access is kept.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(30);

static OPEN_FILES: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
static THREADS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Signals a shortage if `error` says that no more files can be opened. Returns whether it does.
pub fn report(error: &io::Error) -> bool {
    let is_exhausted = matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE));
    if is_exhausted {
        OPEN_FILES.send_replace(());
    }
    is_exhausted
}

/// As [`report`], for the error of starting a thread or a process.
pub fn report_spawn(error: &io::Error) {
    if !report(error) && Errno::from_io_error(error) == Some(Errno::AGAIN) {
        THREADS.send_replace(());
    }
}

/// Signals each later failure to open a file.
pub fn open_files() -> watch::Receiver<()> {
    OPEN_FILES.subscribe()
}

/// Signals each later failure to start a thread or a process.
pub fn threads() -> watch::Receiver<()> {
    THREADS.subscribe()
}

/// Tells whether work that has failed may have lacked descriptors or threads, which its error often does not say.
pub struct Observer([watch::Receiver<()>; 2]);

impl Observer {
    /// Begins to observe, before the work starts.
    pub fn begin() -> Observer {
        Observer([open_files(), threads()])
    }

    /// Whether there has been a shortage since then, or there is one now.
    pub fn saw_shortage(&self) -> bool {
        if let Err(error) = io::pipe().and_then(|first| Ok((first, io::pipe()?))) {
            report(&error);
        }
        self.0.iter().any(|failures| failures.has_changed().unwrap_or(false))
    }
}

/// Keeps one thread for file access alive, and never returns. If Tokio has one, work waits for it when no more threads
/// can be started. If it has none, it panics.
pub async fn keep_one_thread() {
    loop {
        // This fails only while the runtime shuts down.
        let _ = tokio::task::spawn_blocking(|| ()).await;
        tokio::time::sleep(THREAD_KEEP_ALIVE * 2 / 3).await;
    }
}
