//! Sends one request over `wasi:http`, and explains the agent's errors. The connection is closed before the response is
//! returned, so consecutive requests use only one of the sockets that `limits.sockets` allows.

use std::time::Duration;

use wasip2::http::outgoing_handler;
use wasip2::http::types::{
    ErrorCode, Fields, IncomingResponse, Method, OutgoingBody, OutgoingRequest, RequestOptions, Scheme,
};
use wasip2::io::streams::StreamError;

use super::{Request, Response, userinfo};
use crate::{Result, anyhow, bail, ensure};

/// The maximum number of request body bytes per stream write.
const WRITE_BYTES_MAX: usize = 4096;

const MALFORMED_PASSWORD: &str = "the URL is malformed: percent-encode the special characters of its password";

pub(super) fn exchange(request: &Request, headers: &[(String, Vec<u8>)]) -> Result<Response> {
    let outgoing = prepare(request, headers)?;
    let body = outgoing.body().map_err(|()| anyhow!("could not open the request body"))?;
    let answer = outgoing_handler::handle(outgoing, Some(options(request.timeout)?)).map_err(explain_error_code)?;
    // Check `sent` only after the response has arrived. If the connection fails, writing the body fails too, but
    // only the response's error explains the cause.
    let sent = send_body(body, &request.body);
    answer.subscribe().block();
    let response =
        answer.get().and_then(Result::ok).ok_or_else(|| anyhow!("no answer"))?.map_err(explain_error_code)?;
    if response.status() < 300 {
        sent?;
    }
    let (status, headers) = (response.status(), response.headers().entries());
    let body = match request.needs_body {
        true => read_body(&response, request.body_max)?,
        false if status < 300 => Vec::new(),
        false => read_body(&response, request.body_max).unwrap_or_default(),
    };
    Ok(Response { status, headers, body })
}

fn prepare(request: &Request, headers: &[(String, Vec<u8>)]) -> Result<OutgoingRequest> {
    ensure!(!request.has_password_with_hash, MALFORMED_PASSWORD);
    let (scheme, authority, path) = split(&request.url)?;
    let fields = Fields::from_list(headers).map_err(|error| anyhow!("a header is not allowed: {error:?}"))?;
    let outgoing = OutgoingRequest::new(fields);
    let refused = |what: &'static str| move |()| anyhow!("the request's {what} is malformed");
    outgoing.set_method(&method(&request.method)).map_err(refused("method"))?;
    outgoing.set_scheme(Some(&scheme)).map_err(refused("scheme"))?;
    outgoing.set_authority(Some(authority)).map_err(refused("host"))?;
    outgoing.set_path_with_query(Some(&path)).map_err(refused("path"))?;
    Ok(outgoing)
}

pub(super) fn split(url: &str) -> Result<(Scheme, &str, String)> {
    let (scheme, rest) = match url.split_once("://") {
        Some(("http", rest)) => (Scheme::Http, rest),
        Some(("https", rest)) => (Scheme::Https, rest),
        _ => bail!("the URL must start with http:// or https://"),
    };
    let rest = rest.split('#').next().unwrap_or_default();
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    ensure!(!(url.contains('@') && userinfo::has_invalid_port(authority)), MALFORMED_PASSWORD);
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok((scheme, authority, path))
}

fn method(name: &str) -> Method {
    match name {
        "GET" => Method::Get,
        "HEAD" => Method::Head,
        "POST" => Method::Post,
        "PUT" => Method::Put,
        "DELETE" => Method::Delete,
        "OPTIONS" => Method::Options,
        "PATCH" => Method::Patch,
        other => Method::Other(other.to_owned()),
    }
}

fn options(timeout: Duration) -> Result<RequestOptions> {
    let options = RequestOptions::new();
    let nanoseconds = u64::try_from(timeout.as_nanos()).ok();
    let set = options.set_connect_timeout(nanoseconds).and(options.set_first_byte_timeout(nanoseconds));
    set.and(options.set_between_bytes_timeout(nanoseconds))
        .map_err(|()| anyhow!("the plugin host does not support request timeouts"))?;
    Ok(options)
}

fn send_body(body: OutgoingBody, bytes: &[u8]) -> Result<()> {
    if !bytes.is_empty() {
        let stream = body.write().map_err(|()| anyhow!("could not write the request body"))?;
        for part in bytes.chunks(WRITE_BYTES_MAX) {
            stream
                .blocking_write_and_flush(part)
                .map_err(|error| anyhow!("could not send the request body: {error}"))?;
        }
    }
    OutgoingBody::finish(body, None).map_err(explain_error_code)
}

fn read_body(response: &IncomingResponse, body_max: usize) -> Result<Vec<u8>> {
    let incoming = response.consume().map_err(|()| anyhow!("could not open the response body"))?;
    let stream = incoming.stream().map_err(|()| anyhow!("could not read the response body"))?;
    let mut body = Vec::new();
    loop {
        match stream.blocking_read(64 << 10) {
            Ok(part) if body.len() + part.len() > body_max => bail!("the response is longer than {body_max} bytes"),
            Ok(part) => body.extend(part),
            Err(StreamError::Closed) => break,
            Err(StreamError::LastOperationFailed(error)) => return Err(explain_body_error(&error.to_debug_string())),
        }
    }
    Ok(body)
}

/// Converts the agent's `description` of a failed read of the response body into a readable error. The agent provides
/// no error code for such a failure.
fn explain_body_error(description: &str) -> crate::Error {
    match description.lines().next().unwrap_or_default() {
        "incomplete HTTP response" => anyhow!("the server closed the connection before its response was complete"),
        "HTTP protocol error" => explain_error_code(ErrorCode::HttpProtocolError),
        "connection read timeout" => explain_error_code(ErrorCode::ConnectionReadTimeout),
        other => anyhow!("the response was interrupted: {other}"),
    }
}

fn explain_error_code(error: ErrorCode) -> crate::Error {
    match error {
        ErrorCode::HttpRequestDenied => {
            anyhow!("access to the URL is not granted: add the URL to the plugin's allow.urls")
        }
        ErrorCode::ConnectionRefused => anyhow!("the connection was refused"),
        ErrorCode::ConnectionTimeout | ErrorCode::HttpResponseTimeout | ErrorCode::ConnectionReadTimeout => {
            anyhow!("timed out waiting for the response")
        }
        ErrorCode::DnsError(_) | ErrorCode::DnsTimeout => anyhow!("the host name does not resolve"),
        // The following messages can be brief, because the agent adds the details to the run's result.
        ErrorCode::TlsProtocolError | ErrorCode::TlsCertificateError | ErrorCode::TlsAlertReceived(_) => {
            anyhow!("the TLS handshake failed")
        }
        ErrorCode::DestinationUnavailable => anyhow!("the server is unreachable"),
        ErrorCode::DestinationIpProhibited => anyhow!("access to the server's address is not granted"),
        ErrorCode::ConnectionLimitReached => anyhow!("the plugin has too many open sockets: raise limits.sockets"),
        ErrorCode::DestinationNotFound => anyhow!("the host name has no addresses"),
        ErrorCode::HttpProtocolError => anyhow!("the server closed the connection, or its response is not valid HTTP"),
        ErrorCode::HttpRequestUriInvalid => anyhow!("the URL is malformed"),
        ErrorCode::HttpRequestMethodInvalid => anyhow!("the request's method is not allowed"),
        ErrorCode::HttpRequestBodySize(_) => anyhow!("the request body is too large, or differs from Content-Length"),
        ErrorCode::InternalError(Some(message)) => anyhow!(message),
        other => anyhow!("the request failed with {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::split;

    #[test]
    fn urls_are_split_into_authority_and_path() {
        let cases =
            [("http://a", "a", "/"), ("https://a:1/b?c#d", "a:1", "/b?c"), ("http://[::1]:80?x", "[::1]:80", "/?x")];
        for (url, authority, path) in cases {
            let (_, found, rest) = split(url).expect("a URL");
            assert_eq!((found, rest.as_str()), (authority, path), "{url}");
        }
        assert!(split("ftp://a").is_err());
    }
}
