//! Hides the details of an error that could quote a value which the error's reader may not see.
//!
//! A value can be encoded or split before it reaches an error, so searching the message for the value is not enough.
//! Only messages that are known to quote no value are kept. Of any other, the function and the kind of fault remain.

/// The prefixes of error messages that are safe to log. These messages quote only limits, type names and names from the
/// template's source.
const SAFE_MESSAGE_PREFIXES: [&str; 16] = [
    "can't evaluate field ",
    "error calling pkiCert: ",
    "error calling secret: ",
    "error calling secrets: ",
    "exceeded maximum template depth ",
    "executeTemplate takes ",
    "invalid value; expected ",
    "map has no entry for key ",
    "nil data; no entry for key ",
    "nil is not a command",
    "nil pointer evaluating ",
    "rendering stopped after ",
    "the template printed more than ",
    "the values expand to more than ",
    "wrong number of args for ",
    "wrong type for value; ",
];

/// Phrases of the other messages, each with the kind of fault that it shows. The first match applies.
const FAULT_KINDS: [(&str, &str); 30] = [
    (": exit status ", "the command failed"),
    ("did not finish in", "the command timed out"),
    ("no such file or directory", "no such file or directory"),
    ("permission denied", "permission denied"),
    ("invalid syntax", "invalid syntax"),
    ("value out of range", "value out of range"),
    ("index out of range", "index out of range"),
    ("invalid slice index", "invalid slice index"),
    ("illegal base64 data", "illegal base64 data"),
    ("yaml: ", "invalid YAML"),
    ("unexpected end of JSON input", "unexpected end of JSON input"),
    ("invalid character", "invalid character"),
    ("error parsing regexp", "invalid regular expression"),
    ("unable to parse url", "invalid URL"),
    ("invalid duration", "invalid duration"),
    ("is not an IP address", "invalid IP address"),
    ("invalid format", "invalid format"),
    ("invalid filter", "invalid filter"),
    ("query parameter", "invalid query parameter"),
    ("not a map", "a value is not a map"),
    ("unknown type for", "an operand is not a number"),
    ("for comparison", "the values cannot be compared"),
    (" type ", "a value has the wrong type"),
    ("range can't iterate over", "range can't iterate over the value"),
    ("non-function", "can't give argument to non-function"),
    ("cannot be invoked as function", "can't give argument to non-function"),
    (" not defined", "the template is not defined"),
    ("required environment variable", "a required environment variable is empty"),
    ("supported", "not supported"),
    ("more than", "a limit was exceeded"),
];

/// The part of an error's reason that is safe to log.
pub fn redact(reason: &str) -> String {
    const HIDDEN_DETAILS_MESSAGE: &str = "the details are hidden because they may contain a secret";
    if SAFE_MESSAGE_PREFIXES.iter().any(|prefix| reason.starts_with(prefix)) {
        return reason.to_owned();
    }
    let call = reason.split_inclusive(": ").next().filter(|call| call.starts_with("error calling "));
    let call = call.unwrap_or_default();
    match FAULT_KINDS.iter().find(|(phrase, _)| reason.contains(phrase)) {
        Some((_, kind)) => format!("{call}{kind} ({HIDDEN_DETAILS_MESSAGE})"),
        None => format!("{call}{HIDDEN_DETAILS_MESSAGE}"),
    }
}
