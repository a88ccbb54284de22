//! Path rewriting for requests, and the reverse translation for redirect URLs in responses.

use agent_compat::url::UrlParts;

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
        let public = public.trim_end_matches('/');
        let internal = internal.trim_end_matches('/');
        PrefixMapping { public: public.to_owned(), internal: internal.to_owned() }
    }

    /// The prefix as clients see it.
    #[must_use]
    pub fn public_prefix(&self) -> &str {
        &self.public
    }

    /// Combines two consecutive path rewrites: `earlier`, and then `self`. The result maps the prefix that the client
    /// sees directly to the prefix that the service sees.
    #[must_use]
    pub fn combine_with_earlier_rewrite(&self, earlier: &PrefixMapping) -> PrefixMapping {
        let rest = strip_path_prefix(&self.public, &earlier.internal).unwrap_or_default();
        PrefixMapping { public: format!("{}{rest}", earlier.public), internal: self.internal.clone() }
    }

    /// Whether a URL that the service returned already starts with the prefix that clients see (`public`).
    ///
    /// The URL may also start with the prefix that the service sees (`internal`). The longer prefix then decides, and
    /// `public` wins a tie. For example, with `public` = `/app/v2` and `internal` = `/app`, the URL `/app/v2/login` is
    /// client-facing.
    #[must_use]
    pub fn is_client_facing_url(&self, url: &str, host: &str) -> bool {
        let has = |prefix: &str| {
            split_origin(url, host).is_some_and(|(_, target)| strip_path_prefix(target, prefix).is_some())
        };
        has(&self.public) && (self.public.len() >= self.internal.len() || !has(&self.internal))
    }

    /// Translates a URL that the service returned, by replacing the prefix that the service sees with the prefix that
    /// clients see. `host` is the host that the client requested. Returns `None` if the URL needs no change: it is
    /// relative, names another host, lacks the service's prefix, or already has the clients' prefix.
    #[must_use]
    pub fn client_facing_url(&self, url: &str, host: &str) -> Option<String> {
        let (origin, target) = split_origin(url, host)?;
        let rest = strip_path_prefix(target, &self.internal).filter(|_| !self.is_client_facing_url(url, host))?;
        let slash = if self.public.is_empty() && !rest.starts_with('/') { "/" } else { "" };
        let target = format!("{}{slash}{rest}", self.public);
        (!starts_with_host(&target)).then(|| format!("{origin}{target}"))
    }

    /// Translates the `Path` of a cookie like a URL. A path above the service's prefix becomes the public prefix.
    /// Returns `None` if it needs no change, as `/` never does.
    #[must_use]
    pub fn client_facing_cookie_path(&self, path: &str) -> Option<String> {
        let is_above = |prefix: &str| strip_path_prefix(prefix, path.trim_end_matches('/')).is_some();
        match self.client_facing_url(path, "") {
            _ if is_above(&self.public) => None,
            None if is_above(&self.internal) => self.client_facing_url(&self.internal, ""),
            public => public,
        }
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

/// Splits a URL into its scheme and authority, and the rest. Returns `None` unless the URL is an absolute path, or an
/// HTTP or HTTPS URL that points to `host`.
fn split_origin<'a>(url: &'a str, host: &str) -> Option<(&'a str, &'a str)> {
    if url.starts_with('/') && !starts_with_host(url) {
        return Some(("", url));
    }
    let (scheme, rest) = url.split_once("//")?;
    let UrlParts { authority, target, .. } = UrlParts::after_scheme(rest);
    let is_http = ["", "http:", "https:"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    (is_http && authority.eq_ignore_ascii_case(host)).then(|| url.split_at(url.len() - target.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate_url(public: &str, internal: &str, url: &str) -> Option<String> {
        PrefixMapping::new(public, internal).client_facing_url(url, "gw:8080")
    }

    #[test]
    fn a_path_rewrite_is_reversed_in_a_redirect_url() {
        for (public, internal, url, expected) in [
            ("/cam/", "/", "/login?next=/", "/cam/login?next=/"),
            ("/cam", "/", "/", "/cam/"),
            ("/cam", "/", "/camera", "/cam/camera"),
            ("/cam", "/", "HTTP://GW:8080/login", "HTTP://GW:8080/cam/login"),
            ("/cam", "/", "//gw:8080", "//gw:8080/cam"),
            ("/api", "/api/v2", "/api/v2/users", "/api/users"),
            ("/", "/app/", "/app?a", "/?a"),
        ] {
            assert_eq!(translate_url(public, internal, url).as_deref(), Some(expected), "{url}");
        }
    }

    #[test]
    fn a_redirect_url_is_unchanged_if_the_path_rewrite_does_not_apply_to_it() {
        for url in ["login", "?a", "", "/cam/login", "//other/a", "/\\other", "http://gw:81/a", "ftp://gw:8080/a"] {
            assert_eq!(translate_url("/cam", "/", url), None, "{url}");
        }
        assert_eq!(translate_url("/cam", "/app", "/application"), None);
    }

    #[test]
    fn a_redirect_url_is_never_rewritten_to_point_to_another_host() {
        for url in ["/app//other", "/app/\\other", "/app/\t/other"] {
            assert_eq!(translate_url("/", "/app", url), None, "{url}");
        }
    }

    #[test]
    fn a_gateway_path_rewrite_combines_with_a_router_path_rewrite() {
        let gateway = PrefixMapping::new("/shop", "/v2");
        let router = PrefixMapping::new("/v2/admin/", "/");
        assert_eq!(router.combine_with_earlier_rewrite(&gateway).public_prefix(), "/shop/admin");
    }
}
