//! Hides the details of an error if the template reads secrets, because the error could quote a secret value.
//!
//! A secret can be encoded or split before it reaches an error, so searching the message for the secret is not enough.
//! Only messages that are known to quote no value are kept.

/// The prefixes of error messages that are safe to log. These messages quote only type names and names from the
/// template's source.
const SAFE_MESSAGE_PREFIXES: [&str; 11] = [
    "can't evaluate field ",
    "error calling pkiCert: ",
    "error calling secret: ",
    "error calling secrets: ",
    "invalid value; expected ",
    "map has no entry for key ",
    "nil data; no entry for key ",
    "nil pointer evaluating ",
    "the template needs more than ",
    "wrong number of args for ",
    "wrong type for value; ",
];

/// The part of an error's reason that is safe to log.
pub fn redact(reason: &str) -> String {
    const HIDDEN_DETAILS_MESSAGE: &str = "the details are hidden because they may contain a secret";
    match reason.split_once(": ") {
        _ if SAFE_MESSAGE_PREFIXES.iter().any(|prefix| reason.starts_with(prefix)) => reason.to_owned(),
        Some((call, _)) if call.starts_with("error calling ") => format!("{call}: {HIDDEN_DETAILS_MESSAGE}"),
        _ => HIDDEN_DETAILS_MESSAGE.to_owned(),
    }
}
