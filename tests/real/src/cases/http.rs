//! Recorded HTTP test cases. Each case, called a story, is a sequence of requests with their expected responses.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Instant;

use serde_json::Value;

use crate::agent::AGENT_TIMEOUT;
use crate::http::Response;

/// One request in a recorded sequence of HTTP requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The method.
    pub method: String,
    /// The path with its query, as sent.
    pub path: String,
    /// The body.
    pub body: Vec<u8>,
}

/// Sends the requests recorded in `file` through `send`, and returns the differences from the recorded responses.
///
/// # Panics
/// If the file is not a valid recording.
pub async fn replay(file: &Path, mut send: impl AsyncFnMut(Request) -> Response) -> Vec<String> {
    let text = fs::read(file).expect("the story is readable");
    let story: Value = serde_json::from_slice(&text).expect("a story is JSON");
    let mut kept = BTreeMap::new();
    let mut differences = Vec::new();
    for (number, step) in story["steps"].as_array().expect("a story has steps").iter().enumerate() {
        // A step with `eventually` reads something that the agent updates in the background.
        let deadline = step.get("eventually").map(|_| Instant::now() + AGENT_TIMEOUT);
        let compared = loop {
            let response = send(build_step_request(step, &kept)).await;
            let compared = compare(step, &response, &mut kept);
            if compared.is_ok() || deadline.is_none_or(|deadline| Instant::now() >= deadline) {
                break compared;
            }
        };
        if let Err(difference) = compared {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            differences.push(format!("{name}: step {number}: {step}\n  but {difference}"));
        }
    }
    differences
}

/// Values captured by earlier steps, by name.
type Captures = BTreeMap<String, String>;

fn expand_captures(text: &str, kept: &Captures) -> String {
    kept.iter().fold(text.to_owned(), |text, (name, value)| text.replace(&format!("${{{name}}}"), value))
}

fn build_step_request(step: &Value, kept: &Captures) -> Request {
    let (method, path) = step["do"].as_str().and_then(|act| act.split_once(' ')).expect("a method and a path");
    let body = match (step.get("body"), step.get("text")) {
        (Some(json), _) => json.to_string(),
        (None, Some(text)) => text.as_str().expect("a text is a string").to_owned(),
        (None, None) => String::new(),
    };
    Request {
        method: method.to_owned(),
        path: expand_captures(path, kept),
        body: expand_captures(&body, kept).into_bytes(),
    }
}

/// Compares a response with the step's recorded response, and captures the values that later steps need.
fn compare(step: &Value, response: &Response, kept: &mut Captures) -> Result<(), String> {
    let text = response.text();
    if step["status"] != response.status {
        return Err(format!("status {} with {text:?}", response.status));
    }
    for (name, expected) in expected_headers(step) {
        let got = response.header(&name);
        if got.is_none() || (expected != "*" && got != Some(expected.as_str())) {
            return Err(format!("header {name} is {got:?}"));
        }
    }
    if let Some(expected) = step["says"].as_str()
        && !super::is_explained_denial(expected, &text)
        && normalize_cycle_order(&expand_captures(expected, kept)) != normalize_cycle_order(text.trim_end_matches('\n'))
    {
        return Err(format!("body {text:?}"));
    }
    let Some(expected) = step.get("answers") else { return Ok(()) };
    let got: Value = serde_json::from_str(&text).map_err(|error| format!("{error} in {text:?}"))?;
    if !matches(expected, &got, kept) {
        return Err(format!("body {got}"));
    }
    for (name, pointer) in step["keep"].as_object().into_iter().flatten() {
        let value = match pointer.as_str().and_then(|pointer| got.pointer(pointer)) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            _ => return Err(format!("no {pointer} in {got}")),
        };
        kept.insert(name.clone(), value);
    }
    Ok(())
}

/// Rotates a trailing cycle such as `[b -> a -> b]` to start at its smallest member. Consul starts at a random member.
fn normalize_cycle_order(message: &str) -> String {
    let Some((prefix, cycle)) = message.strip_suffix(']').and_then(|rest| rest.rsplit_once('[')) else {
        return message.to_owned();
    };
    let mut members: Vec<&str> = cycle.split(" -> ").collect();
    if members.len() > 2 && members.first() == members.last() {
        members.pop();
        let smallest = (0..members.len()).min_by_key(|index| members[*index]).unwrap_or(0);
        members.rotate_left(smallest);
        members.push(members[0]);
    }
    format!("{prefix}[{}]", members.join(" -> "))
}

/// Returns the headers that a step expects, including those implied by its other fields.
fn expected_headers(step: &Value) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::new();
    let mut expect = |name: &str, value: &str| drop(headers.insert(name.to_owned(), value.to_owned()));
    if step.get("answers").is_some() {
        expect("content-type", "application/json");
    } else if step["says"].as_str().is_some_and(|text| !text.is_empty()) {
        expect("content-type", "text/plain; charset=utf-8");
    }
    if step["indexed"] == true {
        expect("x-consul-index", "*");
        expect("x-consul-knownleader", "true");
        expect("x-consul-lastcontact", "0");
    }
    for (name, value) in step["headers"].as_object().into_iter().flatten() {
        expect(name, value.as_str().expect("a header is text"));
    }
    headers
}

/// Compares JSON values. In `expected`, `"*"` matches anything, `${name}` expands to a captured value, and a field is
/// optional if its name ends in `?`.
fn matches(expected: &Value, got: &Value, kept: &Captures) -> bool {
    match (expected, got) {
        (Value::String(any), _) if any == "*" => true,
        (Value::String(text), _) => got.as_str() == Some(&expand_captures(text, kept)),
        (Value::Array(expected), Value::Array(got)) => {
            let has_optional_items = got.len() == expected.len();
            let present = expected.iter().filter(|item| has_optional_items || item.get("?").is_none());
            let expected: Vec<&Value> = present.map(|item| item.get("?").unwrap_or(item)).collect();
            expected.len() == got.len() && expected.iter().zip(got).all(|(expected, got)| matches(expected, got, kept))
        }
        (Value::Object(expected), Value::Object(got)) => {
            let same = |(name, expected): (&String, &Value)| match name.strip_suffix('?') {
                Some(name) => got.get(name).is_none_or(|got| matches(expected, got, kept)),
                None => got.get(name).is_some_and(|got| matches(expected, got, kept)),
            };
            let is_expected = |name: &String| expected.contains_key(name) || expected.contains_key(&format!("{name}?"));
            expected.iter().all(same) && got.keys().all(is_expected)
        }
        _ => expected == got,
    }
}
