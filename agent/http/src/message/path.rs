//! Path normalization, compatible with Go's router.
//!
//! Two kinds of path get a 301 redirect to the normalized path: a path with empty or dot segments, and a route prefix
//! without its trailing slash. Consul clients rely on both redirects. There are two exceptions. First, a write is
//! served without a redirect, because clients drop the body when they follow a redirect. Second, KV keys are not
//! normalized.

use agent_compat::go::escape_path;
use hyper::{Method, StatusCode};

use super::{Request, Response};

/// The KV path prefix. The rest of such a path is not normalized.
const KV_PATH_PREFIX: &str = "/v1/kv/";

/// Returns the path without `.`, `..` and empty segments, or `None` if it is already clean. The key after `/v1/kv/` is
/// left unchanged.
pub fn normalized_path(path: &str) -> Option<String> {
    if path.starts_with(KV_PATH_PREFIX) {
        return None;
    }
    let is_clean = path.strip_prefix('/').is_some_and(is_clean);
    (!is_clean).then(|| clean_path(path, KV_PATH_PREFIX))
}

/// Returns the key that Consul redirects to for a key with `.`, `..` or empty segments. Returns `None` if the key is
/// already clean or resolves to a path outside `/v1/kv/`.
pub fn normalized_key(key: &str) -> Option<String> {
    if is_clean(key) {
        return None;
    }
    clean_path(&format!("{KV_PATH_PREFIX}{key}"), "").strip_prefix(KV_PATH_PREFIX).map(str::to_owned)
}

/// Whether a path has no `.`, `..` or empty segments. The last segment may be empty.
fn is_clean(path: &str) -> bool {
    let mut segments = path.as_bytes().split(|byte| *byte == b'/').peekable();
    while let Some(segment) = segments.next() {
        if matches!(segment, b"." | b"..") || (segment.is_empty() && segments.peek().is_some()) {
            return false;
        }
    }
    true
}

/// Normalizes `path` from left to right.
///
/// Stops early once the normalized part equals `enough`, and copies the rest unchanged. For example, passing `/v1/kv/`
/// leaves the KV key in a path as it is.
fn clean_path(path: &str, enough: &str) -> String {
    let mut clean = String::from("/");
    let mut rest = path;
    while !rest.is_empty() {
        let (segment, after) = rest.split_once('/').map_or((rest, None), |(segment, after)| (segment, Some(after)));
        match segment {
            "" | "." => {}
            ".." => clean.truncate(clean.trim_end_matches('/').rfind('/').map_or(1, |at| at + 1)),
            other => clean.push_str(other),
        }
        if after.is_some() && !clean.ends_with('/') {
            clean.push('/');
        }
        rest = after.unwrap_or_default();
        if clean == enough {
            return clean + rest;
        }
    }
    if !path.ends_with('/') && clean.len() > 1 && clean.ends_with('/') {
        clean.pop();
    }
    clean
}

/// Returns a 301 redirect to `path`, with the request's query.
pub fn permanent_redirect(request: &Request, path: &str) -> Response {
    let mut location = escape_path(path);
    if let Some(query) = &request.raw_query {
        location.push('?');
        location.push_str(query);
    }
    let mut response = Response::empty(StatusCode::MOVED_PERMANENTLY);
    if matches!(request.method, Method::GET | Method::HEAD) {
        let shown = location.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
        let body = format!("<a href=\"{shown}\">Moved Permanently</a>.\n\n");
        response = Response::text(StatusCode::MOVED_PERMANENTLY, body);
        response.set_header("content-type", "text/html; charset=utf-8");
    }
    response.set_header("location", &location);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_as_in_go() {
        for (path, clean) in [
            ("/v1/kv/a", None),
            ("/v1/kv/a/", None),
            ("/", None),
            ("/v1/health/x//y", Some("/v1/health/x/y")),
            ("/v1/health//lead", Some("/v1/health/lead")),
            ("/v1/health/x/../up", Some("/v1/health/up")),
            ("/v1/health/x/./", Some("/v1/health/x/")),
            ("/v1/health/x/..", Some("/v1/health")),
            ("//v1/kv/a", Some("/v1/kv/a")),
            ("/v1/health/a//", Some("/v1/health/a/")),
            ("/../..", Some("/")),
            ("/v1/health/...", None),
            ("/v1/kv/x//y", None),
            ("/v1/kv//../.", None),
            ("//v1/kv/x//y", Some("/v1/kv/x//y")),
            ("/v1//kv//x/.", Some("/v1/kv//x/.")),
            ("/v1//kv", Some("/v1/kv")),
            ("v1/kv", Some("/v1/kv")),
        ] {
            assert_eq!(normalized_path(path).as_deref(), clean, "{path}");
        }
    }

    #[test]
    fn kv_keys_are_normalized_as_in_consul() {
        for (key, clean) in [
            ("a/b", None),
            ("a/", None),
            ("", None),
            ("/a/b", Some("a/b")),
            ("//a//b//", Some("a/b/")),
            ("/", Some("")),
            ("a/./b/../c", Some("a/c")),
            ("a/..", None),
            ("../session/list", None),
            ("../kv/a", Some("a")),
        ] {
            assert_eq!(normalized_key(key).as_deref(), clean, "{key}");
        }
    }
}
