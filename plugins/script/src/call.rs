//! Exposes Rust functions to scripts, and converts their JavaScript arguments to Rust values.
//!
//! The conversions are stricter than JavaScript's own. For example, if a field is missing from a device's response, the
//! check must fail instead of converting the missing value to `0` or the string `undefined`.

use std::time::Duration;

use findings::to_printable_line;
use lictor_plugin::text::Charset;
use lictor_plugin::{Error, Result, anyhow, bail, explain};
use rquickjs::atom::PredefinedAtom;
use rquickjs::function::{Rest, This};
use rquickjs::{ArrayBuffer, Coerced, Ctx, Exception, Function, IntoJs, Object, Promise, TypedArray, Value};

use crate::redact::redact_urls;

/// The prototype of a promise that throws if it is used like its result. Without `await`, `response.json().alarm` would
/// otherwise be undefined, and the check would pass.
const AWAIT_GUARD: &str = "new Proxy(Object.create(Promise.prototype), { get(promise, name) {
    if (name in promise) return promise[name];
    throw new TypeError('this value is a promise: put await before the call that returns it');
} })";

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
    let function = move |js: Ctx<'js>, This(this): This<Value<'js>>, Rest(arguments): Rest<Value<'js>>| {
        let call = Call { js, this, function: name, arguments };
        body(&call).map_err(|error| throw(&call.js, &error))
    };
    Ok(object.set(name, Function::new(object.ctx().clone(), function)?)?)
}

/// Throws a JavaScript `Error`, unless `error` stands for an exception that is already thrown.
pub fn throw(js: &Ctx<'_>, error: &Error) -> rquickjs::Error {
    match error.downcast_ref() {
        Some(rquickjs::Error::Exception) => rquickjs::Error::Exception,
        _ => Exception::throw_message(js, &redact_urls(&explain(error))),
    }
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
    pub this: Value<'js>,
    function: &'static str,
    pub arguments: Vec<Value<'js>>,
}

impl<'js> Call<'js> {
    /// Returns the argument at `position`, or `undefined` if the script omitted it. `name` identifies the argument in
    /// error messages.
    pub fn argument(&self, position: usize, name: &str) -> Argument<'js> {
        let value = self.arguments.get(position).cloned().unwrap_or_else(|| Value::new_undefined(self.js.clone()));
        Argument { value, name: format!("{}(): {name}", self.function), is_secret: false }
    }

    /// Formats all arguments as one line, as `console.log` does.
    pub fn format_arguments(&self) -> Result<String> {
        Ok(self.arguments.iter().map(display).collect::<Result<Vec<_>>>()?.join(" "))
    }

    /// Creates a promise that is already fulfilled or rejected.
    pub fn create_promise(&self, result: Result<Value<'js>>) -> Result<Promise<'js>> {
        let result = result.map_err(|error| {
            throw(&self.js, &error);
            self.js.catch()
        });
        let (promise, resolve, reject) = self.js.promise()?;
        match result {
            Ok(value) => resolve.call::<_, ()>((value,))?,
            Err(reason) => reject.call::<_, ()>((reason,))?,
        }
        promise.set_prototype(Some(&self.js.eval(AWAIT_GUARD)?))?;
        Ok(promise)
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
    is_secret: bool,
}

impl<'js> Argument<'js> {
    /// Returns this argument in a form whose errors do not quote its value.
    pub fn secret(&self) -> Argument<'js> {
        Argument { value: self.value.clone(), name: self.name.clone(), is_secret: true }
    }

    fn part(&self, value: Value<'js>, suffix: &str) -> Argument<'js> {
        Argument { value, name: format!("{}{suffix}", self.name), is_secret: self.is_secret }
    }

    /// Returns the error for a value that is not what the function expects.
    pub fn mismatch_error(&self, expected: &str) -> Error {
        if self.is_secret && !self.is_undefined() {
            return anyhow!("{} must be {expected}", self.name);
        }
        let found = display(&self.value).map_or_else(|_| self.value.type_name().into(), |it| to_printable_line(&it));
        let quote = if self.value.is_string() { "\"" } else { "" };
        anyhow!("{} must be {expected}, but is {quote}{found}{quote}", self.name)
    }

    pub fn is_undefined(&self) -> bool {
        self.value.is_undefined()
    }

    pub fn is_null(&self) -> bool {
        self.value.is_null()
    }

    /// Whether the value is an object or array other than a `Uint8Array` or an `ArrayBuffer`.
    pub fn is_object_or_array(&self) -> bool {
        self.value.as_object().is_some_and(|object| !object.is_typed_array::<u8>())
            && !self.is_instance_of("ArrayBuffer")
    }

    /// Whether the value belongs to a standard class. Unlike `instanceof`, this does not compile the class.
    pub fn is_instance_of(&self, class: &str) -> bool {
        let tag = self.value.as_object().map(|object| object.get::<_, String>(PredefinedAtom::SymbolToStringTag));
        matches!(tag, Some(Ok(tag)) if tag == class)
    }

    /// Converts any value except `undefined` and `null` as `String(value)` does.
    pub fn coerce_to_text(&self) -> Result<String> {
        match self.is_undefined() || self.is_null() {
            true => Err(self.mismatch_error("a string")),
            false => Ok(self.value.get::<Coerced<String>>()?.0),
        }
    }

    /// Accepts the name of one of the choices, and returns its value.
    pub fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T> {
        let text = self.text().unwrap_or_default();
        let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" or ");
        let found = choices.iter().find(|(name, _)| *name == text);
        found.map(|(_, value)| *value).ok_or_else(|| self.mismatch_error(&names()))
    }

    pub fn charset(&self) -> Result<Charset> {
        Charset::from_label(&self.text()?)
    }

    pub fn function(&self) -> Result<Function<'js>> {
        self.value.as_function().cloned().ok_or_else(|| self.mismatch_error("a function"))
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

    /// Accepts a delay. As in browsers, a negative delay is zero.
    pub fn milliseconds(&self) -> Result<Duration> {
        let seconds = Some(self.number()?.max(0.0) / 1000.0).filter(|seconds| *seconds <= 3600.0);
        seconds.map(Duration::from_secs_f64).ok_or_else(|| self.mismatch_error("at most 3600000 milliseconds"))
    }

    /// Accepts a string as UTF-8, a `Uint8Array`, an `ArrayBuffer`, or an array of numbers.
    pub fn bytes(&self) -> Result<Vec<u8>> {
        if self.value.is_string() {
            return Ok(self.text()?.into_bytes());
        }
        if self.is_instance_of("ArrayBuffer") {
            let view = TypedArray::<u8>::from_arraybuffer(self.value.get::<ArrayBuffer<'js>>()?)?;
            return self.part(view.into_value(), "").bytes();
        }
        let list = self.value.as_object().filter(|object| object.is_array() || object.is_typed_array::<u8>());
        let list = list.ok_or_else(|| self.mismatch_error("a string, a Uint8Array or an array of bytes"))?;
        let mut byte = self.part(self.value.clone(), ": each byte");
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
                let field = self.part(value, &format!(".{key}"));
                Ok((key, field))
            });
        fields.collect()
    }

    /// Returns one field of an object.
    pub fn field(&self, key: &str) -> Result<Argument<'js>> {
        let object = self.value.as_object().ok_or_else(|| self.mismatch_error("an object"))?;
        Ok(self.part(object.get(key)?, &format!(".{key}")))
    }

    /// Like [`Argument::fields`], but also accepts `Headers`, a `Map` or an array of pairs.
    pub fn entries(&self) -> Result<Vec<(String, Argument<'js>)>> {
        if !self.value.is_array() && !self.is_instance_of("Map") {
            return self.fields();
        }
        let convert: Function<'js> = self.value.ctx().globals().get::<_, Object<'js>>("Object")?.get("fromEntries")?;
        self.part(convert.call((self.value.clone(),))?, "").fields()
    }

    /// Returns the elements of an array.
    pub fn items(&self) -> Result<Vec<Argument<'js>>> {
        let array = self.value.as_array().ok_or_else(|| self.mismatch_error("an array"))?;
        array.iter().map(|item| Ok(self.part(item?, ""))).collect()
    }

    /// Rejects a field that the function does not support. Such a field is probably misspelled.
    pub fn fail_with_unknown_field(&self, known: &str) -> Result<()> {
        bail!("{} is unknown: use {known}", self.name)
    }
}
