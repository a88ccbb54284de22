//! gRPC checks: `grpc.health.v1.Health/Check` must return `SERVING`.
//!
//! The request and the response have one field each, so they are encoded by hand
//! (<https://github.com/grpc/grpc/blob/master/doc/health-checking.md>). Error messages match grpc-go's.

use std::time::Duration;

use agent_node_rules::health::spec::{CheckOutcome, TlsOptions};
use agent_tls::TlsConnector;
use bytes::{BufMut, Bytes, BytesMut};
use hyper::{HeaderMap, Request, Uri};
use tokio::time::{Instant, timeout_at};

use super::h2ping::{OpenError, open_http2_connection};
use super::{critical_outcome, passing_outcome};

/// The maximum response size that is buffered, in bytes.
const RESPONSE_BYTES_MAX: usize = 4096;

/// The `status` of a healthy service in a `HealthCheckResponse`.
const SERVING: u64 = 1;

const UNHEALTHY_MESSAGE: &str = "gRPC application didn't report service healthy";

pub(super) async fn probe(target: &str, tls: Option<(&TlsConnector, &TlsOptions)>, timeout: Duration) -> CheckOutcome {
    let deadline = Instant::now() + timeout;
    let (address, service) = target.split_once('/').unwrap_or((target, ""));
    match timeout_at(deadline, call_health_service(address, service, tls, deadline)).await {
        Ok(Ok(SERVING)) => passing_outcome(format!("gRPC check {target}: success")),
        Ok(Ok(_)) => critical_outcome(UNHEALTHY_MESSAGE.to_owned()),
        Ok(Err(error)) => critical_outcome(format!("rpc error: {error}")),
        Err(_) => critical_outcome("rpc error: code = DeadlineExceeded desc = context deadline exceeded".to_owned()),
    }
}

/// Calls the health service and returns the status it reports.
async fn call_health_service(
    address: &str,
    service: &str,
    tls: Option<(&TlsConnector, &TlsOptions)>,
    deadline: Instant,
) -> Result<u64, String> {
    let session = open_http2_connection(address, tls, deadline).await.map_err(|error| unavailable_message(&error))?;
    let closed = |_| "code = Unavailable desc = connection closed".to_owned();
    let mut requests = session.requests.clone().ready().await.map_err(closed)?;
    let request = build_health_request(address, tls.is_some())?;
    let (response, mut body) = requests.send_request(request, false).map_err(closed)?;
    body.send_data(encode_health_request(service), true).map_err(closed)?;
    let response = response.await.map_err(closed)?;
    if response.status() != 200 {
        return Err(format!("code = Unavailable desc = unexpected HTTP status code {}", response.status().as_u16()));
    }
    require_ok_grpc_status(response.headers())?;
    let mut stream = response.into_body();
    let mut answer = BytesMut::new();
    while let Some(chunk) = stream.data().await {
        let chunk = chunk.map_err(closed)?;
        // Release flow control capacity even for bytes that are discarded.
        let _ = stream.flow_control().release_capacity(chunk.len());
        let room = RESPONSE_BYTES_MAX - answer.len();
        answer.put_slice(&chunk[..chunk.len().min(room)]);
    }
    let trailers = stream.trailers().await.map_err(closed)?;
    require_ok_grpc_status(&trailers.unwrap_or_default())?;
    decode_serving_status(&answer).ok_or_else(|| "code = Internal desc = malformed health check response".to_owned())
}

fn unavailable_message(error: &OpenError) -> String {
    let why = match error {
        OpenError::Dial(why) => format!("transport: Error while dialing {why}"),
        OpenError::Tls(why) => format!("transport: authentication handshake failed: {why}"),
        OpenError::Http2(why) => format!("transport: {why}"),
    };
    format!("code = Unavailable desc = connection error: desc = {why:?}")
}

fn build_health_request(address: &str, is_tls: bool) -> Result<Request<()>, String> {
    let uri = Uri::builder()
        .scheme(if is_tls { "https" } else { "http" })
        .authority(address)
        .path_and_query("/grpc.health.v1.Health/Check")
        .build()
        .map_err(|error| format!("code = Internal desc = {error}"))?;
    Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "Consul Health Check")
        .body(())
        .map_err(|error| format!("code = Internal desc = {error}"))
}

/// Encodes `HealthCheckRequest { string service = 1 }` in a gRPC frame: a zero byte, a 4-byte length, and the message.
fn encode_health_request(service: &str) -> Bytes {
    let mut message = BytesMut::new();
    if !service.is_empty() {
        message.put_u8(0x0A);
        put_varint(&mut message, service.len() as u64);
        message.put_slice(service.as_bytes());
    }
    let mut frame = BytesMut::with_capacity(5 + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("a service name is bounded by its definition"));
    frame.put_slice(&message);
    frame.freeze()
}

fn put_varint(buffer: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        buffer.put_u8((value as u8) | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}

/// Decodes `HealthCheckResponse { ServingStatus status = 1 }`. Unknown fields are an error; a missing status is zero.
fn decode_serving_status(frame: &[u8]) -> Option<u64> {
    let (header, message) = frame.split_at_checked(5)?;
    let length = u32::from_be_bytes(header[1..].try_into().ok()?);
    if header[0] != 0 || usize::try_from(length).ok()? != message.len() {
        return None;
    }
    match message {
        [] => Some(0),
        [0x08, rest @ ..] => rest
            .iter()
            .enumerate()
            .try_fold(0, |value, (place, byte)| (place < 9).then(|| value | (u64::from(byte & 0x7F) << (7 * place)))),
        _ => None,
    }
}

/// Returns an error with `grpc-message` if `grpc-status` is present and not zero.
fn require_ok_grpc_status(headers: &HeaderMap) -> Result<(), String> {
    let text = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => Err(format!("code = {} desc = {}", code_name(code), text("grpc-message").unwrap_or_default())),
    }
}

/// gRPC's name of a status code (<https://grpc.io/docs/guides/status-codes/>).
fn code_name(code: &str) -> String {
    let names = [
        "OK",
        "Canceled",
        "Unknown",
        "InvalidArgument",
        "DeadlineExceeded",
        "NotFound",
        "AlreadyExists",
        "PermissionDenied",
        "ResourceExhausted",
        "FailedPrecondition",
        "Aborted",
        "OutOfRange",
        "Unimplemented",
        "Internal",
        "Unavailable",
        "DataLoss",
        "Unauthenticated",
    ];
    let known = code.parse::<usize>().ok().and_then(|place| names.get(place));
    known.map_or_else(|| format!("Code({code})"), |name| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_use_the_protobuf_wire_format() {
        assert_eq!(encode_health_request("").as_ref(), b"\0\0\0\0\0");
        assert_eq!(encode_health_request("web").as_ref(), b"\0\0\0\0\x05\x0A\x03web");
        let cases: [(&[u8], Option<u64>); 6] = [
            (b"\0\0\0\0\x02\x08\x01", Some(1)),
            (b"\0\0\0\0\x02\x08\x02", Some(2)),
            (b"\0\0\0\0\0", Some(0)),
            (b"\x01\0\0\0\x02\x08\x01", None),
            (b"\0\0\0\0\x09\x08\x01", None),
            (b"", None),
        ];
        for (frame, status) in cases {
            assert_eq!(decode_serving_status(frame), status, "{frame:?}");
        }
    }
}
