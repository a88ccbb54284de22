//! Lookups that finish even if their caller stops waiting.
//!
//! On a link that is slower than the caller's timeout, a cache would otherwise never be updated, and every retry would
//! start from the beginning. A lookup runs in its caller's task until it is dropped, so a fast one costs no task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use agent_runtime::env::BoxFuture;
use agent_runtime::task::spawn;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// The maximum number of lookups of one cache that run without a caller.
const BACKGROUND_REFRESHES_MAX: usize = 64;

/// The lookups of one cache.
pub(crate) struct CacheRefreshes(Arc<Semaphore>);

impl Default for CacheRefreshes {
    fn default() -> Self {
        CacheRefreshes(Arc::new(Semaphore::new(BACKGROUND_REFRESHES_MAX)))
    }
}

impl CacheRefreshes {
    /// Wraps a lookup that stores its own result, and has its own timeout.
    pub fn run<T: Send>(&self, lookup: impl Future<Output = T> + Send + 'static) -> CacheRefresh<T> {
        CacheRefresh { lookup: Some(Box::pin(lookup)), slots: Arc::clone(&self.0) }
    }
}

/// A lookup that moves to the background when it is dropped.
pub(crate) struct CacheRefresh<T: Send + 'static> {
    lookup: Option<BoxFuture<'static, T>>,
    slots: Arc<Semaphore>,
}

impl<T: Send> Future for CacheRefresh<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let result = ready!(self.lookup.as_mut().expect("a finished future is not polled").as_mut().poll(context));
        self.lookup = None;
        Poll::Ready(result)
    }
}

impl<T: Send> Drop for CacheRefresh<T> {
    fn drop(&mut self) {
        if let Some(lookup) = self.lookup.take()
            && Handle::try_current().is_ok()
            && let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned()
        {
            spawn(async move { drop((lookup.await, slot)) });
        }
    }
}
