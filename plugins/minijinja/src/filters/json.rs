//! JSON filters, with the spacing, escapes and numbers of Python's `json` module.

use minijinja::value::ValueKind;
use minijinja::{State, Value};

use crate::arguments::{Arguments, Function};
use crate::config::Dialect;
use crate::error::Result;
use crate::python::{descend, items, ordered_pairs, print};

pub const FILTERS: &[Function] = &[
    ("tojson", &["indent"], tojson),
    ("to_json", &["indent", "sort_keys", "ensure_ascii", "separators"], |_, call| {
        Ok(Style::new(call, None, false)?.write(call.input, 0)?.into())
    }),
    ("to_nice_json", &["indent", "sort_keys", "ensure_ascii"], |_, call| {
        let style = Style { comma: ",".into(), ..Style::new(call, Some(4), true)? };
        Ok(style.write(call.input, 0)?.into())
    }),
    ("from_json", &[], |_, call| {
        serde_json::from_str(&call.text()?)
            .map_err(|error| call.error(&format!("invalid JSON at {}:{} of the value", error.line(), error.column())))
    }),
];

/// Jinja2's filter sorts the keys, and its result is safe in HTML.
fn tojson(_: &mut State, call: &Arguments) -> Result {
    let mut style = Style::new(call, None, true)?;
    // minijinja documents `tojson(true)` for indenting by 2.
    if call.dialect == Dialect::Lictor && call.get("indent").is_some_and(|indent| indent.kind() == ValueKind::Bool) {
        (style.indent, style.comma) =
            if call.flag("indent", false) { (Some(2), ",".into()) } else { (None, ", ".into()) };
    }
    Ok(Value::from_safe_string(escape(&style.write(call.input, 0)?, |character| "<>&'".contains(character))))
}

struct Style {
    indent: Option<usize>,
    sort_keys: bool,
    ensure_ascii: bool,
    comma: String,
    colon: String,
}

impl Style {
    fn new(call: &Arguments, indent: Option<usize>, sort_keys: bool) -> Result<Style> {
        let indent = match call.get("indent") {
            Some(given) => (!given.is_none()).then_some(call.size("indent", 0)?),
            None => indent,
        };
        let (comma, colon) = match call.optional("separators").map(items).transpose()?.as_deref() {
            Some([comma, colon]) => (comma.to_string(), colon.to_string()),
            Some(_) => return Err(call.error("separators must be two strings")),
            None => (if indent.is_some() { "," } else { ", " }.into(), ": ".into()),
        };
        let sort_keys = call.flag("sort_keys", sort_keys);
        let ensure_ascii = call.flag("ensure_ascii", true);
        Ok(Style { indent, sort_keys, ensure_ascii, comma, colon })
    }

    fn write(&self, value: &Value, depth: usize) -> Result<String> {
        let nested = |value: &Value| self.write(value, descend(depth)?);
        let entry = |(key, value): &(Value, Value)| {
            let key = if key.as_str().is_some() { nested(key)? } else { self.quote(&nested(key)?) };
            Ok(key + &self.colon + &nested(value)?)
        };
        Ok(match value.kind() {
            ValueKind::None => "null".into(),
            ValueKind::Bool => value.is_true().to_string(),
            ValueKind::Number => print::text(value)?.replace("inf", "Infinity").replace("nan", "NaN"),
            ValueKind::String => self.quote(&print::text(value)?),
            ValueKind::Seq | ValueKind::Iterable => {
                format!("[{}]", self.join(items(value)?.iter().map(nested).collect::<Result<_>>()?, depth))
            }
            ValueKind::Map => {
                let entries = ordered_pairs(value, self.sort_keys)?.iter().map(entry).collect::<Result<_>>()?;
                format!("{{{}}}", self.join(entries, depth))
            }
            _ => return Err(print::unprintable(value)),
        })
    }

    fn join(&self, items: Vec<String>, depth: usize) -> String {
        let Some(indent) = self.indent.filter(|_| !items.is_empty()) else { return items.join(&self.comma) };
        let [inner, outer] = [depth + 1, depth].map(|level| format!("\n{}", " ".repeat(indent * level)));
        format!("{inner}{}{outer}", items.join(&format!("{}{inner}", self.comma)))
    }

    fn quote(&self, text: &str) -> String {
        let quoted = serde_json::to_string(text).expect("every string can be serialized");
        if self.ensure_ascii { escape(&quoted, |character| character > '~') } else { quoted }
    }
}

fn escape(json: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut result = String::with_capacity(json.len());
    for character in json.chars() {
        if needs_escape(character) {
            result.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            result.push(character);
        }
    }
    result
}
