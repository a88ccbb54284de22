//! The types of unquoted scalars in YAML 1.1, where `no` is a boolean and `0644` is octal.

use std::sync::LazyLock;

use minijinja::Value;
use regex_lite::Regex;

static INTEGER: LazyLock<Regex> = LazyLock::new(|| whole(r"[-+]?(0b[01_]+|0x[\da-fA-F_]+|0[0-7_]*|[1-9][\d_]*)"));
static FLOAT: LazyLock<Regex> = LazyLock::new(|| whole(r"([-+]?\d[\d_]*\.|\.\d)[\d_]*([eE][-+]\d+)?"));
static UNSUPPORTED: LazyLock<Regex> = LazyLock::new(|| {
    let base_60 = r"[-+]?([1-9][\d_]*(:[0-5]?\d)+|\d[\d_]*(:[0-5]?\d)+\.[\d_]*)";
    let time = r"\d{4}-\d\d?-\d\d?([Tt]|[ \t]+)\d\d?:\d\d:\d\d(\.\d*)?([ \t]*(Z|[-+]\d\d?(:\d\d)?))?";
    whole(&[base_60, time, r"\d{4}-\d\d-\d\d", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)"].join("|"))
});

/// Returns `None` for dates, numbers in base 60, merge keys and other types that are not supported.
pub fn resolve(text: &str) -> Option<Value> {
    Some(match text {
        "" | "~" | "null" | "Null" | "NULL" => ().into(),
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        "<<" | "=" => return None,
        _ if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => text.into(),
        _ if INTEGER.is_match(text) => parse_integer(&text.replace('_', ""))?.into(),
        _ if FLOAT.is_match(text) => text.replace('_', "").parse::<f64>().ok()?.into(),
        _ if UNSUPPORTED.is_match(text) => return None,
        _ => text.into(),
    })
}

fn parse_integer(text: &str) -> Option<i128> {
    let digits = text.trim_start_matches(['+', '-']);
    let (digits, radix) = match digits.as_bytes() {
        [b'0', b'x', ..] => (&digits[2..], 16),
        [b'0', b'b', ..] => (&digits[2..], 2),
        [b'0', ..] => (digits, 8),
        _ => (digits, 10),
    };
    i128::from_str_radix(digits, radix).ok().map(|number| if text.starts_with('-') { -number } else { number })
}

fn whole(pattern: &str) -> Regex {
    Regex::new(&format!("^({pattern})$")).expect("the pattern is valid")
}
