//! Path rewriting for requests, and the reverse translation for redirect URLs in responses.

/// The result of a route's path rewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// The path that the service receives.
    pub path: String,
    /// The matched prefix and its replacement; `None` unless the route matches by prefix.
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

    /// Combines two rewrites into one mapping between the client and the service. `earlier` is the mapping of a route
    /// that has already rewritten the request.
    #[must_use]
    pub fn after(&self, earlier: &PrefixMapping) -> PrefixMapping {
        let rest = strip_path_prefix(&self.public, &earlier.internal).unwrap_or_default();
        PrefixMapping { public: format!("{}{rest}", earlier.public), internal: self.internal.clone() }
    }

    /// Whether a URL that the service returned already has the public prefix. If the URL matches both the public and
    /// the internal prefix, the longer prefix decides.
    #[must_use]
    pub fn is_public_url(&self, url: &str, host: &str) -> bool {
        let has = |prefix: &str| {
            split_origin(url, host).is_some_and(|(_, target)| strip_path_prefix(target, prefix).is_some())
        };
        has(&self.public) && (self.public.len() >= self.internal.len() || !has(&self.internal))
    }

    /// Translates a URL that the service returned into the URL for the client. `host` is the host that the client
    /// requested. Returns `None` if the URL needs no change: it is relative, names another host, lies outside the
    /// service's prefix, or already has the public prefix.
    #[must_use]
    pub fn public_url(&self, url: &str, host: &str) -> Option<String> {
        let (origin, target) = split_origin(url, host)?;
        let rest = strip_path_prefix(target, &self.internal).filter(|_| !self.is_public_url(url, host))?;
        let slash = if self.public.is_empty() && !rest.starts_with('/') { "/" } else { "" };
        let target = format!("{}{slash}{rest}", self.public);
        (!starts_with_host(&target)).then(|| format!("{origin}{target}"))
    }
}

/// Removes `prefix` from `target` if the prefix ends at a path segment boundary. `target` is a path that may be
/// followed by a query or a fragment.
fn strip_path_prefix<'a>(target: &'a str, prefix: &str) -> Option<&'a str> {
    target.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']))
}

/// Whether a browser interprets the start of `url` as two slashes, and therefore treats the text after them as a host
/// name.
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
    fn the_internal_prefix_is_replaced_with_the_public_prefix_in_a_redirect_url() {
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
    fn urls_that_need_no_translation_are_unchanged() {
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
    fn the_public_prefix_combines_a_gateway_rewrite_and_a_router_rewrite() {
        let (gateway, router) = (PrefixMapping::new("/shop", "/v2"), PrefixMapping::new("/v2/admin/", "/"));
        assert_eq!(router.after(&gateway).public_prefix(), "/shop/admin");
    }
}
