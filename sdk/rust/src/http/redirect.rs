//! Resolves the target of an HTTP redirect (RFC 3986, section 5).

/// Resolves a `Location` header to an absolute URL. `base` is the absolute URL of the request that was redirected.
pub(crate) fn resolve(base: &str, location: &[u8]) -> String {
    let location = escape(location.trim_ascii());
    let location = location.split('#').next().unwrap_or_default();
    let (scheme, authority, path) = split(without_query(base));
    let has_scheme = location.split_once("://").is_some_and(|(scheme, _)| !scheme.contains(['/', '?']));
    let absolute = if has_scheme {
        location.to_owned()
    } else if location.is_empty() {
        base.to_owned()
    } else if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else if location.starts_with('?') {
        format!("{scheme}://{authority}{path}{location}")
    } else {
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        format!("{scheme}://{authority}{directory}/{location}")
    };
    let (before_query, query) = absolute.split_at(without_query(&absolute).len());
    let (scheme, authority, path) = split(before_query);
    format!("{}://{authority}{}{query}", scheme.to_ascii_lowercase(), remove_dot_segments(path))
}

/// Whether a request for `to` may carry the credentials of a request for `from`. This is true if both URLs have the
/// same origin, or if `to` has the same host and uses HTTPS instead of HTTP.
pub(crate) fn is_same_server(from: &str, to: &str) -> bool {
    let origin = |url: &str| {
        let (scheme, authority, _) = split(without_query(url));
        let authority = authority.strip_suffix(if scheme == "https" { ":443" } else { ":80" }).unwrap_or(authority);
        (scheme == "https", authority.to_ascii_lowercase())
    };
    let ((was_https, from), (is_https, to)) = (origin(from), origin(to));
    from == to && (is_https || !was_https)
}

/// Returns a URL without its query and fragment.
pub(crate) fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

/// Splits a URL without a query into its scheme, authority and path.
pub(crate) fn split(url: &str) -> (&str, &str, &str) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (scheme, authority, path)
}

/// Percent-encodes spaces and other bytes that are not printable ASCII, which some servers send unescaped.
fn escape(location: &[u8]) -> String {
    const NOT_GRAPHIC: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b' ');
    percent_encoding::percent_encode(location, NOT_GRAPHIC).to_string()
}

/// Resolves the `.` and `..` segments of a path, because the agent denies paths that contain such segments.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => _ = kept.pop(),
            name => kept.push(name),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_resolved_against_the_requested_url() {
        for (location, expected) in [
            ("HTTPS://b:1", "https://b:1/"),
            ("/queues/%2F/a", "http://a/queues/%2F/a"),
            ("//b/c", "http://b/c"),
            ("/g?next=http://a/../b#top", "http://a/g?next=http://a/../b"),
            ("g", "http://a/b/c/g"),
            ("?y", "http://a/b/c/d?y"),
            ("", "http://a/b/c/d?q"),
            ("..", "http://a/b/"),
            ("../../../g/./h", "http://a/g/h"),
            ("/a b/ä", "http://a/a%20b/%C3%A4"),
        ] {
            assert_eq!(resolve("http://a/b/c/d?q", location.as_bytes()), expected, "{location}");
        }
        assert_eq!(resolve("http://a", b"g"), "http://a/g");
    }

    #[test]
    fn credentials_are_forwarded_only_on_a_same_origin_redirect_or_an_https_upgrade() {
        for (from, to, expected) in [
            ("http://a/", "http://A:80/b", true),
            ("http://a/", "https://a:443/", true),
            ("https://a/", "http://a/", false),
            ("http://a/", "http://a:81/", false),
            ("http://a/", "http://b.a/", false),
        ] {
            assert_eq!(is_same_server(from, to), expected, "{from} to {to}");
        }
    }
}
