//! Sprig's functions for parsing and joining URLs.

use std::borrow::Cow;

use agent_compat::go;
use imbl::OrdMap;

use super::super::arguments::wrong_type;
use super::super::group::map_argument;
use super::super::{Function, function};
use crate::language::{FunctionError, Key, Value};

pub const FUNCTIONS: &[Function] = &[
    function("urlJoin", 1, |_, given| Ok(Value::from(join_url(&map_argument(given, 0)?.entries)?))),
    function("urlParse", 1, |_, given| {
        let url = given.text(0)?;
        let parts = parse_url_parts(&url)
            .map_err(|reason| format!("unable to parse url: parse {}: {reason}", go::quote(&url)))?;
        Ok(Value::map(parts.into_iter().map(|(name, part)| (Key::from(name), Value::from(part))).collect()))
    }),
];

/// Parses a URL into its named parts. Missing parts are empty.
fn parse_url_parts(url: &str) -> Result<[(&'static str, String); 9], String> {
    if url.contains(|letter: char| letter.is_ascii_control()) {
        return Err("net/url: invalid control character in URL".to_owned());
    }
    let unescaped = |part: &str| go::unescape_path(part).ok_or("invalid URL escape");
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = split_scheme(rest)?;
    let (opaque, rest) = if scheme.is_empty() || rest.starts_with('/') { ("", rest) } else { (rest, "") };
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => ("", rest),
    };
    let (userinfo, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (hostname, port) = host_parts(host)?;
    Ok([
        ("scheme", scheme.to_ascii_lowercase()),
        ("host", host.to_owned()),
        ("hostname", hostname.to_owned()),
        ("port", port.to_owned()),
        ("path", unescaped(path)?),
        ("query", query.to_owned()),
        ("opaque", opaque.to_owned()),
        ("fragment", unescaped(fragment)?),
        ("userinfo", checked_userinfo(userinfo)?.to_owned()),
    ])
}

/// Splits a URL into its scheme and the rest after the colon.
fn split_scheme(url: &str) -> Result<(&str, &str), &'static str> {
    let is_scheme = |text: &str| {
        text.starts_with(|letter: char| letter.is_ascii_alphabetic())
            && text.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '-' | '.'))
    };
    match url.split_once(':') {
        Some(("", _)) => Err("missing protocol scheme"),
        Some((scheme, rest)) if is_scheme(scheme) => Ok((scheme, rest)),
        Some((segment, _)) if !segment.contains('/') => Err("first path segment in URL cannot contain colon"),
        _ => Ok(("", url)),
    }
}

/// Splits a host into its name and port. An IPv6 address is in brackets.
fn host_parts(host: &str) -> Result<(&str, &str), String> {
    let (name, behind) = match host.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or("missing ']' in host")?,
        None => host.split_at(host.rfind(':').unwrap_or(host.len())),
    };
    match behind.strip_prefix(':') {
        None if behind.is_empty() => Ok((name, "")),
        Some(port) if port.bytes().all(|digit| digit.is_ascii_digit()) => Ok((name, port)),
        _ => Err(format!("invalid port {} after host", go::quote(behind))),
    }
}

/// Rejects characters that would terminate the userinfo early.
fn checked_userinfo(userinfo: &str) -> Result<&str, &'static str> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(letter);
    if userinfo.chars().all(is_plain) { Ok(userinfo) } else { Err("net/url: invalid userinfo") }
}

/// Builds a URL from its parts. The host may also be given as `hostname` and `port`.
fn join_url(parts: &OrdMap<Key, Value>) -> Result<String, FunctionError> {
    let part = |name: &str| match parts.get(&Key::from(name)) {
        None | Some(Value::Nil | Value::Absent) => Ok(Cow::Borrowed("")),
        Some(Value::Text(text)) => Ok(text.chars()),
        Some(other) => Err(wrong_type("string", other)),
    };
    let scheme = part("scheme")?;
    let opaque = part("opaque")?;
    let path = part("path")?;
    let query = part("query")?;
    let fragment = part("fragment")?;
    let userinfo = part("userinfo")?;
    let mut host = part("host")?;
    if host.is_empty() {
        let name = part("hostname")?;
        let port = part("port")?;
        let name = if name.contains(':') && !name.starts_with('[') { format!("[{name}]").into() } else { name };
        host = if port.is_empty() { name } else { format!("{name}:{port}").into() };
    }
    let mut url = String::new();
    if !scheme.is_empty() {
        url.extend([&scheme, ":"]);
    }
    if opaque.is_empty() {
        // `//` normally precedes a host. Two kinds of URL need `//` even without a host: a URL with a scheme and a
        // path, such as `file:///etc`, and a URL whose path starts with `//` and would otherwise be parsed as a host.
        let is_named = !host.is_empty() || !userinfo.is_empty();
        if is_named || !scheme.is_empty() && !path.is_empty() || path.starts_with("//") {
            url.push_str("//");
        }
        if !userinfo.is_empty() {
            url.extend([checked_userinfo(&userinfo)?, "@"]);
        }
        url.push_str(&host);
        if !host.is_empty() && !path.is_empty() && !path.starts_with('/') {
            url.push('/');
        }
        url.push_str(&go::escape_path(&path));
    } else {
        url.push_str(&opaque);
    }
    if !query.is_empty() {
        url.extend(["?", &query]);
    }
    if !fragment.is_empty() {
        // Go does not escape a question mark in the fragment.
        url.extend(["#", &go::escape_path(&fragment).replace("%3F", "?")]);
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn urls_round_trip_through_parse_and_join(url in "([a-z]{1,2}:)?(//)?[]a1:/?#@é%4\\[]{0,12}") {
            if let Ok(parts) = parse_url_parts(&url) {
                let joined = join_url(&parts.clone().into_iter().map(|(name, part)| (Key::from(name), Value::from(part))).collect());
                let joined = joined.expect("all are texts");
                prop_assert_eq!(super::parse_url_parts(&joined), Ok(parts), "{}", joined);
            }
        }
    }
}
