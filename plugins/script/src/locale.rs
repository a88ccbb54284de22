//! Rejects locales and their options. QuickJS has no locale data and ignores these arguments, so a script that asks for
//! the hour in a `timeZone` would get the hour in UTC.

use lictor_plugin::{Result, bail, ensure};
use rquickjs::function::{Rest, This};
use rquickjs::{Function, Object, Value};

use crate::call::define_function;

/// Each class and method that takes a locale, with the position of that argument. `BigInt` inherits from `Object`.
const METHODS: [(&str, &str, usize); 9] = [
    ("Array", "toLocaleString", 0),
    ("Date", "toLocaleDateString", 0),
    ("Date", "toLocaleString", 0),
    ("Date", "toLocaleTimeString", 0),
    ("Number", "toLocaleString", 0),
    ("Object", "toLocaleString", 0),
    ("String", "localeCompare", 1),
    ("String", "toLocaleLowerCase", 0),
    ("String", "toLocaleUpperCase", 0),
];

/// Replaces each method with one that validates its arguments first.
pub fn guard_methods<'js>(globals: &Object<'js>) -> Result<()> {
    for (class, method, position) in METHODS {
        let prototype: Object<'js> = globals.get::<_, Object<'js>>(class)?.get("prototype")?;
        let original: Function<'js> = prototype.get(method)?;
        define_function(&prototype, method, move |call| {
            if let Some((option, _)) = call.argument(position + 1, "options").fields()?.first() {
                bail!("{method}(): the option {option} is not supported: scripts have no locales, and use only UTC");
            }
            let locale = call.argument(position, "the locale");
            // The interpreter's own formats are English.
            let is_english = || locale.text().is_ok_and(|name| ["en", "en-US"].contains(&name.as_str()));
            ensure!(locale.is_undefined() || is_english(), "{method}(): a locale is not supported: remove it");
            Ok(original.call::<_, Value<'js>>((This(call.this.clone()), Rest(call.arguments.clone())))?)
        })?;
    }
    Ok(())
}
