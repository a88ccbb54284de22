//! Splits a URL into its parts as they were written.
//!
//! The `url` crate follows browsers: it rejects `host:8500` and IPv6 zones, rewrites hosts such as `127.1`, and
//! normalizes paths. Go does none of that, so users' addresses would change their meaning.

/// The parts of a URL. Nothing is validated or decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UrlParts<'a> {
    /// The text before the first `://`.
    pub scheme: Option<&'a str>,
    /// `[USER[:PASSWORD]@]HOST[:PORT]`.
    pub authority: &'a str,
    /// The path, query and fragment.
    pub target: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Splits `[SCHEME://]AUTHORITY[TARGET]`.
    pub fn of(url: &'a str) -> UrlParts<'a> {
        match url.split_once("://") {
            Some((scheme, rest)) => UrlParts { scheme: Some(scheme), ..UrlParts::after_scheme(rest) },
            None => UrlParts::after_scheme(url),
        }
    }

    /// Splits a text that starts with the authority.
    pub fn after_scheme(rest: &'a str) -> UrlParts<'a> {
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        UrlParts { scheme: None, authority, target }
    }

    /// `USER[:PASSWORD]`. It ends at the last `@`, so a password may contain that character.
    pub fn user(&self) -> Option<&'a str> {
        self.authority.rsplit_once('@').map(|(user, _)| user)
    }

    /// `HOST[:PORT]`.
    pub fn host(&self) -> &'a str {
        self.authority.rsplit_once('@').map_or(self.authority, |(_, host)| host)
    }

    /// The target without its query and fragment.
    pub fn path(&self) -> &'a str {
        &self.target[..self.target.find(['?', '#']).unwrap_or(self.target.len())]
    }
}

/// Decodes the `%25` that precedes the zone of an IPv6 address in a URL (RFC 6874), for dialing `HOST[:PORT]`. A bare
/// `%` is accepted too.
pub fn with_decoded_zone(host: &str) -> String {
    match split_zone(host) {
        Some((address, zone, rest)) => {
            format!("{address}%{}{rest}", zone.strip_prefix("25").filter(|name| !name.is_empty()).unwrap_or(zone))
        }
        None => host.to_owned(),
    }
}

/// Removes the zone of an IPv6 address from `HOST[:PORT]`, for the `Host` header. A zone has no meaning on another host.
pub fn without_zone(host: &str) -> String {
    split_zone(host).map_or_else(|| host.to_owned(), |(address, _, rest)| format!("{address}{rest}"))
}

/// Splits `[ADDRESS%ZONE]:PORT` into `[ADDRESS`, `ZONE` and `]:PORT`.
fn split_zone(host: &str) -> Option<(&str, &str, &str)> {
    let (bracketed, rest) = host.split_at(host.rfind(']')?);
    bracketed.split_once('%').map(|(address, zone)| (address, zone, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_dialed_but_not_sent() {
        for (host, dialed, sent) in [
            ("[fe80::1%25eth0]:80", "[fe80::1%eth0]:80", "[fe80::1]:80"),
            ("[fe80::1%eth0]", "[fe80::1%eth0]", "[fe80::1]"),
            ("[fe80::1%25]:80", "[fe80::1%25]:80", "[fe80::1]:80"),
            ("[fe80::1%2525]:80", "[fe80::1%25]:80", "[fe80::1]:80"),
            ("[::1]:80", "[::1]:80", "[::1]:80"),
            ("a%25b:80", "a%25b:80", "a%25b:80"),
        ] {
            assert_eq!((with_decoded_zone(host).as_str(), without_zone(host).as_str()), (dialed, sent));
        }
    }

    #[test]
    fn the_parts_stay_as_they_were_written() {
        for (url, expected) in [
            ("", (None, None, "", "", "")),
            ("host:8500", (None, None, "host:8500", "", "")),
            ("HTTP://127.1/a/../b", (Some("HTTP"), None, "127.1", "/a/../b", "/a/../b")),
            (
                "https://me:p@ss@[fe80::1%eth0]:1?q=/@",
                (Some("https"), Some("me:p@ss"), "[fe80::1%eth0]:1", "", "?q=/@"),
            ),
            ("http://host/a@b#c?d", (Some("http"), None, "host", "/a@b", "/a@b#c?d")),
            ("unix:///run/a.sock", (Some("unix"), None, "", "/run/a.sock", "/run/a.sock")),
        ] {
            let parts = UrlParts::of(url);
            assert_eq!((parts.scheme, parts.user(), parts.host(), parts.path(), parts.target), expected, "{url}");
        }
    }
}
