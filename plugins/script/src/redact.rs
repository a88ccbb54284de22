//! Removes query strings and credentials from the URLs in error messages, because these messages are sent to the hub
//! and included in alerts.
//!
//! The agent redacts the URLs in a check's `config`, but it does not know the URLs that a script builds.

/// Returns a URL without its credentials, query and fragment.
pub fn redact_url(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |position| position + "://".len()));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let address = authority.rsplit('@').next().unwrap_or_default();
    let port = address.rsplit(']').next().and_then(|end| end.split_once(':'));
    // Hide everything after the scheme if the port is invalid, because the text that looks like a port may be the start
    // of a password that contains `/`, `?` or `#`.
    match port.is_some_and(|(_, port)| port.parse::<u16>().is_err()) {
        true => format!("{scheme}..."),
        false => format!("{scheme}{address}{path}"),
    }
}

/// Splits a message into words, and applies [`redact_url`] to each word that contains a URL.
pub fn redact_urls(message: &str) -> String {
    let redact_word = |word: &str| {
        let (url, punctuation) = word.split_at(word.trim_end_matches([':', ',', '"']).len());
        if url.contains("://") { redact_url(url) + punctuation } else { word.to_owned() }
    };
    message.split(' ').map(redact_word).collect::<Vec<_>>().join(" ")
}
