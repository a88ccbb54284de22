//! Serves one HTTP/2 stream. It uses `h2` directly, because hyper's server cannot send `100 Continue`.

use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::body::{Body as _, Frame};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::message::{expects_continue, is_grpc, remove_hop_by_hop};
use super::upload::Upload;
use super::{Body, BoxError};

/// A client such as curl cuts its upload short when it sees a rejection, which resets the stream. So the head of a
/// rejection waits this long for this much of its body.
const REJECTION_WAIT: Duration = Duration::from_secs(1);
const REJECTION_FRAMES_MAX: usize = 512;
const REJECTION_BYTES_MAX: usize = 64 << 10;

const BROKEN_REJECTION_TEXT: &[u8] = b"the service closed the connection before the end of its response\n";

/// A frame, and whether it ends the body.
type Piece = Result<(Frame<Bytes>, bool), BoxError>;

/// Passes a request to `handle`, and sends the response. Ends early if the client resets the stream.
///
/// The connection's task must hold `polling` whenever it polls the connection.
pub(super) async fn exchange<F: Future<Output = Response<Body>>>(
    request: Request<RecvStream>,
    mut responder: SendResponse<Bytes>,
    polling: &Mutex<()>,
    handle: impl FnOnce(Request<Body>) -> F,
) -> Result<(), h2::Error> {
    let (head, stream) = request.into_parts();
    // A gRPC client expects the reset of a stream that the service has ended.
    let is_upload = !stream.is_end_stream() && !is_grpc(&head);
    let is_head = head.method == Method::HEAD;
    let (wanted_tx, mut wanted) = expects_continue(&head.headers).then(oneshot::channel).unzip();
    let mut handled = pin!(handle(Request::from_parts(head, Upload::new(stream, wanted_tx, is_upload).into())));
    let response = loop {
        tokio::select! {
            biased;
            response = &mut handled => break response,
            reset = poll_fn(|cx| responder.poll_reset(cx)) => return reset.map(drop),
            Some(signal) = async { Some(wanted.as_mut()?.await) } => {
                wanted = None;
                if signal.is_ok() {
                    let mut interim = Response::new(());
                    *interim.status_mut() = StatusCode::CONTINUE;
                    responder.send_informational(interim)?;
                }
            }
        }
    };
    let (mut head, mut body) = response.into_parts();
    // A route's header changes may have added some, which HTTP/2 forbids.
    remove_hop_by_hop(&mut head.headers);
    if is_head || body.is_end_stream() {
        return responder.send_response(Response::from_parts(head, ()), true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        // This also replaces a repeated length such as `2, 2`, which only HTTP/1 tolerates.
        head.headers.insert(CONTENT_LENGTH, length.into());
    }
    let mut first = if is_upload && !head.status.is_success() { read_ahead(&mut body).await } else { Vec::new() };
    // A device that closes its socket during an upload resets the connection. Resetting the stream in turn would lose
    // the status.
    if matches!(first.last(), Some(Err(_))) {
        head.headers.remove(CONTENT_ENCODING);
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        first = vec![Ok((Frame::data(Bytes::from_static(BROKEN_REJECTION_TEXT)), true))];
    }
    // Without a length, curl 7 waits for the end of its own upload.
    if matches!(first.last(), Some(Ok((_, true)))) {
        head.headers.insert(CONTENT_LENGTH, data_length(&first).into());
    }
    let stream = {
        // Another thread could otherwise send the head alone, and the client's reaction would discard the body.
        let _paused = (!first.is_empty()).then(|| polling.lock());
        let mut stream = responder.send_response(Response::from_parts(head, ()), false)?;
        for piece in first {
            if queue_piece(&mut stream, piece)? {
                return Ok(());
            }
        }
        stream
    };
    send_body(stream, body).await
}

async fn next_piece(body: &mut Body) -> Piece {
    Ok(match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.transpose()? {
        Some(frame) if frame.is_data() => (frame, body.is_end_stream()),
        last => (last.unwrap_or_else(|| Frame::data(Bytes::new())), true),
    })
}

fn data_length(pieces: &[Piece]) -> usize {
    pieces.iter().flatten().filter_map(|(frame, _)| frame.data_ref()).map(Bytes::len).sum()
}

async fn read_ahead(body: &mut Body) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let deadline = Instant::now() + REJECTION_WAIT;
    while pieces.len() < REJECTION_FRAMES_MAX
        && data_length(&pieces) < REJECTION_BYTES_MAX
        && matches!(pieces.last(), None | Some(Ok((_, false))))
        && let Ok(piece) = timeout_at(deadline, next_piece(body)).await
    {
        pieces.push(piece);
    }
    pieces
}

async fn send_body(mut stream: SendStream<Bytes>, mut body: Body) -> Result<(), h2::Error> {
    loop {
        let piece = tokio::select! {
            biased;
            piece = next_piece(&mut body) => piece,
            reset = poll_fn(|cx| stream.poll_reset(cx)) => return reset.map(drop),
        };
        // Waiting for one byte of the window limits the buffer to one more frame, and takes nothing from other streams.
        let needed = data_length(slice::from_ref(&piece)).min(1);
        stream.reserve_capacity(needed);
        while stream.capacity() < needed {
            poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or(Reason::CANCEL)??;
        }
        if queue_piece(&mut stream, piece)? {
            return Ok(());
        }
    }
}

/// Hands a piece to the connection without waiting for the window. Returns whether it ends the body.
fn queue_piece(stream: &mut SendStream<Bytes>, piece: Piece) -> Result<bool, h2::Error> {
    let (frame, is_last) =
        piece.map_err(|error| reset_reason(&*error)).inspect_err(|reason| stream.send_reset(*reason))?;
    match frame.into_data() {
        Ok(data) => stream.send_data(data, is_last)?,
        Err(frame) => stream.send_trailers(frame.into_trailers().unwrap_or_default())?,
    }
    Ok(is_last)
}

/// Passes on the reason with which the service has reset its stream.
fn reset_reason(error: &(dyn Error + 'static)) -> Reason {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes.find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason()).unwrap_or(Reason::INTERNAL_ERROR)
}
