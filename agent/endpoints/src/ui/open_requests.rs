//! Ends the blocking queries and streams of a web UI session together with the session.
//!
//! A request keeps the token that it got from its session, so only this module notices that the session is over. A
//! write that has begun is never cancelled, because its outcome would be unknown.

use std::pin::Pin;

use agent_http::BodyError;
use agent_http::message::response::{Chunks, Content};
use agent_http::message::{ApiError, Request, Response};
use futures_util::stream;
use hyper::{Method, StatusCode};

use super::LOGIN_PATH;
use super::sessions::Sessions;

const SESSION_ENDED: &str = "the web UI session has ended";

/// A read that must not outlast its session.
pub(crate) struct OpenRequest {
    session_end: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
}

impl OpenRequest {
    /// Returns `None` for a request that may finish after the end of its session.
    ///
    /// # Errors
    /// The session has ended since the request's headers arrived, for example while its body was sent.
    pub(crate) fn of(sessions: &Sessions, request: &Request) -> Result<Option<OpenRequest>, ApiError> {
        let Some(name) = request.sender.session().filter(|_| request.path != LOGIN_PATH) else { return Ok(None) };
        let session_end = sessions.wait_for_end(name).ok_or_else(session_ended_error)?;
        Ok((request.method == Method::GET).then(|| OpenRequest { session_end: Box::pin(session_end) }))
    }

    /// Waits for the response. If the session ends, responds with 403, or aborts a body that is being streamed.
    pub(crate) async fn run(mut self, respond: impl Future<Output = Response>) -> Response {
        let mut response = tokio::select! {
            biased;
            () = &mut self.session_end => return session_ended_error().response(),
            response = respond => response,
        };
        if let Content::Stream(chunks) = &mut response.body {
            *chunks = self.abort_at_session_end(std::mem::take(chunks));
        }
        response
    }

    /// An orderly end would make a partial result look complete.
    fn abort_at_session_end(self, chunks: Chunks) -> Chunks {
        let Chunks { length, buffer_bytes, .. } = chunks;
        let next = |(mut open, mut chunks): (OpenRequest, Chunks)| async move {
            let chunk = tokio::select! {
                biased;
                () = &mut open.session_end => Err(BodyError(SESSION_ENDED.to_owned())),
                chunk = chunks.recv() => chunk,
            };
            chunk.map(|chunk| chunk.map(|chunk| (chunk, (open, chunks))))
        };
        Chunks::from_results(stream::try_unfold((self, chunks), next)).with_sizes(length, buffer_bytes)
    }
}

fn session_ended_error() -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, format!("Permission denied: {SESSION_ENDED}; sign in again"))
}
