//! Applies a route's path rewrite to a request, and reverses that rewrite in the redirects and cookies of the response.

use agent_mesh_rules::routing::{PrefixMapping, Rewrite};
use hyper::HeaderMap;
use hyper::header::{CONTENT_LOCATION, HeaderValue, LOCATION, SET_COOKIE};
use hyper::http::request::Parts;

use super::message::{PREFIX_HEADER, host, rewrite_path};

/// Reverses a path rewrite in `Location`, `Content-Location` and `Set-Cookie` of one response. Holds `None`, the default,
/// if there is nothing to reverse.
#[derive(Default)]
pub(crate) struct RedirectTranslator(Option<PrefixMappings>);

/// The path prefix mappings of a request. A request's path may be rewritten twice: by a gateway's route, and then by a
/// service router.
struct PrefixMappings {
    of_route: PrefixMapping,
    /// The overall mapping from the client's path to the service's path. It includes both this route's rewrite and any
    /// earlier one.
    combined: PrefixMapping,
    /// The host that the client asked for.
    host: String,
}

/// Rewrites the request's path, and sets `X-Forwarded-Prefix` to the prefix that clients see. Returns `None` if the new
/// path is invalid.
pub(crate) fn apply_rewrite(head: &mut Parts, rewrite: Option<Rewrite>) -> Option<RedirectTranslator> {
    let Some(Rewrite { path, prefixes }) = rewrite else { return Some(RedirectTranslator::default()) };
    if !rewrite_path(head, &path) {
        return None;
    }
    let Some(of_route) = prefixes else { return Some(RedirectTranslator::default()) };
    let earlier = head.extensions.insert(of_route.clone());
    let combined = earlier.map_or_else(|| of_route.clone(), |earlier| of_route.combine_with_earlier_rewrite(&earlier));
    if let Some(prefix) = HeaderValue::try_from(combined.public_prefix()).ok().filter(|prefix| !prefix.is_empty()) {
        head.headers.insert(PREFIX_HEADER, prefix);
    }
    Some(RedirectTranslator(Some(PrefixMappings { of_route, combined, host: host(head).to_owned() })))
}

impl PrefixMappings {
    /// Returns the cookies that replace `cookie`. One whose path lies above the service's prefix also keeps its
    /// original, because other routes may lead to the rest of that path.
    fn translate_cookie(&self, cookie: &HeaderValue) -> impl Iterator<Item = HeaderValue> {
        let mut is_shared = false;
        let mut translate = |attribute: &[u8]| {
            let (name, path) = std::str::from_utf8(attribute).ok()?.split_once('=')?;
            let is_internal = name.trim().eq_ignore_ascii_case("path")
                && !self.combined.is_client_facing_url(path.trim(), &self.host);
            let public = self.of_route.client_facing_cookie_path(is_internal.then(|| path.trim())?)?;
            is_shared = self.of_route.client_facing_url(path.trim(), "").is_none();
            (!public.contains(';')).then(|| format!("{name}={public}").into_bytes())
        };
        let mut parts = cookie.as_bytes().split(|byte| *byte == b';');
        let mut translated = vec![parts.next().unwrap_or_default().to_vec()];
        translated.extend(parts.map(|attribute| translate(attribute).unwrap_or_else(|| attribute.to_vec())));
        let translated = HeaderValue::try_from(translated.join(&b';')).ok();
        (is_shared || translated.is_none()).then(|| cookie.clone()).into_iter().chain(translated)
    }
}

impl RedirectTranslator {
    pub fn apply(&self, headers: &mut HeaderMap) {
        let Some(mappings @ PrefixMappings { of_route, combined, host }) = &self.0 else { return };
        let cookies: Vec<_> = headers.get_all(SET_COOKIE).iter().flat_map(|it| mappings.translate_cookie(it)).collect();
        headers.remove(SET_COOKIE);
        for cookie in cookies {
            headers.append(SET_COOKIE, cookie);
        }
        for name in [LOCATION, CONTENT_LOCATION] {
            let url = headers.get(&name).and_then(|url| std::str::from_utf8(url.as_bytes()).ok());
            // A service that reads `X-Forwarded-Prefix` has already put the client-facing prefix in the URL. Do not
            // translate such a URL again.
            let url = url.filter(|url| !combined.is_client_facing_url(url, host));
            let public = url.and_then(|url| of_route.client_facing_url(url, host));
            if let Some(public) = public.and_then(|url| HeaderValue::try_from(url).ok()) {
                headers.insert(name, public);
            }
        }
    }
}
