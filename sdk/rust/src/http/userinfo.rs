//! The credentials in a URL: separates them from the URL, and keeps them out of messages.

use std::net::Ipv4Addr;

use percent_encoding::percent_decode_str;

use super::auth::Credentials;
use super::redirect::without_query;

/// Returns a URL without its credentials, query and fragment.
pub fn redact_url(url: &str) -> String {
    let (scheme, _, address, path) = split(without_query(url));
    // Hide everything after the scheme if the port is invalid, because the text that looks like a port may be the start
    // of a password that contains `/`, `?` or `#`.
    if has_invalid_port(address) { format!("{scheme}...") } else { format!("{scheme}{address}{path}") }
}

/// Returns a configured URL for a check's output. A URL that may contain credentials is [redacted](redact_url).
pub fn display_url(url: &str) -> String {
    if url.contains('@') { redact_url(url) } else { url.to_owned() }
}

/// Like [`display_url`], for a request that has failed. The cause may be a password with an unescaped `/`, `?` or `#`,
/// whose parts then look like a host, port or path.
pub(super) fn url_for_errors(url: &str) -> String {
    let (scheme, userinfo, address, rest) = split(url);
    let before_values = rest.split('=').next().unwrap_or_default();
    // A query may have an e-mail address, and an IP address is no user name.
    let has_late_at = match is_literal_host(address) {
        true => without_query(rest).contains('@') || before_values.contains('@'),
        false => rest.contains('@'),
    };
    match has_late_at && (userinfo.contains(':') || address.contains(':')) {
        true => format!("{scheme}..."),
        false => display_url(url),
    }
}

/// Returns the URL without its credentials, and the decoded credentials.
pub(super) fn extract(url: &str) -> (String, Option<Credentials>) {
    let (scheme, userinfo, address, rest) = split(url);
    let (username, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let decode = |text: &str| percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned();
    let credentials = Credentials { username: decode(username), password: decode(password) };
    (format!("{scheme}{address}{rest}"), (!userinfo.is_empty()).then_some(credentials))
}

/// Whether a URL's fragment starts within its password. The agent never sees a fragment, so its denial would show the
/// start of the password as a host and a path.
pub(super) fn has_password_with_hash(url: &str) -> bool {
    let (_, userinfo, address, rest) = split(url);
    rest.split_once('#').is_some_and(|(_, fragment)| fragment.contains('@'))
        && (userinfo.contains(':') || address.contains(':'))
        && !address.contains('.')
        && !is_literal_host(address)
}

fn is_literal_host(address: &str) -> bool {
    let host = address.split(':').next().unwrap_or_default();
    host.starts_with('[') || host == "localhost" || host.parse::<Ipv4Addr>().is_ok()
}

pub(super) fn has_invalid_port(address: &str) -> bool {
    let port = address.rsplit(']').next().and_then(|end| end.split_once(':'));
    port.is_some_and(|(_, port)| port.parse::<u16>().is_err())
}

/// Splits a URL into its scheme with `://`, its credentials, its host and port, and the rest.
fn split(url: &str) -> (&str, &str, &str, &str) {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |position| position + "://".len()));
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (userinfo, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    (scheme, userinfo, address, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_decoded_and_the_path_is_not() {
        let credentials = Credentials { username: "a@b".into(), password: "c/:d".into() };
        assert_eq!(extract("http://a@b:c%2F:d@h:1/%2F/q"), ("http://h:1/%2F/q".into(), Some(credentials)));
        assert_eq!(extract("http://h?to=a@b"), ("http://h?to=a@b".into(), None));
    }

    #[test]
    fn an_error_has_no_part_of_a_password_with_a_slash() {
        for url in ["http://a:123/abc@h/", "http://a:p@ss/word@h/", "http://a:12/3?abc@h/", "http://a:1/b?c=d@h/"] {
            assert_eq!(url_for_errors(url), "http://...");
        }
        assert_eq!(url_for_errors("http://10.0.0.1:81/send?to=a@b"), "http://10.0.0.1:81/send");
        assert_eq!(url_for_errors("http://h/send?to=a@b"), "http://h/send");
    }

    #[test]
    fn a_displayed_url_has_no_password() {
        for url in ["http://a:secret@h/", "http://a:secret/@h/", "http://a:#secret@h/", "a:secret@h", "http://secret@h"]
        {
            assert!(!display_url(url).contains("secret"), "{url}");
        }
    }
}
