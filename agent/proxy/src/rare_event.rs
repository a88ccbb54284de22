//! Waits for a rare event, such as a shutdown or a revocation, in a task that is polled for every request.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

/// Awaits `event`, but polls it only when its own waker has been woken. Each poll of a watch channel takes a lock that
/// all connections share.
pub(crate) fn rare_event(event: impl Future<Output = ()>) -> impl Future<Output = ()> {
    FuturesUnordered::from_iter([event]).collect()
}
