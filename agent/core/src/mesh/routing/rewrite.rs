//! The rewritten path of a request, and the reverse translation for the redirects in its response.

/// The result of a route's path rewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// The path that the service receives.
    pub path: String,
    /// The prefixes that the route exchanges; `None` unless the route matches by prefix.
    pub prefixes: Option<PrefixMapping>,
}

/// A path prefix as clients see it, and as the service sees it. Neither ends with a slash, so the root is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixMapping {
    public: String,
    internal: String,
}

impl PrefixMapping {
    /// The mapping of a route that replaces the prefix `public` with `internal`.
    #[must_use]
    pub fn new(public: &str, internal: &str) -> PrefixMapping {
        let (public, internal) = (public.trim_end_matches('/'), internal.trim_end_matches('/'));
        PrefixMapping { public: public.to_owned(), internal: internal.to_owned() }
    }

    /// The prefix as clients see it.
    #[must_use]
    pub fn public_prefix(&self) -> &str {
        &self.public
    }

    /// The mapping between the client and the service, if the route with `earlier` has already rewritten the request.
    #[must_use]
    pub fn after(&self, earlier: &PrefixMapping) -> PrefixMapping {
        let rest = strip_segments(&self.public, &earlier.internal).unwrap_or_default();
        PrefixMapping { public: format!("{}{rest}", earlier.public), internal: self.internal.clone() }
    }

    /// Whether a URL from the service already has the public prefix. If it has both prefixes, the longer one decides.
    #[must_use]
    pub fn is_public_url(&self, url: &str, host: &str) -> bool {
        let has =
            |prefix: &str| split_origin(url, host).is_some_and(|(_, target)| strip_segments(target, prefix).is_some());
        has(&self.public) && (self.public.len() >= self.internal.len() || !has(&self.internal))
    }

    /// Translates a URL from the service for a client that asked for `host`. Returns `None` if the URL needs no change:
    /// it is relative, names another host, lies outside the service's prefix, or already has the public prefix.
    #[must_use]
    pub fn public_url(&self, url: &str, host: &str) -> Option<String> {
        let (origin, target) = split_origin(url, host)?;
        let rest = strip_segments(target, &self.internal).filter(|_| !self.is_public_url(url, host))?;
        let slash = if self.public.is_empty() && !rest.starts_with('/') { "/" } else { "" };
        let target = format!("{}{slash}{rest}", self.public);
        (!starts_with_host(&target)).then(|| format!("{origin}{target}"))
    }
}

/// Removes `prefix` from a path with an optional query or fragment, if the prefix ends at the end of a segment.
fn strip_segments<'a>(target: &'a str, prefix: &str) -> Option<&'a str> {
    target.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']))
}

/// Whether a browser reads the start of `url` as two slashes, and so the next word as a host name.
fn starts_with_host(url: &str) -> bool {
    url.strip_prefix('/').is_some_and(|rest| rest.trim_start_matches('\t').starts_with(['/', '\\']))
}

/// Splits a URL before its path. Returns `None` unless the URL is an absolute path, or an HTTP URL of `host`.
fn split_origin<'a>(url: &'a str, host: &str) -> Option<(&'a str, &'a str)> {
    if url.starts_with('/') && !starts_with_host(url) {
        return Some(("", url));
    }
    let (scheme, rest) = url.split_once("//")?;
    let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let is_http = ["", "http:", "https:"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    (is_http && authority.eq_ignore_ascii_case(host)).then(|| url.split_at(url.len() - target.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(public: &str, internal: &str, url: &str) -> Option<String> {
        PrefixMapping::new(public, internal).public_url(url, "gw:8080")
    }

    #[test]
    fn a_redirect_inside_the_services_prefix_gets_the_public_prefix() {
        for (public, internal, url, expected) in [
            ("/cam/", "/", "/login?next=/", "/cam/login?next=/"),
            ("/cam", "/", "/", "/cam/"),
            ("/cam", "/", "/camera", "/cam/camera"),
            ("/cam", "/", "HTTP://GW:8080/login", "HTTP://GW:8080/cam/login"),
            ("/cam", "/", "//gw:8080", "//gw:8080/cam"),
            ("/api", "/api/v2", "/api/v2/users", "/api/users"),
            ("/", "/app/", "/app?a", "/?a"),
        ] {
            assert_eq!(translate(public, internal, url).as_deref(), Some(expected), "{url}");
        }
    }

    #[test]
    fn other_redirects_are_unchanged() {
        for url in ["login", "?a", "", "/cam/login", "//other/a", "/\\other", "http://gw:81/a", "ftp://gw:8080/a"] {
            assert_eq!(translate("/cam", "/", url), None, "{url}");
        }
        assert_eq!(translate("/cam", "/app", "/application"), None);
    }

    #[test]
    fn removing_a_prefix_never_turns_a_path_into_a_host() {
        for url in ["/app//other", "/app/\\other", "/app/\t/other"] {
            assert_eq!(translate("/", "/app", url), None, "{url}");
        }
    }

    #[test]
    fn the_public_prefix_covers_the_rewrites_of_a_gateway_and_a_router() {
        let (gateway, router) = (PrefixMapping::new("/shop", "/v2"), PrefixMapping::new("/v2/admin/", "/"));
        assert_eq!(router.after(&gateway).public_prefix(), "/shop/admin");
    }
}
