//! Exposes Rust functions to scripts, and converts their JavaScript arguments to Rust values.
//!
//! The conversions are stricter than JavaScript's own. For example, if a field is missing from a device's response, the
//! check must fail instead of converting the missing value to `0` or the string `undefined`.

use std::time::Duration;

use findings::to_printable_line;
use lictor_plugin::{Error, Result, anyhow, bail, explain};
use rquickjs::function::Rest;
use rquickjs::{Coerced, Ctx, Exception, Function, IntoJs, Object, TypedArray, Value};

use crate::redact::redact_urls;

/// The default timeout of network operations. It is shorter than the default of `limits.wall`, so that a timeout is
/// reported as a script error with a line number.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of bytes that one call can read from an HTTP response, a file or a socket.
pub const READ_BYTES_MAX: usize = 1 << 20;

/// The Rust implementation of a function that scripts can call. It is boxed so that `define_boxed_function` is not
/// generic, and is therefore compiled only once.
type NativeFunction<'js> = Box<dyn Fn(&Call<'js>) -> Result<Value<'js>> + 'js>;

/// Adds a function to an object. An error in `body` is thrown as a JavaScript `Error`.
pub fn define_function<'js, T: IntoJs<'js>>(
    object: &Object<'js>,
    name: &'static str,
    body: impl Fn(&Call<'js>) -> Result<T> + 'js,
) -> Result<()> {
    define_boxed_function(object, name, Box::new(move |call| Ok(body(call)?.into_js(&call.js)?)))
}

fn define_boxed_function<'js>(object: &Object<'js>, name: &'static str, body: NativeFunction<'js>) -> Result<()> {
    let function = Function::new(object.ctx().clone(), move |js: Ctx<'js>, Rest(arguments): Rest<Value<'js>>| {
        let call = Call { js, function: name, arguments };
        body(&call).map_err(|error| match error.downcast_ref() {
            Some(rquickjs::Error::Exception) => rquickjs::Error::Exception,
            _ => Exception::throw_message(&call.js, &redact_urls(&explain(&error))),
        })
    })?;
    Ok(object.set(name, function)?)
}

/// Adds an empty object, such as `http`, to `parent` and returns it.
pub fn define_namespace<'js>(parent: &Object<'js>, name: &str) -> Result<Object<'js>> {
    let namespace = Object::new(parent.ctx().clone())?;
    parent.set(name, namespace.clone())?;
    Ok(namespace)
}

/// A script's call to a Rust function, with its arguments.
pub struct Call<'js> {
    pub js: Ctx<'js>,
    function: &'static str,
    arguments: Vec<Value<'js>>,
}

impl<'js> Call<'js> {
    /// Returns the argument at `position`, or `undefined` if the script omitted it. `name` identifies the argument in
    /// error messages.
    pub fn argument(&self, position: usize, name: &str) -> Argument<'js> {
        let value = self.arguments.get(position).cloned().unwrap_or_else(|| Value::new_undefined(self.js.clone()));
        Argument { value, name: format!("{}(): {name}", self.function) }
    }

    /// Formats all arguments as one line, as `console.log` does.
    pub fn format_arguments(&self) -> Result<String> {
        Ok(self.arguments.iter().map(display).collect::<Result<Vec<_>>>()?.join(" "))
    }

    /// Creates a `Uint8Array`.
    pub fn create_byte_array(&self, bytes: &[u8]) -> Result<TypedArray<'js, u8>> {
        Ok(TypedArray::new_copy(self.js.clone(), bytes)?)
    }
}

/// Formats an object or array as JSON, and any other value as JavaScript does.
fn display(value: &Value<'_>) -> Result<String> {
    match value.is_object() && !value.is_error() && !value.is_function() {
        true => to_json(value),
        false => Ok(value.get::<Coerced<rquickjs::String<'_>>>()?.0.to_string_lossy()?),
    }
}

fn to_json(value: &Value<'_>) -> Result<String> {
    Ok(value.ctx().json_stringify(value)?.map_or(Ok("null".to_owned()), |json| json.to_string())?)
}

/// An argument, or a field of an object that was passed as an argument.
pub struct Argument<'js> {
    value: Value<'js>,
    name: String,
}

impl<'js> Argument<'js> {
    /// Returns the error for a value that is not what the function expects.
    pub fn mismatch_error(&self, expected: &str) -> Error {
        let found = display(&self.value).map_or_else(|_| self.value.type_name().into(), |it| to_printable_line(&it));
        let quote = if self.value.is_string() { "\"" } else { "" };
        anyhow!("{} must be {expected}, but is {quote}{found}{quote}", self.name)
    }

    pub fn is_undefined(&self) -> bool {
        self.value.is_undefined()
    }

    /// Whether the value is an object or array other than a `Uint8Array`.
    pub fn is_object_or_array(&self) -> bool {
        self.value.as_object().is_some_and(|object| !object.is_typed_array::<u8>())
    }

    /// Accepts a string or a number.
    pub fn text(&self) -> Result<String> {
        match self.value.is_string() || self.value.is_number() {
            true => display(&self.value),
            false => Err(self.mismatch_error("a string")),
        }
    }

    pub fn boolean(&self) -> Result<bool> {
        self.value.as_bool().ok_or_else(|| self.mismatch_error("true or false"))
    }

    /// Accepts a finite number, or a string that contains one. Also accepts `true` as 1 and `false` as 0.
    pub fn number(&self) -> Result<f64> {
        let number = match self.value.is_string() || self.value.is_big_int() {
            true => display(&self.value)?.trim().parse().ok(),
            false => self.value.as_number().or(self.value.as_bool().map(f64::from)),
        };
        number.filter(|number| number.is_finite()).ok_or_else(|| self.mismatch_error("a number"))
    }

    pub fn whole_number(&self, max: usize) -> Result<usize> {
        let number = self.number().ok().filter(|number| number.fract() == 0.0 && (0.0..=max as f64).contains(number));
        number
            .map(|number| number as usize)
            .ok_or_else(|| self.mismatch_error(&format!("a whole number from 0 to {max}")))
    }

    pub fn seconds(&self) -> Result<Duration> {
        let seconds = Some(self.number()?).filter(|seconds| (0.001..=3600.0).contains(seconds));
        seconds.map(Duration::from_secs_f64).ok_or_else(|| self.mismatch_error("from 0.001 to 3600"))
    }

    /// Accepts a string as UTF-8, a `Uint8Array`, or an array of numbers.
    pub fn bytes(&self) -> Result<Vec<u8>> {
        if self.value.is_string() {
            return Ok(self.text()?.into_bytes());
        }
        let list = self.value.as_object().filter(|object| object.is_array() || object.is_typed_array::<u8>());
        let list = list.ok_or_else(|| self.mismatch_error("a string, a Uint8Array or an array of bytes"))?;
        let mut byte = Argument { value: self.value.clone(), name: format!("{}: each byte", self.name) };
        let read = |index: u32| {
            byte.value = list.get(index)?;
            Ok(byte.whole_number(u8::MAX.into())? as u8)
        };
        (0..list.get::<_, u32>("length")?).map(read).collect()
    }

    pub fn json(&self) -> Result<String> {
        to_json(&self.value)
    }

    /// Returns the fields of an object. An omitted argument has no fields.
    pub fn fields(&self) -> Result<Vec<(String, Argument<'js>)>> {
        if self.is_undefined() {
            return Ok(Vec::new());
        }
        let object = self.value.as_object().filter(|object| !object.is_array());
        let fields =
            object.ok_or_else(|| self.mismatch_error("an object"))?.props::<String, Value<'js>>().map(|field| {
                let (key, value) = field?;
                let name = format!("{}.{key}", self.name);
                Ok((key, Argument { value, name }))
            });
        fields.collect()
    }

    /// Rejects a field that the function does not support. Such a field is probably misspelled.
    pub fn fail_with_unknown_field(&self, known: &str) -> Result<()> {
        bail!("{} is unknown: use {known}", self.name)
    }
}
