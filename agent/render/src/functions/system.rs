//! Functions that use the host's environment, clock, commands and addresses.

use agent_compat::go::{StrconvError, format_time, strconv_error};

use super::{ANY_ARGUMENT_COUNT, FileToWrite, Function, RenderScope, function, variadic_function};
use crate::language::Value;
use crate::secrecy::is_secret_name;

/// The default layout of `timestamp`: RFC 3339.
const RFC_3339: &str = "2006-01-02T15:04:05Z07:00";

pub const FUNCTIONS: &[Function] = &[
    function("env", 1, |scope, given| Ok(Value::from(scope.read_variable(&given.text(0)?).unwrap_or_default()))),
    function("envOrDefault", 2, |scope, given| {
        let otherwise = given.text(1)?;
        Ok(Value::from(scope.read_variable(&given.text(0)?).unwrap_or_else(|| otherwise.into_owned())))
    }),
    function("mustEnv", 1, |scope, given| {
        let name = given.text(0)?;
        match scope.read_variable(&name).filter(|value| !value.is_empty()) {
            Some(value) => Ok(Value::from(value)),
            None => Err(format!("required environment variable {name} is empty").into()),
        }
    }),
    variadic_function("plugin", 1, ANY_ARGUMENT_COUNT, |scope, given| {
        let mut words = given.strings_starting_at(0)?;
        let program = words.remove(0);
        if program.is_empty() {
            return Ok(Value::from(""));
        }
        let arguments: Vec<String> =
            words.iter().map(|word| word.trim().to_owned()).filter(|word| !word.is_empty()).collect();
        // Do not run the program while dependencies are missing, because its arguments would be incomplete.
        if !scope.rendering.missing.is_empty() {
            return Ok(Value::from(""));
        }
        let printed = scope.host.plugin(&program, &arguments)?;
        Ok(Value::from(printed.trim_ascii()))
    }),
    variadic_function("sockaddr", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        Ok(Value::from(scope.host.addresses(&given.strings_starting_at(0)?.join(" "))?))
    }),
    variadic_function("timestamp", 0, 1, |scope, given| {
        let now = scope.host.now_ms();
        if given.count() == 0 {
            return Ok(Value::from(format_time(now, RFC_3339)));
        }
        Ok(Value::from(match &*given.text(0)? {
            "unix" => now.div_euclid(1_000).to_string(),
            layout => format_time(now, layout),
        }))
    }),
    variadic_function("writeToFile", 5, 6, |scope, given| {
        let mode = given.text(3)?;
        let mode =
            u32::from_str_radix(&mode, 8).map_err(|_| strconv_error("ParseUint", &mode, StrconvError::Syntax))?;
        let last = given.count() - 1;
        let flags = if last == 5 { given.text(4)?.into_owned() } else { String::new() };
        let mut text = given.bytes(last)?.bytes().to_vec();
        if flags.contains("newline") {
            text.push(b'\n');
        }
        scope.rendering.files.push(FileToWrite {
            path: given.text(0)?.into_owned(),
            user: given.text(1)?.into_owned(),
            group: given.text(2)?.into_owned(),
            mode: Some(mode),
            appends: flags.contains("append"),
            text,
        });
        Ok(Value::from(""))
    }),
];

impl RenderScope<'_> {
    pub(super) fn read_variable(&mut self, name: &str) -> Option<String> {
        self.rendering.uses_secrets |= is_secret_name(name);
        self.host.variable(name)
    }
}
