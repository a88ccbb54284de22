//! Ansible's filters for booleans, numbers, strings and paths.

use base64::prelude::{BASE64_STANDARD, Engine};
use minijinja::value::ValueKind;
use minijinja::{State, Value};
use sha2::Digest;

use crate::arguments::{Arguments, Function};
use crate::config::Dialect;
use crate::error::{Result, fatal, invalid_quoting};
use crate::python::{self, print, strings};

pub const FILTERS: &[Function] = &[
    ("bool", &[], boolean),
    ("ternary", &["true_val", "false_val", "none_val"], ternary),
    ("mandatory", &["msg"], mandatory),
    ("type_debug", &[], type_debug),
    ("split", &["sep", "maxsplit"], strings::split),
    ("quote", &[], quote),
    (
        "comment",
        &["style", "decoration", "beginning", "end", "prefix", "postfix", "prefix_count", "postfix_count"],
        comment,
    ),
    ("b64encode", &[], |_, call| Ok(BASE64_STANDARD.encode(&*call.text()?).into())),
    ("b64decode", &[], b64decode),
    ("hash", &["hashtype"], |_, call| hash(call, call.string_or("hashtype", "sha1")?)),
    ("checksum", &[], |_, call| hash(call, "sha1")),
    ("sha1", &[], |_, call| hash(call, "sha1")),
    ("md5", &[], |_, call| hash(call, "md5")),
    ("basename", &[], |_, call| Ok(split_path(&call.text()?).1.into())),
    ("dirname", &[], dirname),
    ("splitext", &[], splitext),
    ("path_join", &[], path_join),
    ("pow", &["y"], |_, call| {
        Ok(f64::try_from(call.input.clone())?.powf(call.required("y")?.clone().try_into()?).into())
    }),
];

fn boolean(_: &mut State, call: &Arguments) -> Result {
    let word = call.input.as_str().unwrap_or_default().to_ascii_lowercase();
    let is_true = ["yes", "on", "true", "1"].contains(&&*word) || [true.into(), 1.into()].contains(call.input);
    let is_false = ["no", "off", "false", "0"].contains(&word.trim()) || !call.input.is_true();
    match call.dialect {
        Dialect::Ansible if call.input.is_none() => Ok(().into()),
        // Any other value is false in Ansible and true in minijinja.
        Dialect::Lictor => Ok((!is_false).into()),
        Dialect::Ansible | Dialect::Jinja2 => Ok(is_true.into()),
    }
}

fn ternary(state: &mut State, call: &Arguments) -> Result {
    python::require_defined(state, call.input)?;
    match call.optional("none_val") {
        Some(value) if call.input.is_none() => Ok(value.clone()),
        _ => call.required(if call.input.is_true() { "true_val" } else { "false_val" }).cloned(),
    }
}

fn mandatory(state: &mut State, call: &Arguments) -> Result {
    if let Some(message) = call.get("msg").and_then(Value::as_str).filter(|_| call.input.is_undefined()) {
        return Err(invalid_quoting(format!("a mandatory value is undefined: {message}"), &[message]));
    }
    python::require_defined(state, call.input).map(|()| call.input.clone()).map_err(fatal)
}

fn type_debug(_: &mut State, call: &Arguments) -> Result {
    Ok(Value::from(match call.input.kind() {
        ValueKind::None => "NoneType",
        ValueKind::Bool => "bool",
        ValueKind::Number if call.input.is_integer() => "int",
        ValueKind::Number => "float",
        ValueKind::String => "str",
        ValueKind::Seq if call.text()?.starts_with('(') => "tuple",
        ValueKind::Seq | ValueKind::Iterable => "list",
        ValueKind::Map => "dict",
        _ => return Err(call.error("the value is undefined, or has no equivalent in Python")),
    }))
}

fn quote(_: &mut State, call: &Arguments) -> Result {
    let text = if call.input.is_none() { "".into() } else { call.text()? };
    let is_plain =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_@%+=:,./-".contains(&byte));
    Ok(if is_plain { text.into() } else { format!("'{}'", text.replace('\'', r#"'"'"'"#)).into() })
}

fn comment(_: &mut State, call: &Arguments) -> Result {
    let (beginning, marker, end) = match call.string_or("style", "plain")? {
        "plain" => ("", "# ", ""),
        "erlang" => ("", "% ", ""),
        "c" => ("", "// ", ""),
        "cblock" => ("/*", " * ", " */"),
        "xml" => ("<!--", " - ", "-->"),
        _ => return Err(call.error("style must be plain, erlang, c, cblock or xml")),
    };
    let marker = call.string_or("decoration", marker)?;
    let bare_marker = marker.trim_end();
    let body = format!("{marker}{}", call.text()?.replace('\n', &format!("\n{marker}")));
    let body = body.replace(&format!("{marker}\n"), &format!("{bare_marker}\n"));
    let optional_line = |name, default| call.string_or(name, default).map(|line| (!line.is_empty()).then_some(line));
    let mut lines = Vec::from_iter(optional_line("beginning", beginning)?);
    if let Some(prefix) = optional_line("prefix", bare_marker)? {
        lines.extend(vec![if prefix == "\n" { "" } else { prefix }; call.size("prefix_count", 1)?]);
    }
    lines.push(&body);
    lines.extend(vec![call.string_or("postfix", bare_marker)?; call.size("postfix_count", 1)?]);
    lines.extend(optional_line("end", end)?);
    Ok(lines.join("\n").into())
}

fn b64decode(_: &mut State, call: &Arguments) -> Result {
    let bytes = BASE64_STANDARD.decode(call.text()?.replace(char::is_whitespace, "")).ok();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    Ok(text.ok_or_else(|| call.error("the value is not UTF-8 text in Base64"))?.into())
}

fn hash(call: &Arguments, algorithm: &str) -> Result {
    let text = &*call.text()?;
    let digest = match algorithm {
        "md5" => md5::Md5::digest(text).to_vec(),
        "sha1" => sha1::Sha1::digest(text).to_vec(),
        "sha256" => sha2::Sha256::digest(text).to_vec(),
        "sha512" => sha2::Sha512::digest(text).to_vec(),
        _ => return Err(call.error("hashtype must be md5, sha1, sha256 or sha512")),
    };
    Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into())
}

fn split_path(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

fn dirname(_: &mut State, call: &Arguments) -> Result {
    let path = call.text()?;
    let directory = split_path(&path).0;
    Ok(Some(directory.trim_end_matches('/')).filter(|trimmed| !trimmed.is_empty()).unwrap_or(directory).into())
}

fn splitext(_: &mut State, call: &Arguments) -> Result {
    let path = call.text()?;
    let name = split_path(&path).1.trim_start_matches('.');
    Ok(path.split_at(path.len() - name.rfind('.').map_or(0, |dot| name.len() - dot)).into())
}

fn path_join(state: &mut State, call: &Arguments) -> Result {
    if call.input.as_str().is_some() {
        return Ok(call.input.clone());
    }
    let mut path = std::path::PathBuf::new();
    for part in call.items()? {
        python::require_defined(state, &part)?;
        path.push(&*print::text(&part)?);
    }
    Ok(path.to_string_lossy().into())
}
