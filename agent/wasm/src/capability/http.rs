//! Sends an HTTP request in a single host call. These requests use the same code path as `wasi:http` requests, so the
//! same grants and limits apply.

use std::pin::Pin;
use std::time::Duration;

use agent_compat::go;
use agent_compat::url::UrlParts;
use agent_node_rules::secret::url_without_credentials;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderName, HeaderValue};
use hyper::{Method, Request, Uri};
use wasmtime_wasi_http::{Error, WasiBody, WasiHttpView};

use crate::bindings::http::{Host, Response};
use crate::http::{DOUBTFUL_URL, is_literal_host, may_end_password};
use crate::run_log::sanitize_line;
use crate::state::RunState;

/// The maximum number of headers in a request.
const HEADERS_MAX: usize = 100;

impl Host for RunState {
    async fn send(
        &mut self,
        method: String,
        url: String,
        headers: Vec<(String, String)>,
        body: Vec<u8>,
        timeout_ms: u32,
    ) -> wasmtime::Result<Result<Response, String>> {
        let response = match build_request(&method, &url, headers, body) {
            Ok(request) => {
                let exchanged = tokio::time::timeout(Duration::from_millis(timeout_ms.into()), exchange(self, request));
                exchanged.await.unwrap_or(Err(Error::HttpResponseTimeout)).map_err(describe_http_error)
            }
            Err(reason) => Err(reason),
        };
        Ok(response.map_err(|reason| format!("could not request {}: {reason}", sanitize_line(&url_for_errors(&url)))))
    }
}

fn url_for_errors(url: &str) -> String {
    let UrlParts { authority, target, .. } = UrlParts::of(url);
    if authority.contains(':') && may_end_password(authority.split(':').next().unwrap_or_default(), target) {
        DOUBTFUL_URL.to_owned()
    } else if url.contains('@') {
        url_without_credentials(url)
    } else {
        url.to_owned()
    }
}

/// Whether the fragment of `url` starts within a password. `uri` lacks the fragment, so a denial would show the start of
/// the password as a port and a path.
fn has_password_with_hash(url: &str, uri: &Uri) -> bool {
    url.split_once('#').is_some_and(|(_, fragment)| fragment.contains('@'))
        && uri.authority().is_some_and(|authority| authority.as_str().contains(':'))
        && uri.host().is_some_and(|host| !host.contains('.') && !is_literal_host(host))
}

fn build_request(
    method: &str,
    url: &str,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
) -> Result<Request<WasiBody>, String> {
    let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    // Format and reparse the URL, to add the `/` path that a URL such as `http://ups?a` lacks.
    let uri = uri.and_then(|uri| uri.to_string().parse::<Uri>().ok());
    let host = uri.as_ref().and_then(|uri| HeaderValue::from_str(uri.authority()?.as_str()).ok());
    let (uri, host) = uri.zip(host).ok_or("the URL is malformed, or does not start with http:// or https://")?;
    if has_password_with_hash(url, &uri) {
        return Err("the URL has a user or password: send them in an Authorization header instead".to_owned());
    }
    let method = Method::from_bytes(method.as_bytes()).map_err(|_| "the method is malformed")?;
    if headers.len() > HEADERS_MAX {
        return Err(format!("a request can have at most {HEADERS_MAX} headers"));
    }
    let length = (!body.is_empty() || !matches!(method, Method::GET | Method::HEAD)).then_some(body.len());
    let mut request = Request::new(Full::new(Bytes::from(body)).map_err(Error::from).boxed_unsync());
    (*request.method_mut(), *request.uri_mut()) = (method, uri);
    request.headers_mut().insert(HOST, host);
    request.headers_mut().extend(length.map(|length| (CONTENT_LENGTH, HeaderValue::from(length))));
    for (name, value) in headers {
        let is_allowed = |name: &HeaderName| *name != CONTENT_LENGTH && !crate::http::is_reserved_header(name);
        let parsed = name.parse().ok().filter(is_allowed).zip(HeaderValue::from_str(&value).ok());
        let (name, value) =
            parsed.ok_or_else(|| format!("the header {:?} is malformed or reserved", sanitize_line(&name)))?;
        request.headers_mut().append(name, value);
    }
    Ok(request)
}

async fn exchange(run: &mut RunState, request: Request<WasiBody>) -> Result<Response, Error> {
    let sent = run.http().hooks.send_request(request, None, Box::new(async { Ok(()) }));
    let (response, connection) = Pin::from(sent).await?;
    // Keep the handle, because dropping it would end the task that drives the connection.
    let _connection = wasmtime_wasi::runtime::spawn(Pin::from(connection));
    let (head, body) = response.into_parts();
    let text = |(name, value): (&HeaderName, &HeaderValue)| {
        (name.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let headers = head.headers.iter().map(text).collect();
    Ok(Response { status: head.status.as_u16(), headers, body: body.collect().await?.to_bytes().into() })
}

fn describe_http_error(error: Error) -> String {
    match error {
        Error::HttpRequestDenied => "access to the URL is not granted: add the URL to the plugin's allow.urls".into(),
        Error::ConnectionLimitReached => {
            "the plugin opened too many sockets: close some, or raise limits.sockets".into()
        }
        Error::Connect(cause) => go::format_io_error(&cause),
        Error::DnsError { .. } => "the host name does not resolve".into(),
        Error::TlsProtocolError => "the TLS handshake failed".into(),
        Error::DestinationUnavailable => "the server is unreachable".into(),
        Error::DestinationIpProhibited => "access to the server's address is not granted".into(),
        Error::DestinationNotFound => "the host name has no addresses".into(),
        Error::HttpProtocolError => "the server closed the connection, or its response is not valid HTTP".into(),
        Error::HttpResponseIncomplete => "the server closed the connection before its response was complete".into(),
        Error::HttpResponseBodySize(Some(bytes)) => format!("the response is longer than {bytes} bytes"),
        Error::InternalError(Some(message)) => message,
        Error::Hyper(cause) => format!("the exchange with the server failed: {cause}"),
        Error::ConnectionTimeout | Error::ConnectionReadTimeout | Error::HttpResponseTimeout => {
            "timed out waiting for the response".into()
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_host_and_content_length_headers() {
        let request = build_request("POST", "http://ups:8080/a?b", Vec::new(), Vec::new()).unwrap();
        assert_eq!([&request.headers()[HOST], &request.headers()[CONTENT_LENGTH]], ["ups:8080", "0"]);
    }

    #[test]
    fn a_plugin_cannot_set_reserved_or_malformed_headers() {
        for (name, value) in [("Upgrade", "a"), ("Content-Length", "1"), ("Transfer-Encoding", "a"), ("a", "b\r\nc: d")]
        {
            let error = build_request("GET", "http://ups/", vec![(name.into(), value.into())], Vec::new()).unwrap_err();
            assert!(error.contains("is malformed or reserved"), "{error}");
        }
    }

    #[test]
    fn a_url_with_a_query_but_no_path_gets_the_root_path() {
        let request = build_request("GET", "http://ups?a", Vec::new(), Vec::new()).unwrap();
        assert_eq!(request.uri().path_and_query().unwrap().as_str(), "/?a");
    }

    #[test]
    fn an_error_has_no_part_of_a_password_with_a_slash() {
        for password in ["1/secret", "1/secret?a=b", "1/secret#x", "p@secret/x?a=b"] {
            assert_eq!(url_for_errors(&format!("http://user:{password}@ups/")), DOUBTFUL_URL);
        }
        assert_eq!(url_for_errors("http://10.0.0.1:81/send?to=a@b"), "http://10.0.0.1:81/send");
        assert!(build_request("GET", "http://user:1/secret#x@ups/", Vec::new(), Vec::new()).is_err());
    }

    #[test]
    fn a_url_needs_a_host_and_an_http_scheme() {
        for url in ["", "/a", "ups:80", "ftp://ups/", "http://"] {
            assert!(build_request("GET", url, Vec::new(), Vec::new()).is_err(), "{url}");
        }
    }
}
