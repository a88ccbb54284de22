//! Removes query strings and credentials from the URLs in error messages, because these messages are sent to the hub
//! and included in alerts.
//!
//! The agent redacts the URLs in a check's `config`, but it does not know the URLs that a script builds.

use lictor_plugin::http::redact_url;

/// Splits a message into words, and applies [`redact_url`] to each word that contains a URL.
pub fn redact_urls(message: &str) -> String {
    let redact_word = |word: &str| {
        let (url, punctuation) = word.split_at(word.trim_end_matches([':', ',', '"']).len());
        if url.contains("://") { redact_url(url) + punctuation } else { word.to_owned() }
    };
    message.split(' ').map(redact_word).collect::<Vec<_>>().join(" ")
}
