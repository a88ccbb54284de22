//! Keeps the secrets in a request's URL out of the log.

use agent_compat::go::uuid_error;
use agent_core::ca::invitation;
use agent_core::secret::HIDDEN;

use super::Request;

impl Request {
    /// The URL for the log, without secrets.
    pub fn redacted_url(&self) -> String {
        let mut url = hide_secrets(self.path.clone(), find_secret_in_path(&self.path));
        for (place, (name, value)) in self.query.iter().enumerate() {
            url.push(if place == 0 { '?' } else { '&' });
            url.push_str(name);
            if !value.is_empty() {
                url.push('=');
                url.push_str(if is_secret_parameter(name) { HIDDEN } else { value });
            }
        }
        url
    }

    /// Prepares an error message for the log by hiding any secrets that the message quotes from the URL.
    pub fn without_secrets(&self, message: String) -> String {
        let parameter = self.query.iter().find(|(name, _)| is_secret_parameter(name));
        hide_secrets(
            message,
            find_secret_in_path(&self.path).into_iter().chain(parameter.map(|(_, value)| value.as_str())),
        )
    }
}

/// Whether a query parameter may hold a secret. This includes `q`, which holds a whole URL in `/v1/stream` requests.
fn is_secret_parameter(name: &str) -> bool {
    name.eq_ignore_ascii_case("token") || name == "q"
}

/// Returns the part of a path that is a credential. The credential is found even if the path has repeated slashes,
/// because a mistyped request is logged like any other.
fn find_secret_in_path(path: &str) -> Option<&str> {
    if let Some((_, invitation)) = path.split_once(':').filter(|_| invitation::looks_like_invitation(path)) {
        return Some(invitation.trim());
    }
    let mut segments =
        path.split('/').filter(|segment| !matches!(*segment, "" | ".")).skip_while(|segment| *segment != "v1");
    let is_uuid = |segment: &&str| uuid_error(segment).is_none();
    match (segments.nth(1)?, segments.next()?) {
        // Legacy token IDs are secrets, and may contain slashes.
        ("acl", action @ ("info" | "clone" | "destroy")) => Some(path.split_once(action)?.1.trim_matches('/')),
        // Hide this segment, because a user can easily pass a secret ID in place of the accessor ID by mistake.
        ("acl", "token" | "tokens") => segments.next().filter(|id| *id != "self"),
        // The ID of a prepared query is a credential, because the query runs with the token that is stored in the
        // query.
        ("query", id) => Some(id).filter(is_uuid),
        _ => None,
    }
}

fn hide_secrets<'a>(mut text: String, secrets: impl IntoIterator<Item = &'a str>) -> String {
    for secret in secrets.into_iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret, HIDDEN);
    }
    text
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, Method};

    use super::*;

    #[test]
    fn secrets_are_hidden_in_urls_and_errors() {
        let secret = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
        for url in [
            "/v1/acl/info/$",
            "//v1/acl//clone/$/",
            "/v1/acl/destroy/$?dc=dc2",
            "/v1/acl/token/$/clone",
            "/v1/acl/tokens/$",
            "/v1/query/$/execute",
            "/v1/agent/join/lictor-invitation:$?wan=1",
            "/v1/kv/acl/info/key?Token=$",
        ] {
            let uri = url.replace('$', secret).parse().unwrap();
            let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Default::default(), None).unwrap();
            assert_eq!(request.redacted_url(), url.replace('$', HIDDEN));
            assert_eq!(request.without_secrets(format!("no {secret}")), "no <hidden>");
        }
    }
}
