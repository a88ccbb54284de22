//! Detects when the process runs out of file descriptors or threads. Both belong to the whole process, so this module's
//! state is global.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::LazyLock;
use std::time::Duration;

use agent_node_rules::pressure::listener_fd_limit;
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use crate::task::spawn_blocking;

/// The interval at which a waiting listener checks for a free file descriptor.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long an idle thread for file access is kept.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(30);

static DESCRIPTOR_SHORTAGE_TX: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
static THREAD_SHORTAGE_TX: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

tokio::task_local! {
    /// Whether the future passed to [`run_with_shortage_detection`] has failed to get a file descriptor or a thread.
    static WORK_HIT_SHORTAGE: Cell<bool>;
}

fn signal_shortage(shortage: &watch::Sender<()>) {
    shortage.send_replace(());
    // Ignore the error: `WORK_HIT_SHORTAGE` exists only inside `run_with_shortage_detection`, and most work runs
    // outside that function.
    let _ = WORK_HIT_SHORTAGE.try_with(|was_affected| was_affected.set(true));
}

/// Signals a shortage if `error` means that no more files can be opened. Returns whether a shortage was signaled.
pub fn report_if_descriptor_shortage(error: &io::Error) -> bool {
    let is_exhausted = matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE));
    if is_exhausted {
        signal_shortage(&DESCRIPTOR_SHORTAGE_TX);
    }
    is_exhausted
}

/// Signals a shortage if a thread or process failed to start for lack of threads or file descriptors. `error` is the
/// spawn error; see also [`report_if_descriptor_shortage`].
pub fn report_if_spawn_shortage(error: &io::Error) {
    if !report_if_descriptor_shortage(error) && Errno::from_io_error(error) == Some(Errno::AGAIN) {
        signal_shortage(&THREAD_SHORTAGE_TX);
    }
}

/// Waits until `listener` may accept a connection without using the descriptors that are reserved for checks and files.
///
/// The kernel assigns the lowest free descriptor number. This function therefore duplicates `listener`, and takes the
/// duplicate's number as the count of descriptors in use.
pub async fn wait_for_spare_descriptor(listener: &impl AsFd) {
    let is_available = || {
        let lowest_free = fcntl_dupfd_cloexec(listener, 0).ok().and_then(|fd| u64::try_from(fd.as_raw_fd()).ok());
        lowest_free.is_some_and(|used| used < listener_fd_limit(getrlimit(Resource::Nofile).current))
    };
    while !is_available() {
        signal_shortage(&DESCRIPTOR_SHORTAGE_TX);
        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
    }
}

/// Returns a receiver that is notified of each later failure to open a file.
pub fn subscribe_to_descriptor_shortage() -> watch::Receiver<()> {
    DESCRIPTOR_SHORTAGE_TX.subscribe()
}

/// Returns a receiver that is notified of each later failure to start a thread or a process.
pub fn subscribe_to_thread_shortage() -> watch::Receiver<()> {
    THREAD_SHORTAGE_TX.subscribe()
}

/// Runs `work` and returns its result.
///
/// Returns `None` if `work` may have failed for lack of file descriptors or threads. `is_failure` decides whether a
/// result is a failure.
pub async fn run_with_shortage_detection<T>(
    work: impl Future<Output = T>,
    is_failure: impl FnOnce(&T) -> bool,
) -> Option<T> {
    let observed = async {
        let result = work.await;
        if !is_failure(&result) {
            return Some(result);
        }
        // Libraries often hide the cause of their errors, so test for a descriptor shortage by opening two pipes.
        if let Err(error) = io::pipe().and_then(|first| Ok((first, io::pipe()?))) {
            report_if_descriptor_shortage(&error);
        }
        (!WORK_HIT_SHORTAGE.with(Cell::get)).then_some(result)
    };
    WORK_HIT_SHORTAGE.scope(Cell::new(false), observed).await
}

/// Keeps one of Tokio's blocking threads alive for file access, and never returns. When the process cannot start
/// another thread, Tokio queues blocking work for an existing blocking thread, but panics if none exists.
pub async fn keep_blocking_thread_alive() {
    loop {
        // Ignore the error, which occurs only while the runtime shuts down.
        let _ = spawn_blocking(|| ()).await;
        tokio::time::sleep(THREAD_KEEP_ALIVE * 2 / 3).await;
    }
}
