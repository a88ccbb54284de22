//! Evaluates go-sockaddr expressions, the `{{ ... }}` parts of an address.
//!
//! An expression is a source of addresses followed by stages that filter (`address_predicate`), sort (`order`) and
//! print them. The supported subset behaves like go-sockaddr, including the order of ties.

mod address_predicate;
mod order;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use super::interfaces::Interface;
use address_predicate::{UP, compile_go_regex, has_special_purpose_address, is_forwardable, selector_predicates};
use order::{by_default_route, by_size, by_type, parse_sort_key, sort};

/// Replaces every `{{ ... }}` in an address; several results are separated by spaces.
///
/// # Errors
/// An expression is invalid or unsupported. The message quotes the expression and names the offending part.
pub fn expand(text: &str, host: &[Interface]) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let (expression, behind) =
            after.split_once("}}").ok_or_else(|| format!("address expression {text:?} has no closing \"}}}}\""))?;
        let expression = expression.trim();
        expanded.push_str(before);
        let explain = |reason: String| format!("address expression {expression:?}: {reason}");
        expanded.push_str(&evaluate(expression, host).map_err(explain)?);
        rest = behind;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// The value that one stage of an expression passes to the next. Stages are separated by `|`.
enum Value<'a> {
    Interfaces(Vec<&'a Interface>),
    Text(String),
}

fn evaluate(expression: &str, host: &[Interface]) -> Result<String, String> {
    let stages = split_into_stages(expression)?;
    let mut stages = stages.iter().map(|stage| stage.iter().map(String::as_str).collect::<Vec<&str>>());
    let mut value = evaluate_address_source(&stages.next().unwrap_or_default(), host)?;
    for stage in stages {
        value = match value {
            Value::Interfaces(found) => apply_pipeline_stage(&stage, found)?,
            Value::Text(_) => {
                return Err(format!("{:?} must come before `attr` or `join`", stage.join(" ")));
            }
        };
    }
    match value {
        Value::Text(text) => Ok(text),
        Value::Interfaces(_) => Err("the expression must end with attr or join, such as `attr \"address\"`".to_owned()),
    }
}

/// Splits an expression at `|` into stages, and each stage into words. A quoted string is one word.
fn split_into_stages(expression: &str) -> Result<Vec<Vec<String>>, String> {
    let mut stages = Vec::new();
    let mut words = Vec::new();
    let mut rest = expression.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, after) = match first {
            '|' => {
                stages.push(std::mem::take(&mut words));
                rest = rest[1..].trim_start();
                continue;
            }
            '"' => parse_quoted_string(&rest[1..]).ok_or_else(|| format!("the string {rest} has no closing quote"))?,
            '`' => {
                let (word, after) =
                    rest[1..].split_once('`').ok_or_else(|| format!("the string {rest} has no closing quote"))?;
                (word.to_owned(), after)
            }
            _ => {
                let end = rest.find(|next: char| next.is_whitespace() || "|\"`".contains(next)).unwrap_or(rest.len());
                (rest[..end].to_owned(), &rest[end..])
            }
        };
        words.push(word);
        rest = after.trim_start();
    }
    stages.push(words);
    Ok(stages)
}

/// Parses a string up to its closing quote, and returns it with the remaining text.
fn parse_quoted_string(text: &str) -> Option<(String, &str)> {
    let mut word = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((word, &text[at + 1..])),
            '\\' => match characters.next()?.1 {
                escaped @ ('"' | '\\') => word.push(escaped),
                _ => return None,
            },
            other => word.push(other),
        }
    }
    None
}

/// Evaluates the first stage of an expression.
fn evaluate_address_source<'a>(words: &[&str], host: &'a [Interface]) -> Result<Value<'a>, String> {
    let all = |wanted: &dyn Fn(&Interface) -> bool| host.iter().filter(|found| wanted(found)).collect::<Vec<_>>();
    let named = |pattern: &str| compile_go_regex(pattern).map(|name| all(&|found| name.is_match(&found.name)));
    Ok(match words {
        ["GetAllInterfaces"] => Value::Interfaces(host.iter().collect()),
        ["GetDefaultInterfaces"] => Value::Interfaces(all(&|found| found.default_route)),
        ["GetPrivateInterfaces"] => Value::Interfaces(routable_addresses(all(&has_special_purpose_address))),
        ["GetPublicInterfaces"] => {
            Value::Interfaces(routable_addresses(all(&|found| !has_special_purpose_address(found))))
        }
        ["GetPrivateIP"] => {
            Value::Text(format_first_address(&routable_addresses(all(&has_special_purpose_address)), format_address))
        }
        ["GetPublicIP"] => Value::Text(format_first_address(
            &routable_addresses(all(&|found| !has_special_purpose_address(found))),
            format_address,
        )),
        ["GetPrivateIPs"] => Value::Text(join(
            &sort_by_type_and_size(all(&|found| has_special_purpose_address(found) && is_forwardable(found))),
            format_address,
            " ",
        )),
        ["GetPublicIPs"] => Value::Text(join(
            &sort_by_type_and_size(all(&|found| !has_special_purpose_address(found))),
            format_address,
            " ",
        )),
        ["GetInterfaceIP", pattern] => {
            let mut found = named(pattern)?;
            found.retain(|found| is_forwardable(found));
            Value::Text(format_first_address(&sort_by_type_and_size(found), format_address))
        }
        ["GetInterfaceIPs", pattern] => Value::Text(join(&sort_by_type_and_size(named(pattern)?), format_address, " ")),
        [] => return Err("the expression is empty".to_owned()),
        other => {
            return Err(format!(
                "{:?} is not supported in an address expression: use a literal address",
                other.join(" ")
            ));
        }
    })
}

/// Keeps only the routable addresses of interfaces that are up. Loopback and link-local addresses, for example, are not
/// routable. Addresses on the default route's interface come first.
fn routable_addresses(mut found: Vec<&Interface>) -> Vec<&Interface> {
    found.retain(|found| is_forwardable(found) && found.flags & UP != 0);
    sort(&mut found, &[(by_default_route, false), (by_type, false), (by_size, false)]);
    found
}

fn sort_by_type_and_size(mut found: Vec<&Interface>) -> Vec<&Interface> {
    sort(&mut found, &[(by_type, false), (by_size, false)]);
    found
}

/// Evaluates an expression's second or later stage, which filters, sorts or formats the addresses in `found`.
fn apply_pipeline_stage<'a>(words: &[&str], mut found: Vec<&'a Interface>) -> Result<Value<'a>, String> {
    match words {
        ["include", key, wanted] => {
            let tests = selector_predicates(key, wanted)?;
            let chosen = tests.iter().flat_map(|test| found.iter().copied().filter(move |one| test(one)));
            return Ok(Value::Interfaces(chosen.collect()));
        }
        ["exclude", key, wanted] => {
            let tests = selector_predicates(key, wanted)?;
            found.retain(|one| !tests.iter().any(|test| test(one)));
        }
        ["sort", keys] => {
            let orders = keys.split(',').map(parse_sort_key).collect::<Result<Vec<_>, String>>()?;
            sort(&mut found, &orders);
        }
        ["limit", count] => found.truncate(parse_number(count)?),
        ["offset", count] => apply_offset_stage(&mut found, parse_number(count)?)?,
        ["unique", "address"] => found.dedup_by(|one, before| one.to_cidr_string() == before.to_cidr_string()),
        ["unique", "name"] => found.dedup_by(|one, before| one.name == before.name),
        ["attr", key] => return Ok(Value::Text(format_first_address(&found, attribute_formatter(key)?))),
        ["join", key, separator] => return Ok(Value::Text(join(&found, attribute_formatter(key)?, separator))),
        other => {
            return Err(format!(
                "{:?} is not supported in an address expression: use a literal address",
                other.join(" ")
            ));
        }
    }
    Ok(Value::Interfaces(found))
}

/// Drops the first `count` items. If `count` is negative, keeps only the last `-count` items.
fn apply_offset_stage(found: &mut Vec<&Interface>, count: isize) -> Result<(), String> {
    let places = count.unsigned_abs();
    let front = if count < 0 { found.len().checked_sub(places) } else { Some(places) };
    let front = front.filter(|front| *front <= found.len());
    let front = front.ok_or_else(|| format!("offset {count} exceeds the number of addresses ({})", found.len()))?;
    found.drain(..front);
    Ok(())
}

fn parse_number<T: FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word:?} is not a valid number"))
}

/// Formats one attribute of an address.
type AttributeFormatter = fn(&Interface) -> String;

fn attribute_formatter(key: &str) -> Result<AttributeFormatter, String> {
    match key.to_ascii_lowercase().as_str() {
        "address" => Ok(format_address),
        "name" => Ok(|found| found.name.clone()),
        "network" => Ok(|found| network_address(found).to_string()),
        "type" => Ok(|found| if found.address.is_ipv4() { "IPv4".to_owned() } else { "IPv6".to_owned() }),
        _ => Err(format!("unknown attribute {key:?}")),
    }
}

fn format_address(found: &Interface) -> String {
    found.address.to_string()
}

/// The lowest address of the interface's network.
fn network_address(found: &Interface) -> IpAddr {
    let prefix = u32::from(found.prefix);
    match found.address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(32_u32.saturating_sub(prefix)).unwrap_or(0);
            IpAddr::V4(Ipv4Addr::from(u32::from(address) & mask))
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(128_u32.saturating_sub(prefix)).unwrap_or(0);
            IpAddr::V6(Ipv6Addr::from(u128::from(address) & mask))
        }
    }
}

/// Formats the first address, or returns an empty string if there is none.
fn format_first_address(found: &[&Interface], print: AttributeFormatter) -> String {
    found.first().map(|found| print(found)).unwrap_or_default()
}

fn join(found: &[&Interface], print: AttributeFormatter, separator: &str) -> String {
    found.iter().map(|found| print(found)).collect::<Vec<_>>().join(separator)
}

/// Evaluates a go-sockaddr expression against this host's addresses.
///
/// # Errors
/// The expression is invalid or unsupported.
pub fn evaluate_for_this_host(expression: &str) -> Result<String, String> {
    expand(&format!("{{{{ {expression} }}}}"), &super::interfaces::all())
}
