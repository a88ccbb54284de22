//! The Jinja2 filters that minijinja lacks, or whose arguments or results differ there.

use minijinja::value::{Kwargs, Rest, StringInput, ValueOrKwargs};
use minijinja::{AutoEscape, State, Value, filters};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::missing;
use crate::arguments::{Arguments, Function};
use crate::config::Dialect;
use crate::error::Result;
use crate::python::{self, print, strings};

pub const FILTERS: &[Function] = &[
    ("default", &["default_value", "boolean"], default),
    ("d", &["default_value", "boolean"], default),
    ("string", &[], |_, call| Ok(keep_safety(call, call.text()?.into()))),
    ("safe", &[], |_, call| Ok(Value::from_safe_string(call.text()?.into()))),
    ("lower", &[], |_, call| Ok(keep_safety(call, call.text()?.to_lowercase()))),
    ("upper", &[], |_, call| Ok(keep_safety(call, call.text()?.to_uppercase()))),
    ("trim", &["chars"], trim),
    ("replace", &["old", "new", "count"], replace),
    ("escape", &[], escape),
    ("e", &[], escape),
    ("forceescape", &[], |_, call| print::html(call.input).map(Value::from_safe_string)),
    ("center", &["width"], strings::center),
    ("indent", &["width", "first", "blank"], indent),
    ("truncate", &["length", "killwords", "end", "leeway"], truncate),
    ("join", &["d", "attribute"], join),
    ("urlencode", &[], urlencode),
    ("pprint", &[], pprint),
    ("int", &["default", "base"], int),
    ("float", &["default"], |state, call| {
        to_number(call, 0.0.into(), |input| filters::float(state, input, None, call.keywords()))
    }),
    ("round", &["precision", "method"], round),
    ("sort", &["reverse", "case_sensitive", "attribute"], |state, call| {
        filters::sort(state, call.input.clone(), call.keywords())
    }),
    ("dictsort", &["case_sensitive", "by", "reverse"], |_, call| filters::dictsort(call.input, call.keywords())),
];

const URL_RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'.').remove(b'-').remove(b'~');

/// minijinja's `map` does not forward keyword arguments to the filter.
pub fn map(state: &mut State, input: Value, values: Rest<ValueOrKwargs>) -> Result<Vec<Value>> {
    let Some(name) = values.first().and_then(|name| name.to_str()) else { return filters::map(state, input, values) };
    python::require_defined(state, &input)?;
    let mut values = values.into_values();
    let apply = |item| {
        values[0] = item;
        state.apply_filter(name.trim_start_matches("ansible.builtin."), &values)
    };
    python::items(&input)?.into_iter().map(apply).collect()
}

/// minijinja's `format` prints undefined arguments as empty strings.
pub fn format(state: &mut State, dialect: Dialect, values: &[Value]) -> Result {
    let values = values.iter().map(|it| missing::fill(dialect, "format", it)).collect::<Result<Vec<_>>>()?;
    values.iter().try_for_each(|value| python::require_defined(state, value))?;
    Value::from_function(filters::format).call(state, &values)
}

fn default(_: &mut State, call: &Arguments) -> Result {
    let is_missing = call.input.is_undefined() || (call.flag("boolean", false) && !call.input.is_true());
    Ok(if is_missing { call.get("default_value").cloned().unwrap_or("".into()) } else { call.input.clone() })
}

fn escape(_: &mut State, call: &Arguments) -> Result {
    if call.input.is_safe() { Ok(call.input.clone()) } else { print::html(call.input).map(Value::from_safe_string) }
}

fn trim(_: &mut State, call: &Arguments) -> Result {
    let set = call.optional("chars").map(print::text).transpose()?;
    let is_trimmed = |character: char| set.as_ref().map_or(character.is_whitespace(), |set| set.contains(character));
    Ok(keep_safety(call, call.text()?.trim_matches(is_trimmed).into()))
}

fn replace(state: &mut State, call: &Arguments) -> Result {
    let values = [call.input, call.required("old")?, call.required("new")?];
    let is_markup = matches!(state.auto_escape(), AutoEscape::Html) && values.iter().any(|value| value.is_safe());
    let to_text =
        |value: &Value| if is_markup && !value.is_safe() { print::html(value) } else { Ok(print::text(value)?.into()) };
    let count = call.integer("count", -1)?.try_into().unwrap_or(usize::MAX);
    let result = to_text(call.input)?.replacen(&*print::text(values[1])?, &to_text(values[2])?, count);
    Ok(if is_markup { Value::from_safe_string(result) } else { result.into() })
}

fn indent(_: &mut State, call: &Arguments) -> Result {
    let prefix = match call.get("width").and_then(Value::as_str) {
        Some(prefix) => prefix.to_owned(),
        None => " ".repeat(call.size("width", 4)?),
    };
    let first = call.flag("first", false);
    let blank = call.flag("blank", false);
    let mut result = String::new();
    for (index, line) in strings::lines(&(call.text()? + "\n"), false).into_iter().enumerate() {
        let is_indented = if index == 0 { first } else { blank || !line.is_empty() };
        result.extend([if is_indented { &prefix } else { "" }, line, "\n"]);
    }
    result.pop();
    Ok(keep_safety(call, result))
}

fn truncate(_: &mut State, call: &Arguments) -> Result {
    let text = call.input.as_str().ok_or_else(|| call.error("the value must be a string"))?;
    let length = call.size("length", 255)?;
    let end = call.string_or("end", "...")?;
    let kept = length.checked_sub(end.chars().count()).ok_or_else(|| call.error("end is longer than length"))?;
    if text.chars().count() <= length + call.size("leeway", 5)? {
        return Ok(call.input.clone());
    }
    let kept: String = text.chars().take(kept).collect();
    let cut = kept.rfind(' ').filter(|_| !call.flag("killwords", false)).unwrap_or(kept.len());
    Ok([&kept[..cut], end].concat().into())
}

fn join(state: &mut State, call: &Arguments) -> Result {
    let mut input = call.input.clone();
    if let Some(attribute) = call.optional("attribute") {
        input = state.apply_filter("map", &[input, Kwargs::from_iter([("attribute", attribute.clone())]).into()])?;
    }
    let items = python::items(&input)?;
    let separator = call.get("d").cloned().unwrap_or("".into());
    if matches!(state.auto_escape(), AutoEscape::None) {
        return strings::join(state, &items, &print::text(&separator)?);
    }
    let separator = StringInput::new(state, &separator)?;
    filters::join(state, &input, Some(separator), None, Kwargs::from_iter::<[(&str, Value); 0]>([]))
}

fn urlencode(_: &mut State, call: &Arguments) -> Result {
    let encode = |value: &Value| print::text(value).map(|text| utf8_percent_encode(&text, URL_RESERVED).to_string());
    if call.input.as_object().is_none() {
        return Ok(encode(call.input)?.replace("%2F", "/").into());
    }
    let field = |(key, value): &_| Ok(format!("{}={}", encode(key)?, encode(value)?).replace("%20", "+"));
    Ok(python::entries(call.input)?.iter().map(field).collect::<Result<Vec<_>>>()?.join("&").into())
}

fn pprint(_: &mut State, call: &Arguments) -> Result {
    match print::repr(call.input, true, 0)? {
        text if text.chars().count() <= 80 => Ok(text.into()),
        _ if call.dialect == Dialect::Lictor => Ok(format!("{:#?}", call.input).into()),
        _ => Err(call.error("values longer than 80 characters are not supported: use to_nice_json")),
    }
}

fn int(state: &mut State, call: &Arguments) -> Result {
    to_number(call, 0.into(), |input| match input.to_string().parse::<f64>() {
        // minijinja converts the words `nan` and `infinity` to integers.
        Ok(number) if !number.is_finite() && call.get("base").is_none() => Err(call.error("the value is not finite")),
        _ => filters::int(state, input, None, None, call.keywords()),
    })
}

fn to_number(call: &Arguments, zero: Value, convert: impl Fn(&Value) -> Result) -> Result {
    let input = call.input.as_str().map_or(call.input.clone(), |text| {
        let groups: Vec<_> = text.trim().split('_').collect();
        if groups.contains(&"") { text.into() } else { groups.concat().into() }
    });
    if let Some(default) = call.get("default").filter(|_| input.is_none()) {
        return Ok(default.clone());
    }
    convert(&input).or_else(|_| match call.get("default") {
        Some(default) => Ok(default.clone()),
        None if call.dialect == Dialect::Lictor => {
            Err(call.error("the value is not a number, and no default was given"))
        }
        None => Ok(zero),
    })
}

/// Rounding up or down always returns a float.
fn round(_: &mut State, call: &Arguments) -> Result {
    let rounded = filters::round(call.input.clone(), None, None, call.keywords())?;
    if call.string_or("method", "common")? == "common" { Ok(rounded) } else { Ok(f64::try_from(rounded)?.into()) }
}

fn keep_safety(call: &Arguments, text: String) -> Value {
    if call.input.is_safe() { Value::from_safe_string(text) } else { text.into() }
}
