//! The classes that scripts know from browsers and Node.js, such as `URL` and `TextDecoder`.
//!
//! Each class is a JavaScript module in `web/`, which gets the Rust functions that it needs in `import.meta`. A module
//! is compiled only when a script first uses its class, so other scripts do not pay for it.

mod hash;
mod url;

use lictor_plugin::Result;
use rquickjs::function::This;
use rquickjs::object::{Accessor, Property};
use rquickjs::{Ctx, Module, Object, Value};

use crate::call::{Call, define_function, throw};

type DefineFunctions = fn(&Object<'_>) -> Result<()>;

/// Each global's name, the module that exports it, and its Rust functions.
const GLOBALS: [(&str, &str, DefineFunctions); 7] = [
    ("AbortSignal", include_str!("web/abort_signal.js"), |_| Ok(())),
    ("Headers", include_str!("web/headers.js"), |_| Ok(())),
    ("TextDecoder", include_str!("web/text_decoder.js"), define_text_functions),
    ("TextEncoder", include_str!("web/text_encoder.js"), define_text_functions),
    ("URL", include_str!("web/url.js"), url::define_functions),
    ("URLSearchParams", include_str!("web/url_search_params.js"), url::define_functions),
    ("crypto", include_str!("web/crypto.js"), hash::define_functions),
];

/// Defines the classes and `crypto`.
pub fn define_globals(globals: &Object<'_>) -> Result<()> {
    for (name, source, define_functions) in GLOBALS {
        define_lazy(globals, name, move |js| {
            let module = Module::declare(js.clone(), name, source)?;
            define_functions(&module.meta()?)?;
            let (module, completion) = module.eval()?;
            completion.result::<()>().transpose()?;
            Ok(module.get("default")?)
        })?;
    }
    Ok(())
}

/// Adds a property whose value is created when it is first read. A script can overwrite it like any other property.
pub fn define_lazy<'js>(
    object: &Object<'js>,
    name: &'static str,
    create: impl Fn(&Ctx<'js>) -> Result<Value<'js>> + 'js,
) -> Result<()> {
    let set = move |This(object): This<Object<'js>>, value: Value<'js>| {
        object.prop(name, Property::from(value).writable().configurable())
    };
    let get = move |js: Ctx<'js>, this: This<Object<'js>>| {
        let value = create(&js).map_err(|error| throw(&js, &error))?;
        set(this, value.clone()).map(|()| value)
    };
    Ok(object.prop(name, Accessor::new(get, set).configurable())?)
}

fn define_text_functions(native: &Object<'_>) -> Result<()> {
    define_function(native, "encode", |call| call.create_byte_array(call.argument(0, "the text").text()?.as_bytes()))?;
    define_function(native, "TextDecoder", |call| Ok(call.argument(0, "the charset").charset()?.name()))?;
    define_function(native, "decode", decode)
}

fn decode(call: &Call<'_>) -> Result<String> {
    let bytes = call.argument(0, "the data").bytes()?;
    let charset = call.argument(1, "the charset").charset()?;
    if call.argument(2, "fatal").boolean()? { charset.decode(&bytes) } else { Ok(charset.decode_lossy(&bytes)) }
}
