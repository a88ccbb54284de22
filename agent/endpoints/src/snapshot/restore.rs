//! Restores an archive: verifies all of it, then sends its state to the servers in parts.
//!
//! Only the last part changes anything, so an interrupted restore leaves the state as it was.

use std::io::{Cursor, Read};
use std::sync::Arc;
use std::time::Duration;

use agent_api::snapshot::archive::StateReader;
use agent_api::snapshot::compress::compress;
use agent_compat::go::escape_query;
use agent_core::state::restore::SAVED_STATE_BYTES_MAX;
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::file::ArchiveSpool;
use super::origin::{ArchiveSummary, protect_own_data, verify_and_summarize, warn_of_other_origin};
use super::restore_parts::{self, RESTORE_PART_BYTES, RestorePartPosition};
use super::run_blocking;
use crate::{AgentApi, Api, ServerApi, respond_to_forwarded_request};

/// The size of the largest uploaded archive that is buffered in memory, in bytes. Such an archive is read and forwarded
/// as an ordinary request body. A larger archive is streamed.
pub const BUFFERED_ARCHIVE_BYTES_MAX: u64 = 1 << 20;

/// How long the caller may pause during an upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Restores an archive that is small enough to be an ordinary request body.
pub(super) async fn restore(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = request.body.clone();
    let opened = run_blocking(move || Ok((verify_and_summarize(&body[..])?, StateReader::open(Cursor::new(body))?)));
    let (ArchiveSummary { records, origin, is_in_fleet }, mut state) = opened.await?;
    protect_own_data(api, request, origin.as_deref())?;
    let mut position = first_part_position(api, &state, records);
    let mut response = Response::empty(StatusCode::OK);
    while position.offset < position.size {
        let part;
        (part, state) = run_blocking(move || Ok((state.next_part(RESTORE_PART_BYTES)?, state))).await?;
        response = restore_parts::propose_restore_part(api, request, position, &part).await?;
        position.offset += RESTORE_PART_BYTES;
    }
    Ok(warn_of_other_origin(api, request, origin.as_deref().filter(|_| is_in_fleet), response))
}

/// Receives the whole archive from `body`, verifies the archive, and then restores it. Works on both servers and client
/// agents. The caller's token has already been checked.
pub async fn restore_upload(api: &Api, request: &Request, body: Incoming) -> Result<Response, ApiError> {
    let spool = spool_upload(api, body).await?;
    let opened = run_blocking(move || {
        let mut spool = spool.flush_and_rewind()?;
        Ok((verify_and_summarize(&mut spool)?, StateReader::open(spool.flush_and_rewind()?)?))
    });
    let (ArchiveSummary { records, origin, is_in_fleet }, mut state) = opened.await?;
    let mut position = first_part_position(api, &state, records);
    let origin_parameter = origin.as_ref().map(|name| format!("origin={}&", escape_query(name))).unwrap_or_default();
    let query = &(origin_parameter + request.raw_query.as_deref().unwrap_or_default());
    let cancellation =
        build_request_with_caller_token(request, Method::DELETE, &position.to_request_target(query), Vec::new())?;
    let mut guard = CancelOnDrop { api, request: Some(cancellation) };
    let mut response = Response::empty(StatusCode::OK);
    while position.offset < position.size {
        let mut part = restore_parts::allocate_part_buffer();
        (part, state) = run_blocking(move || {
            Ok((compress(&state.next_part(RESTORE_PART_BYTES)?, part).map_err(|error| error.to_string())?, state))
        })
        .await?;
        response = send_to_server(
            api,
            build_request_with_caller_token(request, Method::PUT, &position.to_request_target(query), part)?,
        )
        .await?;
        if response.status != StatusCode::OK {
            return Ok(response);
        }
        position.offset += RESTORE_PART_BYTES;
    }
    guard.request = None;
    Ok(warn_of_other_origin(api, request, origin.as_deref().filter(|_| is_in_fleet), response))
}

fn first_part_position(api: &AgentApi, state: &StateReader<impl Read>, records: u64) -> RestorePartPosition {
    RestorePartPosition { id: api.env.random.u64(), size: state.remaining(), records, offset: 0 }
}

async fn spool_upload(api: &AgentApi, mut body: Incoming) -> Result<ArchiveSpool, ApiError> {
    let failed = |why: &str| ApiError::bad_request(format!("could not read the request body: {why}"));
    let mut spool = ArchiveSpool::new(api);
    while let Some(frame) = timeout(UPLOAD_TIMEOUT, body.frame()).await.map_err(|_| failed("timed out"))? {
        if let Some(bytes) = frame.map_err(|error| failed(&error.to_string()))?.data_ref() {
            spool = spool.append(bytes).await?;
        }
        if spool.size() > SAVED_STATE_BYTES_MAX {
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the snapshot is larger than the limit of 64 GiB",
            ));
        }
    }
    Ok(spool)
}

/// Builds another request on behalf of the caller of `request`.
fn build_request_with_caller_token(
    request: &Request,
    method: Method,
    target: &str,
    body: Vec<u8>,
) -> Result<Request, ApiError> {
    let uri = target.parse().map_err(|_| ApiError::bad_request("400 Bad Request"))?;
    let derived = Request::new(method, &uri, &HeaderMap::new(), Bytes::from(body), request.sender.client_address())?;
    Ok(Request { authorizer: Authorizer::new(request.authorizer.token().to_owned()), ..derived })
}

async fn send_to_server(api: &Api, request: Request) -> Result<Response, ApiError> {
    match api {
        Api::Server(server) => Ok(respond_to_forwarded_request(Arc::clone(server), request).await),
        Api::Client(client) => client.forward_to_server(&request).await,
    }
}

/// A guard that cancels the restore on the servers if the restore fails or the caller disconnects.
struct CancelOnDrop<'a> {
    api: &'a Api,
    request: Option<Request>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let (Some(request), Ok(runtime)) = (self.request.take(), Handle::try_current()) else { return };
        let api = match self.api {
            Api::Server(server) => Api::Server(Arc::clone(server)),
            Api::Client(client) => Api::Client(Arc::clone(client)),
        };
        // If the cancellation fails, the staged chunks expire on their own.
        runtime.spawn(async move { drop(send_to_server(&api, request).await) });
    }
}
