//! A parsed request: path, query parameters, token and body. URL escapes are decoded once, here.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::{duration, go};
use agent_core::acl::ResolvedToken;
use agent_query_rules::subscription::cache_control::CacheControl;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, HeaderMap, HeaderName};
use hyper::{Method, Uri};
use tokio::sync::mpsc;

use super::authorize::{Access, Authorizer, Resource, UnknownToken};
use super::{ApiError, Sender, path};
use crate::Stream;

/// Takes over an HTTP connection after the response `101 Switching Protocols`.
pub type UpgradeHandler = Box<dyn FnOnce(Box<dyn Stream>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// How a response reaches the sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The agent itself takes the body at once. Its work does not wait for the memory of clients' responses.
    InProcess,
    /// A client or another agent gets the body, which must be complete before it is sent.
    Whole,
    /// A client or another agent gets the body, which may be streamed.
    Streamed,
}

/// A blocking query that starts over this soon keeps its whole wait time.
const NEGLIGIBLE_WAIT: Duration = Duration::from_millis(100);

/// Formats the `wait` parameter of a blocking query.
pub fn format_wait(wait: Duration) -> String {
    // Zero would select the default.
    format!("{}ms", wait.as_millis() + 1)
}

/// A request as handlers see it.
#[derive(Debug)]
pub struct Request {
    /// The method.
    pub method: Method,
    /// The decoded path. For GET and HEAD it is not normalized, because the router redirects those requests to the
    /// normalized path. For other methods it is normalized.
    pub path: String,
    /// The decoded query parameters, in order.
    pub query: Vec<(String, String)>,
    /// The raw query string, for redirects.
    pub raw_query: Option<String>,
    /// The body, within the route's limit.
    pub body: Bytes,
    /// The unread body of a large snapshot upload. If set, it is used instead of `body`.
    pub upload: Option<Box<Incoming>>,
    /// The channel for handing the connection over to a handler; set if the request has an `Upgrade` header.
    pub upgrade: Option<mpsc::Sender<UpgradeHandler>>,
    /// Who has sent the request. It is [`Sender::InProcess`] unless the listener that received the request sets it.
    pub sender: Sender,
    /// The offset in `path` at which the route's pattern ends.
    pub rest_at: usize,
    /// The request's token and its permissions.
    pub authorizer: Authorizer,
    /// Set if the client requested an event stream. Holds the `Last-Event-ID` from which the stream resumes, or is
    /// empty for a new stream.
    pub follows: Option<Box<String>>,
    /// The `Cache-Control` header of a request with `?cached`.
    pub cache_control: Option<Box<CacheControl>>,
    /// Whether the `Accept` header names a Prometheus format.
    pub accepts_prometheus: bool,
    /// Whether the `Accept` header starts with `text/plain`.
    pub prefers_text: bool,
    /// How the response is delivered.
    pub delivery: Delivery,
}

impl Request {
    /// Parses a request. The result keeps no reference to `headers`, because the headers are slices of the connection's
    /// buffer. A reference would keep that whole buffer allocated during a blocking query.
    ///
    /// # Errors
    /// 400 if the path is badly encoded or contains a control character, or if a header names a namespace or partition
    /// that does not exist; 500 if the query is badly encoded.
    pub fn new(
        method: Method,
        uri: &Uri,
        headers: &HeaderMap,
        body: Bytes,
        client: Option<SocketAddr>,
    ) -> Result<Self, ApiError> {
        let path = go::unescape_path(uri.path()).ok_or_else(|| ApiError::bad_request("400 Bad Request"))?;
        // Most paths are printable ASCII, and scanning bytes is much faster than scanning characters.
        if !path.bytes().all(|byte| matches!(byte, b' '..=b'~')) && path.contains(char::is_control) {
            return Err(ApiError::bad_request(""));
        }
        let path = match method {
            Method::GET | Method::HEAD => path,
            _ => path::normalized_path(&path).unwrap_or(path),
        };
        let query = go::parse_query(uri.query().unwrap_or_default()).ok_or_else(|| ApiError::internal(""))?;
        reject_other_namespaces(&method, headers)?;
        let token = extract_token(headers, &query);
        let cache_control = parse_cache_control(headers, &query)?;
        Ok(Request {
            method,
            path,
            query,
            raw_query: uri.query().map(str::to_owned),
            body,
            upload: None,
            upgrade: None,
            sender: Sender::InProcess { client },
            rest_at: 0,
            authorizer: Authorizer::new(token),
            follows: None,
            delivery: Delivery::InProcess,
            cache_control,
            accepts_prometheus: accepts_prometheus(headers),
            prefers_text: headers
                .get(hyper::header::ACCEPT)
                .is_some_and(|value| value.as_bytes().starts_with(b"text/plain")),
        })
    }

    /// Sets the wait time of a blocking query. Of several `wait` parameters, the first applies.
    pub fn override_wait(&mut self, wait: Duration) {
        let wait = format_wait(wait);
        self.raw_query = Some(format!("wait={wait}&{}", self.raw_query.as_deref().unwrap_or_default()));
        self.query.insert(0, ("wait".to_owned(), wait));
    }

    /// Removes a query parameter, also from the query that is forwarded.
    pub fn remove_parameter(&mut self, name: &str) {
        self.query.retain(|(key, _)| key != name);
        self.raw_query = Some(go::encode_query(&self.query));
    }

    /// What is left of the `wait` of a blocking query that starts over after `spent`. Its client gives up soon after that
    /// time. Returns `None` if the request needs no change.
    pub fn remaining_wait(&self, spent: Duration) -> Option<Duration> {
        if spent < NEGLIGIBLE_WAIT || !self.has_parameter("index") {
            return None;
        }
        let wait_ms = duration::parse_ms(self.parameter("wait")?).ok().filter(|ms| *ms > 0)?;
        Some(Duration::from_millis(wait_ms).saturating_sub(spent))
    }

    /// Whether metrics are wanted in the Prometheus text format. `?format` overrides the `Accept` header.
    pub fn wants_prometheus(&self) -> bool {
        self.parameter("format").map_or(self.accepts_prometheus, |format| format == "prometheus")
    }

    /// Returns the node name of the agent that first received the request. If the request was not forwarded, that is
    /// the local agent, whose name is `own`.
    ///
    /// `_agent` in a request refers to this node. It is also the default node of a new session.
    pub fn receiving_agent_name<'a>(&'a self, own: &'a str) -> &'a str {
        self.sender.forwarding_agent().unwrap_or(own)
    }

    /// Returns the path after the route's pattern, such as a key, service name or ID.
    pub fn path_after_route(&self) -> &str {
        self.path.get(self.rest_at..).unwrap_or_default()
    }

    /// Returns the first value of a query parameter. A parameter without a value yields an empty string.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns all values of a query parameter, in order.
    pub fn parameters<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Whether a query parameter is present, with any value.
    pub fn has_parameter(&self, name: &str) -> bool {
        self.parameter(name).is_some()
    }

    /// Whether a boolean query parameter is present with any value other than false.
    pub fn is_parameter_enabled(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| go::parse_bool(value) != Some(false))
    }

    /// Checks that the request's token has this permission.
    ///
    /// # Errors
    /// 403 if the permission is denied or the token is unknown.
    pub fn require(&self, access: Access, resource: Resource<'_>) -> Result<(), ApiError> {
        self.authorizer.require(access, resource)
    }

    /// Returns the permissions that restrict this request; `None` if it is unrestricted.
    ///
    /// # Errors
    /// 403 for an unknown token.
    pub fn permissions_to_enforce(&self) -> Result<Option<&Arc<ResolvedToken>>, ApiError> {
        if self.authorizer.is_token_unknown() { Err(UnknownToken.into()) } else { Ok(self.authorizer.resolved_token()) }
    }

    /// The error for a failed permission check. Unlike [`Authorizer::denial`], it does not name the permission.
    pub fn permission_error(&self) -> ApiError {
        if self.authorizer.is_token_unknown() { UnknownToken.into() } else { ApiError::denied() }
    }

    /// Returns the client's address for logging.
    pub fn client_address_label(&self) -> String {
        self.sender.client_address().map_or_else(|| "unix".to_owned(), |peer| peer.to_string())
    }
}

/// Whether the `Accept` header names a Prometheus format. A bare `text/plain` does not count, because JSON clients such
/// as axios list it too.
fn accepts_prometheus(headers: &HeaderMap) -> bool {
    let values = headers.get_all(hyper::header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case("application/openmetrics-text")
            || media_type.eq_ignore_ascii_case("text/plain") && parts.any(|part| part.starts_with("version="))
    })
}

/// Rejects a header that selects a namespace or partition other than `default`. A read may also select all of them.
fn reject_other_namespaces(method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    static HEADERS: [(HeaderName, &str); 2] = [
        (HeaderName::from_static("x-consul-namespace"), "X-Consul-Namespace"),
        (HeaderName::from_static("x-consul-partition"), "X-Consul-Partition"),
    ];
    let exists = |name: &[u8]| matches!(name, b"" | b"default") || name == b"*" && method == Method::GET;
    match HEADERS.iter().find(|(header, _)| !headers.get_all(header).iter().all(|value| exists(value.as_bytes()))) {
        Some((_, header)) => Err(ApiError::bad_request(format!(
            "Bad request: the {header} header supports only \"default\": remove the header"
        ))),
        None => Ok(()),
    }
}

fn parse_cache_control(headers: &HeaderMap, query: &[(String, String)]) -> Result<Option<Box<CacheControl>>, ApiError> {
    let is_cached = query.iter().any(|(name, _)| name == "cached");
    let Some(header) = is_cached.then(|| headers.get(CACHE_CONTROL)).flatten() else { return Ok(None) };
    let invalid = "Invalid Cache-Control header: max-age and stale-if-error must be numbers of seconds";
    let parsed = header.to_str().ok().and_then(CacheControl::parse).ok_or_else(|| ApiError::bad_request(invalid))?;
    Ok(Some(Box::new(parsed)))
}

/// Extracts the token from `X-Consul-Token`, the bearer token or the `token` parameter, in that order.
fn extract_token(headers: &HeaderMap, query: &[(String, String)]) -> String {
    static CONSUL_TOKEN: HeaderName = HeaderName::from_static("x-consul-token");
    let header = |name: &HeaderName| headers.get(name).and_then(|value| std::str::from_utf8(value.as_bytes()).ok());
    let bearer = header(&AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    let parameter = || query.iter().find(|(name, _)| name == "token").map(|(_, value)| value.as_str());
    header(&CONSUL_TOKEN).or(bearer).or_else(parameter).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, headers: &[(&'static str, &str)]) -> Request {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().expect("a header value"));
        }
        let uri = uri.parse().expect("a URI");
        Request::new(Method::GET, &uri, &map, Bytes::new(), None).expect("a good request")
    }

    #[test]
    fn the_path_and_query_are_decoded_separately() {
        let request = request("/v1/kv/a%20b+c%2Fd//e?flags=1&dc=x+y;recurse&&cas=%ff;", &[]);
        assert_eq!(request.path, "/v1/kv/a b+c/d//e");
        assert_eq!(request.parameter("dc"), Some("x y"));
        assert_eq!(request.parameter("recurse"), Some(""));
        assert_eq!(request.parameter("cas"), Some("\u{fffd}"));
        assert_eq!(request.query.len(), 4);
    }

    #[test]
    fn the_path_of_a_write_is_normalized() {
        let request = |method| {
            let uri = "//v1//kv/a//b".parse().expect("a URI");
            Request::new(method, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request").path
        };
        assert_eq!([Method::PUT, Method::DELETE].map(request), ["/v1/kv/a//b", "/v1/kv/a//b"]);
        assert_eq!(request(Method::GET), "//v1//kv/a//b");
    }

    #[test]
    fn bad_encodings_and_control_characters_are_refused() {
        let cases = [
            ("/v1/kv/%zz", 400),
            ("/v1/kv/%4", 400),
            ("/v1/kv/%ff", 400),
            ("/v1/kv/a%0ab", 400),
            ("/v1/kv/a?cas=%zz", 500),
            ("/v1/kv/a?raw&%", 500),
        ];
        for (path, status) in cases {
            let uri = path.parse().expect("a URI");
            let refused =
                Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).map(|request| request.path);
            assert_eq!(refused.map_err(|error| error.status().as_u16()), Err(status), "{path}");
        }
    }

    #[test]
    fn token_precedence_is_consul_header_then_bearer_token_then_query_parameter() {
        let all = [("x-consul-token", "one"), ("authorization", "Bearer two")];
        assert_eq!(request("/?token=three", &all).authorizer.token(), "one");
        assert_eq!(request("/?token=three", &all[1..]).authorizer.token(), "two");
        assert_eq!(request("/?token=three", &[]).authorizer.token(), "three");
        assert_eq!(request("/", &[]).authorizer.token(), "");
    }

    #[test]
    fn the_log_never_shows_a_token() {
        assert_eq!(request("/v1/kv/a?token=secret&raw", &[]).redacted_url(), "/v1/kv/a?token=<hidden>&raw");
    }
}
