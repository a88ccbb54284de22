//! Runs system calls that may never return, such as any access to a network mount whose server is gone.
//!
//! Tokio has only a few blocking threads, and the agent needs them for its data directory. A path that a user has
//! configured is therefore accessed on the threads of this module. Each path has at most one call in flight, also after
//! its caller has given up. A path that hangs thus costs one thread, and delays only the other calls for that path.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, ThreadId};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

use crate::exhaustion::{self, THREAD_KEEP_ALIVE};
use crate::keyed_locks::KeyedLocks;
use crate::task::{spawn, spawn_blocking};

/// The maximum number of calls in flight.
const CALLS_MAX: usize = 512;

const STACK_BYTES: usize = 256 << 10;

type Job = Box<dyn FnOnce() + Send>;

static PATHS: KeyedLocks<PathBuf> = KeyedLocks::new();
static CALLS: Semaphore = Semaphore::const_new(CALLS_MAX);
static IDLE_THREADS: Mutex<Vec<(ThreadId, SyncSender<Job>)>> = Mutex::new(Vec::new());

/// Waits until the previous call for `path` has returned, and then runs `work` on another thread. If the future is
/// dropped meanwhile, that thread also drops the result.
///
/// # Errors
/// No thread could be started.
pub async fn run<T: Send + 'static>(path: &Path, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let turn = PATHS.lock(path.to_owned()).await;
    let permit = CALLS.acquire().await.expect("the semaphore is never closed");
    let (tx, rx) = oneshot::channel();
    let job = Box::new(move || {
        // An error means that the caller has given up.
        let _ = tx.send(work());
        drop((turn, permit));
    });
    match Handle::current().runtime_flavor() {
        // A command has threads to spare, and the simulator's clock waits only for Tokio's.
        RuntimeFlavor::CurrentThread => drop(spawn_blocking(job)),
        _ => start(job)?,
    }
    rx.await.map_err(io::Error::other)
}

/// Runs `close` like any other call for `path`, because closing a file or device also waits for it. If no thread can be
/// started, `close` is only dropped.
pub fn detach(path: PathBuf, close: impl FnOnce() + Send + 'static) {
    match Handle::try_current() {
        Ok(_) => drop(spawn(async move { run(&path, close).await.is_ok() })),
        Err(_) => close(),
    }
}

fn start(job: Job) -> io::Result<()> {
    if let Some((_, thread)) = IDLE_THREADS.lock().pop() {
        return thread.send(job).map_err(|_| io::Error::other("the thread has ended"));
    }
    let builder = thread::Builder::new().name("isolated".to_owned()).stack_size(STACK_BYTES);
    builder.spawn(move || serve(job)).map(drop).inspect_err(exhaustion::report_if_spawn_shortage)
}

fn serve(first: Job) {
    first();
    let (tx, rx) = sync_channel(1);
    while let Some(job) = wait_for_job(&tx, &rx) {
        job();
    }
}

/// Returns `None` once this thread has been idle for long enough.
fn wait_for_job(tx: &SyncSender<Job>, rx: &Receiver<Job>) -> Option<Job> {
    let own = thread::current().id();
    IDLE_THREADS.lock().push((own, tx.clone()));
    rx.recv_timeout(THREAD_KEEP_ALIVE).ok().or_else(|| {
        // A job is sent while this lock is held, so none can arrive later.
        IDLE_THREADS.lock().retain(|(id, _)| *id != own);
        rx.try_recv().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_path_that_hangs_takes_one_thread_and_delays_no_other_path() {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        static SERVER: std::sync::OnceLock<()> = std::sync::OnceLock::new();
        let hang = || {
            CALLS.fetch_add(1, Ordering::Relaxed);
            SERVER.wait();
        };
        for _ in 0..2 * CALLS_MAX {
            assert!(timeout(Duration::ZERO, run(Path::new("/nas"), hang)).await.is_err());
        }
        assert_eq!(run(Path::new("/local"), || "read").await.unwrap(), "read");

        SERVER.set(()).unwrap();
        assert_eq!(run(Path::new("/nas"), || CALLS.load(Ordering::Relaxed)).await.unwrap(), 1);
    }
}
