//! Spawns Tokio tasks with their types erased, which keeps the binary small.
//!
//! Tokio compiles about 1 kB of task code for each type of future or closure and each scheduler. Boxed tasks share that
//! code, at the cost of an allocation. Code that spawns a future per request or per packet calls Tokio directly.
//!
//! An `async fn` is compiled in the crate that boxes or spawns its future, at that crate's optimization level. The
//! daemon is optimized for size, so a listener returns a boxed future from a function without type parameters.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

use crate::env::BoxFuture;

type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::spawn`], but boxes the future, so that Tokio's task code is compiled only once per output type.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let work: BoxFuture<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// Like [`tokio::task::spawn_blocking`], but boxes the closure and its result, so that Tokio's task code is compiled
/// only once.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let handle = spawn_erased(Box::new(move || -> AnyOutput { Box::new(work()) }));
    BlockingTask { handle, output: PhantomData }
}

fn spawn_erased(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`]. The closure runs even if this future is never polled or is dropped.
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = Pin::new(&mut self.handle).poll(context);
        polled.map_ok(|output| *output.downcast::<T>().expect("the closure returns this type"))
    }
}

/// Adds boxed tasks to a [`JoinSet`].
pub trait SpawnBoxed<T> {
    /// Like [`JoinSet::spawn`], but boxes the future, so that Tokio's task code is compiled only once per output type.
    fn spawn_boxed(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        let work: BoxFuture<'static, T> = Box::pin(work);
        self.spawn(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_blocking_task_returns_its_output_or_its_panic() {
        assert_eq!(spawn_blocking(|| "done".to_owned()).await.unwrap(), "done");

        let error = spawn_blocking::<u8>(|| panic!("broken")).await.unwrap_err();
        assert_eq!(error.into_panic().downcast_ref::<&str>(), Some(&"broken"));
    }
}
