//! Reads, validates and changes the heads of requests and responses.

use std::borrow::Cow;

use agent_mesh_rules::normalization::{HeaderAction, PathError, RequestNormalizer, has_dot_segment};
use agent_mesh_rules::routing::{HeaderChanges, RequestHead};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, HeaderName, HeaderValue, LOCATION, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, Response, StatusCode, Uri, Version};

use super::Body;

/// The headers that a service may trust because only its proxy sets them.
pub(super) const IDENTITY_HEADERS: [&str; 2] = ["x-forwarded-client-cert", "x-envoy-original-path"];

/// The header that names the path prefix that a route has replaced.
pub(crate) const PREFIX_HEADER: &str = "x-forwarded-prefix";

/// The headers in which a gateway describes its client and the original request.
pub(crate) const FORWARDING_HEADERS: [&str; 3] = ["x-forwarded-for", "x-forwarded-proto", PREFIX_HEADER];

/// A request as the routing and authorization rules see it.
pub(crate) struct Head<'a>(pub &'a Parts);

impl RequestHead for Head<'_> {
    fn method(&self) -> &str {
        self.0.method.as_str()
    }

    fn path(&self) -> &str {
        self.0.uri.path()
    }

    fn query(&self) -> &str {
        self.0.uri.query().unwrap_or_default()
    }

    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        let values = self.0.headers.get_all(name).into_iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        values.reduce(|joined, value| format!("{joined},{value}").into())
    }
}

/// The `Host` header, including any port; empty if there is none.
pub(crate) fn host(head: &Parts) -> &str {
    head.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default()
}

/// Whether a request asks to switch to another protocol, such as WebSocket.
pub(crate) fn is_upgrade(head: &Parts) -> bool {
    head.headers.contains_key(UPGRADE)
}

/// Whether a request is a gRPC call, which excludes gRPC-Web.
pub(super) fn is_grpc(head: &Parts) -> bool {
    let kind = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    head.version == Version::HTTP_2
        && kind.strip_prefix(b"application/grpc").is_some_and(|rest| !rest.starts_with(b"-"))
}

/// Whether the client waits for `100 Continue` before it sends the body.
pub(super) fn expects_continue(headers: &HeaderMap) -> bool {
    headers.get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Builds a plain-text response that comes from the proxy itself.
pub(crate) fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{text}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Makes a response the last one of its connection.
pub(crate) fn with_connection_close(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Removes a header, including variants of its name with underscores in place of hyphens, because CGI and WSGI servers
/// read an underscore in a name as a hyphen.
pub(crate) fn remove_header(headers: &mut HeaderMap, name: &str) {
    let fold = |byte: u8| if byte == b'_' { b'-' } else { byte };
    let is_same = |sent: &&HeaderName| {
        sent.as_str().len() == name.len() && sent.as_str().bytes().map(fold).eq(name.bytes().map(fold))
    };
    let spellings: Vec<HeaderName> = headers.keys().filter(is_same).cloned().collect();
    for spelling in spellings {
        headers.remove(spelling);
    }
}

/// Removes the headers that only the service's proxy may set.
pub(crate) fn remove_identity_headers(headers: &mut HeaderMap) {
    for name in IDENTITY_HEADERS {
        remove_header(headers, name);
    }
}

/// Applies header changes to a request. Also filters the trailers, so that the client cannot send a removed or replaced
/// header as a trailer.
pub(crate) fn apply_request_header_changes(changes: &HeaderChanges, head: &mut Parts, body: &mut Body) {
    apply_header_changes(changes, &mut head.headers);
    body.remove_trailers(replaced_header_names(changes));
}

fn replaced_header_names(changes: &HeaderChanges) -> impl Iterator<Item = &String> {
    changes.remove.iter().chain(changes.set.iter().map(|(name, _)| name))
}

/// Applies header changes. A header whose new value is invalid is removed.
pub(crate) fn apply_header_changes(changes: &HeaderChanges, headers: &mut HeaderMap) {
    for name in replaced_header_names(changes) {
        remove_header(headers, name);
    }
    for (name, value) in changes.set.iter().chain(&changes.add) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    }
}

/// Sets the path that a route has rewritten. Returns false if the path is invalid or could escape the new prefix.
#[must_use]
pub(super) fn rewrite_path(head: &mut Parts, path: &str) -> bool {
    !has_dot_segment(path) && set_path(head, path)
}

/// Replaces the path and keeps the query. Returns false if the result is not a valid request target.
#[must_use]
fn set_path(head: &mut Parts, path: &str) -> bool {
    let target = head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let uri = Uri::try_from(target).ok().filter(|_| path.starts_with('/'));
    uri.map(|uri| head.uri = uri).is_some()
}

/// Normalizes the path and the headers, so that the proxy's rules and the service see the same request. If the request
/// is rejected, returns the response to send to the client.
pub(crate) fn normalize_or_reject(head: &mut Parts, normalization: RequestNormalizer) -> Option<Response<Body>> {
    let bad_request = |why: &str| Some(text_response(StatusCode::BAD_REQUEST, why));
    let mut dropped = Vec::new();
    for name in head.headers.keys() {
        match normalization.action_for_header(name.as_str()) {
            HeaderAction::Keep => {}
            HeaderAction::Drop => dropped.push(name.clone()),
            HeaderAction::Reject => return bad_request("header names must not contain underscores"),
        }
    }
    for name in dropped {
        head.headers.remove(name);
    }
    if head.method == Method::OPTIONS && head.uri.path() == "*" {
        return None;
    }
    let path = match normalization.normalize_path(head.uri.path()) {
        Ok(Cow::Borrowed(path)) if path == head.uri.path() => return None,
        Ok(path) => path.into_owned(),
        Err(PathError::Invalid(why)) => return bad_request(why),
        Err(PathError::Redirect(path)) => return Some(redirect(&path, head.uri.query())),
    };
    if set_path(head, &path) { None } else { bad_request("the normalized path is invalid") }
}

fn redirect(path: &str, query: Option<&str>) -> Response<Body> {
    // Trim the leading slashes, because browsers read `//` as the start of a host name.
    let path = path.trim_start_matches(['/', '\\']);
    let location = query.map_or_else(|| format!("/{path}"), |query| format!("/{path}?{query}"));
    let Ok(location) = HeaderValue::try_from(location) else {
        return text_response(StatusCode::BAD_REQUEST, "the normalized path is invalid");
    };
    let mut response = text_response(StatusCode::TEMPORARY_REDIRECT, "the path contains an escaped slash");
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Validates a received request and converts it to the form that handlers expect.
///
/// # Errors
/// The request is ambiguous, or it asks for a tunnel.
pub(super) fn sanitize_request_head(head: &mut Parts) -> Result<(), &'static str> {
    if head.method == Method::CONNECT {
        return Err("CONNECT is not supported: use the tcp protocol for a forward proxy");
    }
    if !has_supported_transfer_encoding(&head.headers) {
        return Err("the only supported Transfer-Encoding is chunked");
    }
    if !head.uri.path().starts_with('/') && (head.method != Method::OPTIONS || head.uri.path() != "*") {
        return Err("the request target must be a path");
    }
    let host = take_host(head)?;
    // Do not allow an upgrade to HTTP/2 (`h2c`), because the proxy would not see the requests that follow it.
    let is_allowed =
        |protocol: &&HeaderValue| protocol.to_str().is_ok_and(|names| !names.to_ascii_lowercase().contains("h2c"));
    let upgrade = head.headers.get(UPGRADE).filter(is_allowed).cloned();
    let upgrade =
        upgrade.filter(|_| head.version == Version::HTTP_11 && header_has_token(&head.headers, CONNECTION, "upgrade"));
    let accepts_trailers = header_has_token(&head.headers, TE, "trailers");
    remove_hop_by_hop(&mut head.headers);
    if let Some(host) = host {
        head.headers.insert(HOST, host);
    }
    if let Some(protocol) = upgrade {
        set_upgrade(&mut head.headers, protocol);
    }
    if accepts_trailers {
        head.headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if head.version == Version::HTTP_2 {
        join_cookies(&mut head.headers);
    }
    Ok(())
}

/// Removes the hop-by-hop headers from a response, because they apply only to the upstream connection.
pub(super) fn sanitize_response_head<B>(response: &mut Response<B>) -> Result<(), &'static str> {
    let is_switching = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    *response.version_mut() = Version::HTTP_11;
    let headers = response.headers_mut();
    if !has_supported_transfer_encoding(headers) {
        return Err("the response has a Transfer-Encoding other than chunked");
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let upgrade = headers.get(UPGRADE).filter(|_| is_switching).cloned();
    remove_hop_by_hop(headers);
    if let Some(protocol) = upgrade {
        set_upgrade(headers, protocol);
    }
    Ok(())
}

/// Returns the host of a request. A host in the request target takes precedence over the `Host` header, and is removed
/// from the target.
fn take_host(head: &mut Parts) -> Result<Option<HeaderValue>, &'static str> {
    const INVALID_HOST_MESSAGE: &str = "the host is invalid";
    if head.headers.get_all(HOST).iter().nth(1).is_some() {
        return Err("the request has more than one Host header");
    }
    let host = match head.uri.authority() {
        Some(authority) => HeaderValue::try_from(authority.as_str()).map_err(|_| INVALID_HOST_MESSAGE)?,
        None => match head.headers.get(HOST) {
            Some(host) if !host.is_empty() => host.clone(),
            _ => return Ok(None),
        },
    };
    if host.as_bytes().contains(&b'@') || Authority::try_from(host.as_bytes()).is_err() {
        return Err(INVALID_HOST_MESSAGE);
    }
    if head.uri.authority().is_some() {
        let path = head.uri.path().to_owned();
        if !set_path(head, &path) {
            head.uri = Uri::from_static("*");
        }
    }
    Ok(Some(host))
}

fn has_supported_transfer_encoding(headers: &HeaderMap) -> bool {
    let mut encodings = headers.get_all(TRANSFER_ENCODING).into_iter();
    encodings.next().is_none_or(|first| first.as_bytes().eq_ignore_ascii_case(b"chunked")) && encodings.next().is_none()
}

fn header_tokens(value: &HeaderValue) -> impl Iterator<Item = &str> {
    value.to_str().unwrap_or_default().split(',').map(str::trim)
}

/// Whether the comma-separated values of the header `name` include `token`, ignoring case.
fn header_has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    headers.get_all(name).into_iter().flat_map(header_tokens).any(|listed| listed.eq_ignore_ascii_case(token))
}

pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_fixed = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
        )
    };
    let listed = headers.get_all(CONNECTION).into_iter().flat_map(header_tokens);
    let listed = listed.filter_map(|name| HeaderName::try_from(name).ok()).filter(|name| name != CONTENT_LENGTH);
    let names: Vec<HeaderName> = headers.keys().filter(is_fixed).cloned().chain(listed).collect();
    for name in names {
        headers.remove(name);
    }
}

fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Joins all `Cookie` headers into one. HTTP/2 may send each cookie as a separate header, but HTTP/1.1 must not.
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).into_iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}
