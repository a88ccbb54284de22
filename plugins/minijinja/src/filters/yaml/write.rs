//! Writes a value as a YAML document.

use libyaml_safer::{Emitter, Encoding, Event, MappingStyle, ScalarStyle, SequenceStyle};
use minijinja::Value;
use minijinja::value::ValueKind;

use super::scalar;
use crate::arguments::Arguments;
use crate::error::{Result, invalid};
use crate::python::{descend, is_list, is_map, items, ordered_pairs, print};

/// `indent` and `flow` are the defaults of the filter's arguments.
pub fn document(call: &Arguments, indent: i64, flow: Option<bool>) -> Result {
    let mut output = Vec::new();
    let mut emitter = Emitter::new();
    emitter.set_output_string(&mut output);
    emitter.set_unicode(true);
    emitter.set_indent(call.size("indent", indent)? as i32);
    emitter.set_width(call.integer("width", 80)?.try_into().unwrap_or(i32::MAX));
    let flow = call.optional("default_flow_style").map(Value::is_true).or(flow);
    let mut writer = Writer { emitter, flow, sort_keys: call.flag("sort_keys", true) };
    writer.emit(Event::stream_start(Encoding::Utf8))?;
    writer.emit(Event::document_start(None, &[], !call.flag("explicit_start", false)))?;
    writer.write(call.input, 0)?;
    writer.emit(Event::document_end(!call.flag("explicit_end", false)))?;
    writer.emit(Event::stream_end())?;
    Ok(String::from_utf8_lossy(&output).into())
}

struct Writer<'a> {
    emitter: Emitter<'a>,
    /// Whether lists and maps are written in brackets. With `None`, only the innermost are.
    flow: Option<bool>,
    sort_keys: bool,
}

impl Writer<'_> {
    fn write(&mut self, value: &Value, depth: usize) -> Result<()> {
        let children = if is_map(value) {
            ordered_pairs(value, self.sort_keys)?.into_iter().flat_map(<[Value; 2]>::from).collect()
        } else if is_list(value) {
            items(value)?
        } else {
            return self.emit(scalar_event(value)?);
        };
        let flow = self.flow.unwrap_or_else(|| children.iter().all(|child| child.as_object().is_none()));
        let (start, end) = if is_map(value) {
            let style = if flow { MappingStyle::Flow } else { MappingStyle::Block };
            (Event::mapping_start(None, None, true, style), Event::mapping_end())
        } else {
            let style = if flow { SequenceStyle::Flow } else { SequenceStyle::Block };
            (Event::sequence_start(None, None, true, style), Event::sequence_end())
        };
        self.emit(start)?;
        children.iter().try_for_each(|child| self.write(child, descend(depth)?))?;
        self.emit(end)
    }

    fn emit(&mut self, event: Event) -> Result<()> {
        self.emitter.emit(event).map_err(|_| invalid("the value cannot be written as YAML"))
    }
}

fn scalar_event(value: &Value) -> Result<Event> {
    let text = print::text(value)?;
    let text = match value.kind() {
        ValueKind::None => "null".into(),
        ValueKind::Bool => text.to_ascii_lowercase(),
        // Every float needs a dot.
        ValueKind::Number if !text.contains('.') => {
            text.replace('e', ".0e").replace("inf", ".inf").replace("nan", ".nan")
        }
        ValueKind::Number | ValueKind::String => text.into_owned(),
        _ => return Err(print::unprintable(value)),
    };
    // libyaml escapes these characters, and its port does not.
    if text.chars().any(|character| character > '\u{ffff}') {
        return Err(invalid("characters above U+FFFF, such as emoji, are not supported in YAML: use to_json"));
    }
    let may_omit_quotes = value.as_str().is_none() || scalar::resolve(&text).is_some_and(|read| read == *value);
    Ok(Event::scalar(None, None, &text, may_omit_quotes, true, ScalarStyle::Plain))
}
