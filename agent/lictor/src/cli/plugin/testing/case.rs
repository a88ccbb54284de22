//! Parses the `test` blocks of a file, and compares a run's result with a test's `expect` block.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use agent_api::definition::{DecodeError, Fields, Source};
use agent_compat::hcl;
use agent_wasm::{CheckOutcome, DirectoryGrant};
use serde_json::Value;

use super::catalog::MockCatalog;
use super::http::MockResponse;
use super::sockets::MockExchange;

/// The maximum value of `runs`.
const RUNS_MAX: u32 = 100;

/// The maximum relative difference between two metric values that count as equal. The tolerance allows for the rounding
/// error of 32-bit floats.
const METRIC_RELATIVE_TOLERANCE: f64 = 1e-6;

const TEST_BLOCK_KEYS: &[&str] =
    &["kind", "config", "runs", "http", "tcp", "udp", "directories", "template", "instance", "keys", "expect"];

/// A result whose error is a message for the test's author.
pub(super) type ParseResult<T> = Result<T, Box<dyn Error>>;

/// One `test` block.
pub(super) struct Case {
    pub(super) name: String,
    /// The kind of plugin to test. If empty, the test uses the first kind that the plugin implements.
    pub(super) kind: String,
    /// A JSON object.
    pub(super) config: String,
    /// How many times the plugin runs. Only the last run is compared with `expect`.
    pub(super) runs: u32,
    pub(super) http: Vec<MockResponse>,
    pub(super) tcp: Vec<MockExchange>,
    pub(super) udp: Vec<MockExchange>,
    pub(super) directories: Vec<DirectoryGrant>,
    pub(super) template: String,
    pub(super) catalog: MockCatalog,
    pub(super) expect: Expectation,
}

/// An `expect` block.
pub(super) struct Expectation {
    status: String,
    /// Text that the output must contain.
    output: String,
    /// Texts that the output must not contain.
    absent: Vec<String>,
    metrics: BTreeMap<String, f64>,
}

/// Parses a file of tests. Relative paths start at `directory`, which must be absolute. The blocks of a fleet
/// directory are ignored.
pub(super) fn parse_file(text: &str, directory: &Path) -> ParseResult<Vec<Case>> {
    let mut document = Value::Object(hcl::parse_keeping_repeated_keys(text)?);
    hcl::key_order::encode_in_written_order(&mut document, text, &["test", "*", "config"]);
    let blocks = parse_block_fields(&document, &["test", "assignment", "site"])?.list("test", "block")?;
    let mut cases = Vec::new();
    for (name, block) in blocks.iter().filter_map(Value::as_object).flatten() {
        cases.push(Case::parse(name, block, directory).map_err(|error| format!("test {name:?}: {error}"))?);
    }
    if cases.is_empty() {
        return Err("the file has no tests: add a block such as test \"NAME\" { ... }".into());
    }
    Ok(cases)
}

/// Returns the fields of `block`. Fails if it has a key that is not in `known`.
pub(super) fn parse_block_fields<'a>(block: &'a Value, known: &[&str]) -> ParseResult<Fields<'a>> {
    Fields::open(block, known, Source::File, "block").map_err(|error| match error {
        DecodeError::UnknownKey(key) => format!("unknown key {key}; valid keys are {}", known.join(", ")).into(),
        other => other.into(),
    })
}

/// Parses all blocks of the type `key`.
pub(super) fn parse_blocks<T>(
    fields: &Fields<'_>,
    key: &str,
    parse: fn(&Value) -> ParseResult<T>,
) -> ParseResult<Vec<T>> {
    let blocks = fields.list(key, "block")?.iter();
    blocks.map(|block| parse(block).map_err(|error| format!("{key}: {error}").into())).collect()
}

/// Reads a string that must not be empty.
pub(super) fn required_string(fields: &Fields<'_>, key: &str) -> ParseResult<String> {
    Some(fields.string(key)?).filter(|text| !text.is_empty()).ok_or_else(|| format!("{key} is missing").into())
}

impl Case {
    pub(super) fn config_value(&self) -> Value {
        serde_json::from_str(&self.config).unwrap_or_default()
    }

    fn parse(name: &str, block: &Value, directory: &Path) -> ParseResult<Case> {
        let fields = parse_block_fields(block, TEST_BLOCK_KEYS)?;
        let runs = if fields.get("runs").is_some() { fields.count("runs")? } else { 1 };
        if !(1..=RUNS_MAX).contains(&runs) {
            return Err(format!("runs must be 1 to {RUNS_MAX}").into());
        }
        let config = match fields.get("config") {
            Some(Value::String(json)) => json.clone(),
            _ => Value::from_iter(fields.map("config", "object")?.map(|(key, value)| (key, value.clone()))).to_string(),
        };
        let mount = |(guest, host): (String, String)| DirectoryGrant { host: directory.join(host), guest };
        let expect = Expectation::parse(fields.get("expect").unwrap_or(&Value::Null));
        Ok(Case {
            name: name.to_owned(),
            kind: fields.string("kind")?,
            config,
            runs,
            http: parse_blocks(&fields, "http", MockResponse::parse)?,
            tcp: parse_blocks(&fields, "tcp", MockExchange::parse)?,
            udp: parse_blocks(&fields, "udp", MockExchange::parse)?,
            directories: fields.string_map("directories")?.into_iter().map(mount).collect(),
            template: fields.string("template")?,
            catalog: MockCatalog::parse(&fields)?,
            expect: expect.map_err(|error| format!("expect: {error}"))?,
        })
    }
}

impl Expectation {
    fn parse(block: &Value) -> ParseResult<Expectation> {
        let fields = parse_block_fields(block, &["status", "output", "absent", "metrics"])?;
        let status = fields.string("status")?;
        if !["passing", "warning", "critical"].contains(&status.as_str()) {
            return Err("status must be \"passing\", \"warning\" or \"critical\"".into());
        }
        let mut metrics = BTreeMap::new();
        for (name, value) in fields.map("metrics", "object")? {
            metrics.insert(name.clone(), value.as_f64().ok_or_else(|| format!("metrics.{name} must be a number"))?);
        }
        let absent = match fields.get("absent") {
            Some(Value::String(text)) => vec![text.clone()],
            _ => fields.strings("absent")?,
        };
        Ok(Expectation { status, output: fields.string("output")?, absent, metrics })
    }

    /// Returns a sentence for each difference between the outcome and this expectation.
    pub(super) fn differences(&self, outcome: &CheckOutcome) -> Vec<String> {
        let mut found = outcome.metric_errors.clone();
        if outcome.status.as_str() != self.status {
            found.push(format!("The status is {}, not {}.", outcome.status.as_str(), self.status));
        }
        if !outcome.output.contains(&self.output) {
            found.push(format!("The output does not contain {:?}.", self.output));
        }
        let present = self.absent.iter().filter(|text| outcome.output.contains(*text));
        found.extend(present.map(|text| format!("The output contains {text:?}, which must be absent.")));
        for (name, expected) in &self.metrics {
            let series = outcome.metrics.iter().filter(|metric| metric.name == *name);
            let values: Vec<f64> = series.map(|metric| metric.value).collect();
            if values.is_empty() {
                found.push(format!("The metric {name} is missing."));
            } else if !values.iter().any(|value| (value - expected).abs() <= expected.abs() * METRIC_RELATIVE_TOLERANCE)
            {
                let values: Vec<String> = values.iter().map(f64::to_string).collect();
                found.push(format!("The metric {name} is {}, not {expected}.", values.join(" and ")));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_blocks_are_returned_in_file_order() {
        let text = r#"test "b" { expect { status = "passing" } } test "a" { expect { status = "warning" } }"#;
        let names: Vec<_> = parse_file(text, Path::new("/")).unwrap().into_iter().map(|case| case.name).collect();
        assert_eq!(names, ["b", "a"]);
    }

    #[test]
    fn a_parse_error_includes_the_test_name_and_the_invalid_key() {
        for (body, message) in [
            ("", "expect: status must be"),
            ("expct {}", "unknown key expct; valid keys are kind, "),
            ("runs = 0", "runs must be 1 to 100"),
            ("http { body = \"a\" }", "http: url is missing"),
            ("http { url = \"ups/a\" }", "http: url must start with"),
            ("http { url = \"http://ups\" status = 7 }", "http: status must be"),
            ("tcp { address = \"a:1\" response_hex = \"0g\" }", "tcp: response_hex must consist of"),
            ("udp { address = \"a\" }", "udp: address must have the form"),
            ("instance { service = \"a\" port = 70000 }", "instance: port must be"),
            ("expect { status = \"passing\" metrics { a = \"1\" } }", "expect: metrics.a must be a number"),
        ] {
            let error = parse_file(&format!("test \"t\" {{ {body} }}"), Path::new("/")).err().unwrap().to_string();
            assert!(error.starts_with(&format!("test \"t\": {message}")), "{error}");
        }
    }

    #[test]
    fn a_file_without_tests_is_an_error() {
        assert!(parse_file("# nothing", Path::new("/")).is_err());
    }
}
