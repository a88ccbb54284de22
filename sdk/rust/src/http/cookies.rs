//! The cookies of one run (RFC 6265).
//!
//! A cookie returns only to the host and port that set it, whatever its `Domain` says. Behind a router, two ports of
//! one address are often two devices.

use std::time::{SystemTime, UNIX_EPOCH};

use cookie::Cookie;

use super::{Response, redirect};

/// The maximum number of cookies. One more evicts the oldest.
const COOKIES_MAX: usize = 64;
/// The maximum size of a `Set-Cookie` header.
const COOKIE_BYTES_MAX: usize = 8192;

#[derive(Default)]
pub(super) struct CookieJar(Vec<StoredCookie>);

struct StoredCookie {
    origin: String,
    path: String,
    name: String,
    value: String,
}

impl CookieJar {
    /// Stores, replaces or deletes the cookies that the response from `url` sets.
    pub(super) fn update(&mut self, url: &str, response: &Response) {
        let (scheme, authority, requested) = redirect::split(redirect::without_query(url));
        for header in response.header_values("set-cookie").filter(|header| header.len() <= COOKIE_BYTES_MAX) {
            let Ok(cookie) = Cookie::parse(header) else { continue };
            let directory = &requested[..requested.rfind('/').unwrap_or(0)];
            let path = cookie.path().filter(|path| path.starts_with('/')).unwrap_or(directory);
            let path = if path.is_empty() { "/" } else { path };
            let scheme = if cookie.secure() == Some(true) { "https" } else { scheme };
            let origin = format!("{scheme}://{authority}");
            self.0.retain(|old| {
                old.name != cookie.name() || old.path != path || !redirect::is_same_server(&old.origin, &origin)
            });
            if !is_expired(&cookie, response) {
                let (name, value) = (cookie.name().to_owned(), cookie.value().to_owned());
                self.0.push(StoredCookie { origin, path: path.to_owned(), name, value });
            }
            if self.0.len() > COOKIES_MAX {
                self.0.remove(0);
            }
        }
    }

    /// Returns the `Cookie` header for `url`. The cookies in `own`, the caller's header, take precedence.
    pub(super) fn header(&self, url: &str, own: &str) -> String {
        let (_, _, path) = redirect::split(redirect::without_query(url));
        let is_own = |name: &str| own.split(';').any(|pair| pair.trim().split('=').next() == Some(name));
        let mut cookies: Vec<&StoredCookie> = Vec::new();
        for cookie in self.0.iter().filter(|cookie| redirect::is_same_server(&cookie.origin, url)) {
            if is_below(path, &cookie.path) && !is_own(&cookie.name) {
                // Servers expect the most specific cookie first.
                cookies.insert(cookies.partition_point(|other| other.path.len() >= cookie.path.len()), cookie);
            }
        }
        let pairs = cookies.iter().map(|cookie| format!("{}={}", cookie.name, cookie.value));
        (!own.is_empty()).then(|| own.to_owned()).into_iter().chain(pairs).collect::<Vec<_>>().join("; ")
    }
}

fn is_below(path: &str, parent: &str) -> bool {
    let is_boundary = |rest: &str| rest.is_empty() || rest.starts_with('/') || parent.ends_with('/');
    parent == "/" || path.strip_prefix(parent).is_some_and(is_boundary)
}

/// Whether the server deletes the cookie. The server's own clock decides, because the clock of a device is often wrong.
fn is_expired(cookie: &Cookie<'_>, response: &Response) -> bool {
    if let Some(age) = cookie.max_age() {
        return !age.is_positive();
    }
    let Some(expiry) = cookie.expires_datetime() else { return false };
    let date = response.header_values("date").find_map(|date| httpdate::parse_http_date(&date).ok());
    let now = date.unwrap_or_else(SystemTime::now).duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(expiry.unix_timestamp()).unwrap_or(0) <= now.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jar(cookies: &[&str]) -> CookieJar {
        let mut headers = vec![("date".to_owned(), b"Sat, 01 Jan 2000 00:00:00 GMT".to_vec())];
        headers.extend(cookies.iter().map(|cookie| ("set-cookie".to_owned(), cookie.as_bytes().to_vec())));
        let mut jar = CookieJar::default();
        jar.update("http://a.example/cgi/login?next=/x/y", &Response { status: 200, headers, body: Vec::new() });
        jar
    }

    #[test]
    fn a_cookie_returns_only_to_its_server_and_path() {
        let jar = jar(&["a=1; Path=/; Domain=example", "b=\"2\"", "c=3; Path=/; Secure"]);
        for (url, expected) in [
            ("http://a.example/cgi/status", "b=\"2\"; a=1"),
            ("http://a.example/cgi-bin", "a=1"),
            ("https://a.example", "a=1; c=3"),
            ("http://a.example:81/", ""),
            ("http://b.example/", ""),
        ] {
            assert_eq!(jar.header(url, ""), expected, "{url}");
        }
    }

    #[test]
    fn a_cookie_expires_by_the_clock_of_its_server() {
        let expiring = ["b=; Expires=Thu, 01-Jan-1970 00:00:01 GMT", "c=2; Expires=Sat, 01 Jan 2000 01:00:00 GMT"];
        let jar = jar(&["a=1", "b=1", "c=1", "a=; Max-Age=0", expiring[0], expiring[1]]);
        assert_eq!(jar.header("http://a.example/cgi/", ""), "c=2");
    }

    #[test]
    fn a_cookie_of_the_caller_replaces_the_stored_one() {
        assert_eq!(jar(&["a=1", "b=2"]).header("http://a.example/cgi/", "a=own"), "a=own; b=2");
    }
}
