//! Keeps the secrets in a request's URL out of the log and the audit log.
//!
//! Every token with `agent:read` can read the log. It therefore also omits key names and session IDs.

use agent_compat::go::uuid_error;
use agent_core::ca::invitation;
use agent_node_rules::secret::HIDDEN;
use agent_node_rules::secret::free_text::hide_quotations;

use super::Request;

/// The query parameters whose values are logged. Any other may hold a key, a session ID or a check's output.
const LOGGED_PARAMETERS: [&str; 16] = [
    "cas",
    "consistent",
    "dc",
    "enable",
    "format",
    "index",
    "loglevel",
    "near",
    "ns",
    "partition",
    "passing",
    "peer",
    "recurse",
    "stale",
    "tag",
    "wait",
];

impl Request {
    /// The URL without secrets.
    pub fn redacted_url(&self) -> String {
        self.format_url(&self.path, is_secret_parameter)
    }

    /// The URL for the log, without secrets, key names and session IDs.
    pub fn url_for_log(&self) -> String {
        let private = find_key_or_session_in_path(&self.path);
        let path = match self.path.strip_suffix(private).filter(|_| !private.is_empty()) {
            Some(route) => format!("{route}{HIDDEN}"),
            None => self.path.clone(),
        };
        self.format_url(&path, |name| !LOGGED_PARAMETERS.contains(&name))
    }

    /// Prepares an error message for the log by hiding the secrets, key names and session IDs that it quotes.
    pub fn error_for_log(&self, message: String) -> String {
        let message = self.without_secrets(message);
        let family = self.path.trim_start_matches("/v1/").split('/').next().unwrap_or_default();
        if !matches!(family, "kv" | "txn" | "session" | "query" | "stream") && !message.contains("'key:") {
            return message;
        }
        let message = hide_quotations(&message);
        let words = message.split(|character: char| character != '-' && !character.is_ascii_hexdigit());
        hide_secrets(message.clone(), words.filter(|word| is_uuid(word)))
    }

    fn format_url(&self, path: &str, is_hidden: impl Fn(&str) -> bool) -> String {
        let mut url = hide_secrets(path.to_owned(), find_secret_in_path(path));
        for (place, (name, value)) in self.query.iter().enumerate() {
            url.push(if place == 0 { '?' } else { '&' });
            url.push_str(name);
            if !value.is_empty() {
                url.push('=');
                url.push_str(if is_hidden(name) { HIDDEN } else { value });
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
    match (segments.nth(1)?, segments.next()?) {
        // Legacy token IDs are secrets, and may contain slashes.
        ("acl", action @ ("info" | "clone" | "destroy")) => Some(path.split_once(action)?.1.trim_matches('/')),
        // Hide this segment, because a user can easily pass a secret ID in place of the accessor ID by mistake.
        ("acl", "token" | "tokens") => segments.next().filter(|id| *id != "self"),
        // The ID of a prepared query is a credential, because the query runs with the token that is stored in the
        // query.
        ("query", id) => Some(id).filter(|id| is_uuid(id)),
        _ => None,
    }
}

/// Returns the end of a path that is a key or a session ID, also of a mistyped path. It is empty if there is none.
fn find_key_or_session_in_path(path: &str) -> &str {
    let mut rest = path;
    let mut is_session = false;
    while let Some((segment, after)) = rest.split_once('/') {
        match segment.to_ascii_lowercase().as_str() {
            "kv" => return after,
            "session" => is_session = true,
            "" | "." => {}
            "node" if is_session => break,
            _ if is_session => return after,
            _ => {}
        }
        rest = after;
    }
    ""
}

fn is_uuid(text: &str) -> bool {
    uuid_error(text).is_none()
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

    #[test]
    fn the_log_has_no_key_or_session_id() {
        let id = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
        for url in [
            "/v1/kv/$?acquire=$&dc=dc2&raw",
            "//v1/KV/$",
            "/ui/dc1/kv/$",
            "/v1/kv/?keys",
            "/v1/session/renew/$",
            "/v1/session/node/n1",
            "/v1/agent/check/fail/web?note=$",
        ] {
            let uri = url.replace('$', id).parse().unwrap();
            let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Default::default(), None).unwrap();
            assert_eq!(request.url_for_log(), url.replace('$', HIDDEN));
        }
        let uri = "/v1/txn".parse().unwrap();
        let request = Request::new(Method::PUT, &uri, &HeaderMap::new(), Default::default(), None).unwrap();
        assert_eq!(request.error_for_log(format!("key \"a\": no '{id}'")), "key \"<hidden>\": no '<hidden>'");
    }
}
