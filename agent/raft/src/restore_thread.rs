//! The thread that applies entries while a restore is in progress.
//!
//! A dedicated thread is used because the allocator releases memory promptly only if the memory is allocated and freed
//! on the same thread. On a thread pool, the restore's buffered chunks would stay resident while the new state is
//! built, which would double the peak memory.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};

use tokio::sync::oneshot;

use crate::snapshot::is_multi_threaded_runtime;

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the restore thread. The thread starts with the first job, and ends when the handle is dropped.
#[derive(Default)]
pub(crate) struct RestoreThread(Option<SyncSender<Job>>);

impl RestoreThread {
    pub(crate) async fn run<T: Send + 'static>(&mut self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        if !is_multi_threaded_runtime() {
            return Ok(work());
        }
        let jobs = self.0.take().map_or_else(spawn, Ok)?;
        let (tx, rx) = oneshot::channel();
        // Ignore a send error: if the job is not accepted, `tx` is dropped and `rx` returns an error below.
        let _ = self.0.insert(jobs).try_send(Box::new(move || drop(tx.send(work()))));
        rx.await.map_err(|_| io::Error::other("could not restore the snapshot because of an internal error"))
    }
}

fn spawn() -> io::Result<SyncSender<Job>> {
    let (tx, rx) = sync_channel::<Job>(1);
    std::thread::Builder::new().name("restore".to_owned()).spawn(move || rx.into_iter().for_each(|job| job()))?;
    Ok(tx)
}
