//! Keeps the stream of an HTTP/2 upload open for a moment after the service has rejected it.
//!
//! Dropping an unfinished request body resets its stream. That is legal after a complete response, but some clients,
//! such as curl 7, then report the reset instead of the response.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use tokio::runtime::Handle;
use tokio::time::timeout;

/// How long the proxy keeps reading and discarding the rest of an upload. A short time is enough, because an HTTP/2
/// client reads the response while it is still sending.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of an HTTP/2 request. Dropping it discards its unread part in the background.
pub(super) struct Upload(pub Option<Incoming>);

impl Drop for Upload {
    fn drop(&mut self) {
        let unfinished = self.0.take().filter(|body| !body.is_end_stream());
        let (Some(mut body), Ok(runtime)) = (unfinished, Handle::try_current()) else { return };
        let discarded =
            async move { while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {} };
        runtime.spawn(async move { timeout(DISCARD_TIMEOUT, discarded).await });
    }
}
