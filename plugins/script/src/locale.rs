//! QuickJS has no locale data, and ignores locales and their options. Most of them only select a format. This module
//! rejects those that change the meaning: a script that asks for the hour in a `timeZone` would get the host's hour.

use lictor_plugin::{Result, ensure};
use rquickjs::function::{Rest, This};
use rquickjs::{Function, Object, Value};

use crate::call::define_function;

/// Each class and method that takes such an option, with the position of the options.
const METHODS: [(&str, &str, usize); 5] = [
    ("Array", "toLocaleString", 1),
    ("Date", "toLocaleDateString", 1),
    ("Date", "toLocaleString", 1),
    ("Date", "toLocaleTimeString", 1),
    ("String", "localeCompare", 2),
];

/// Each such option, with the values that describe what QuickJS does.
const OPTIONS: [(&str, &[&str]); 4] = [
    ("timeZone", &["utc", "etc/utc", "gmt", "etc/gmt", "+00:00"]),
    ("numeric", &["false"]),
    ("ignorePunctuation", &["false"]),
    ("sensitivity", &["variant"]),
];

/// Replaces each method with one that validates its arguments first.
pub fn guard_methods<'js>(globals: &Object<'js>) -> Result<()> {
    for (class, method, position) in METHODS {
        let prototype: Object<'js> = globals.get::<_, Object<'js>>(class)?.get("prototype")?;
        let original: Function<'js> = prototype.get(method)?;
        define_function(&prototype, method, move |call| {
            let options = call.argument(position, "options");
            for (option, supported) in OPTIONS {
                let Ok(value) = options.field(option).and_then(|value| value.coerce_to_text()) else { continue };
                let is_other_zone = option == "timeZone" && std::env::var_os("LICTOR_UTC_OFFSETS").is_some();
                ensure!(
                    supported.contains(&&*value.to_ascii_lowercase()) && !is_other_zone,
                    "{method}(): the option {option} is not supported: scripts have no locales, and use the host's time zone"
                );
            }
            Ok(original.call::<_, Value<'js>>((This(call.this.clone()), Rest(call.arguments.clone())))?)
        })?;
    }
    Ok(())
}
