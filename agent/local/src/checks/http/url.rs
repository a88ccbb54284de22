//! Lenient parsing of the URLs in checks and redirects.
//!
//! Characters that are invalid in a request line (spaces, quotes, non-ASCII) are escaped, as browsers do. Error
//! messages match Go's.

use agent_compat::url::UrlParts;

/// A parsed URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    /// The scheme in lowercase; empty if there is none.
    pub(super) scheme: String,
    /// `user:password`, as written.
    pub(super) user: Option<String>,
    /// The host and optional port. An IPv6 address keeps its brackets.
    pub(super) host: String,
    /// Path and query, ready to be sent.
    pub(super) target: String,
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    /// The URL is malformed.
    pub(super) fn parse(text: &str) -> Result<Url, String> {
        let text = text.trim();
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_owned());
        }
        let text = text.split('#').next().unwrap_or_default();
        let Some((scheme, rest)) = split_scheme(text) else {
            let segment = text.split(['/', '?']).next().unwrap_or_default();
            return match segment.contains(':') {
                true => Err("first path segment in URL cannot contain colon".to_owned()),
                false => Ok(Url {
                    scheme: String::new(),
                    user: None,
                    host: String::new(),
                    target: build_request_target(text),
                }),
            };
        };
        let without_authority = UrlParts { scheme: None, authority: "", target: rest };
        let parts = rest.strip_prefix("//").map_or(without_authority, UrlParts::after_scheme);
        let user = parts.user().map(str::to_owned);
        let host = parts.host();
        let behind = parts.target;
        // What looks like a port may be the start of a password.
        let hint = r#"invalid port "..." after host; in a password, write / as %2F and ? as %3F"#;
        check_host(host).map_err(|error| if behind.contains('@') { hint.to_owned() } else { error })?;
        Ok(Url {
            scheme: scheme.to_ascii_lowercase(),
            user,
            host: host.to_owned(),
            target: build_request_target(behind),
        })
    }

    /// Resolves the redirect target `location` against this URL (RFC 3986, section 5).
    ///
    /// # Errors
    /// `location` is not a valid URL.
    pub(super) fn join(&self, location: &str) -> Result<Url, String> {
        let location = location.trim();
        if split_scheme(location).is_some() {
            return Url::parse(location);
        }
        if location.starts_with("//") {
            return Url::parse(&format!("{}:{location}", self.scheme));
        }
        let location = location.split('#').next().unwrap_or_default();
        let path = self.target.split('?').next().unwrap_or_default();
        let (folder, _) = path.rsplit_once('/').unwrap_or_default();
        let target = match location.as_bytes().first() {
            None => self.target.clone(),
            Some(b'/') => build_request_target(&remove_dot_segments(location)),
            Some(b'?') => build_request_target(&format!("{path}{location}")),
            Some(_) => build_request_target(&remove_dot_segments(&format!("{folder}/{location}"))),
        };
        Ok(Url { target, ..self.clone() })
    }

    /// The host without its port.
    pub(super) fn host_name(&self) -> &str {
        match self.host.rfind(':') {
            Some(colon) if !self.host[colon..].contains(']') => &self.host[..colon],
            _ => &self.host,
        }
    }

    /// The port, if specified.
    pub(super) fn port(&self) -> Option<&str> {
        self.host[self.host_name().len()..].strip_prefix(':').filter(|port| !port.is_empty())
    }

    /// The URL without credentials, for the `Referer` header.
    pub(super) fn referer(&self) -> String {
        format!("{}://{}{}", self.scheme, self.host, self.target)
    }
}

fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once(':')?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
    let begins = scheme.bytes().next().is_some_and(|byte| byte.is_ascii_alphabetic());
    (begins && scheme.bytes().all(is_valid)).then_some((scheme, rest))
}

fn check_host(host: &str) -> Result<(), String> {
    if let Some(wrong) = host.chars().find(|c| " \"<>\\^`{|}".contains(*c)) {
        return Err(format!("invalid character {:?} in host name", wrong.to_string()));
    }
    let behind = host.rfind(']').map_or(host, |end| &host[end + 1..]);
    match behind.split_once(':') {
        Some((_, port)) if !port.is_empty() && port.parse::<u16>().is_err() => {
            Err(format!("invalid port {:?} after host", format!(":{port}")))
        }
        _ => Ok(()),
    }
}

/// Builds the request target: the escaped path and query, with a leading slash.
fn build_request_target(text: &str) -> String {
    let mut target = String::with_capacity(text.len() + 1);
    if !text.starts_with('/') {
        target.push('/');
    }
    target.push_str(&escape_for_request_line(text.as_bytes()));
    target
}

/// Percent-encodes bytes that are invalid in a request line. Existing escapes are preserved.
pub(super) fn escape_for_request_line(bytes: &[u8]) -> String {
    let is_hex = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_hexdigit);
    let mut text = String::with_capacity(bytes.len());
    for (at, byte) in bytes.iter().enumerate() {
        let is_escape = is_hex(at + 1) && is_hex(at + 2);
        match byte {
            b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}' => text.push_str(&format!("%{byte:02X}")),
            b'%' if !is_escape => text.push_str("%25"),
            b'!'..=b'~' => text.push(char::from(*byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}

/// Removes dot segments from the path (RFC 3986, section 5.2.4). The query is unchanged.
fn remove_dot_segments(path: &str) -> String {
    let (path, query) = path.split_at(path.find('?').unwrap_or(path.len()));
    let mut kept: Vec<&str> = Vec::new();
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    for (at, segment) in segments.iter().enumerate() {
        let is_last = at + 1 == segments.len();
        match *segment {
            "." | ".." => {
                if *segment == ".." {
                    kept.pop();
                }
                if is_last {
                    kept.push("");
                }
            }
            segment => kept.push(segment),
        }
    }
    format!("/{}{query}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lenient_url_parsing_yields_a_valid_request_target() {
        for (text, host, target) in [
            ("http://h", "h", "/"),
            ("HTTP://h:80/a", "h:80", "/a"),
            ("http://h?x=1", "h", "/?x=1"),
            ("http://h/a b?c d", "h", "/a%20b?c%20d"),
            ("http://h/?q=\"x\"#top", "h", "/?q=%22x%22"),
            ("http://h/{id}|pl\u{e4}in", "h", "/%7Bid%7D%7Cpl%C3%A4in"),
            ("http://h/a%20b/100%?[x]", "h", "/a%20b/100%25?[x]"),
            ("http://h/a/../b", "h", "/a/../b"),
            (" http://h/a \n", "h", "/a"),
            ("http://u:p@[::1]:80/", "[::1]:80", "/"),
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!((url.scheme.as_str(), url.host.as_str(), url.target.as_str()), ("http", host, target), "{text}");
        }
    }

    #[test]
    fn parse_errors_match_go() {
        for (text, error) in [
            ("http://h/a\u{1}b", "net/url: invalid control character in URL"),
            ("127.0.0.1:1/x", "first path segment in URL cannot contain colon"),
            ("http://local host/", "invalid character \" \" in host name"),
            ("http://h:x/", "invalid port \":x\" after host"),
            ("http://[::1]:99999/", "invalid port \":99999\" after host"),
        ] {
            assert_eq!(Url::parse(text), Err(error.to_owned()), "{text}");
        }
        for (text, scheme) in [("zzz", ""), ("localhost:80/x", "localhost"), ("ftp://h/", "ftp")] {
            assert_eq!(Url::parse(text).map(|url| url.scheme), Ok(scheme.to_owned()), "{text}");
        }
    }

    #[test]
    fn a_redirect_location_is_resolved_against_the_base_url() {
        let from = Url::parse("https://u:p@h:1/a/b?q").expect("a URL");
        for (location, expected) in [
            ("/c d", "https://h:1/c%20d"),
            ("c", "https://h:1/a/c"),
            ("../c/./d/..?x=../y", "https://h:1/c/?x=../y"),
            ("../../../c", "https://h:1/c"),
            ("?x=1", "https://h:1/a/b?x=1"),
            ("#top", "https://h:1/a/b?q"),
            ("//other/c", "https://other/c"),
            ("http://other?x", "http://other/?x"),
        ] {
            assert_eq!(from.join(location).map(|url| url.referer()), Ok(expected.to_owned()), "{location}");
        }
    }

    #[test]
    fn the_url_parser_separates_host_and_port() {
        for (text, name, port) in [
            ("http://h", "h", None),
            ("http://h:", "h", None),
            ("http://h:8", "h", Some("8")),
            ("http://[::1]", "[::1]", None),
            ("http://[::1]:8", "[::1]", Some("8")),
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!((url.host_name(), url.port()), (name, port), "{text}");
        }
    }
}
