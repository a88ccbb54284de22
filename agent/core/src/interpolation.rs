//! `${...}` interpolation for binding rules and prepared query templates.

use std::fmt;

/// Why a text could not be filled in. Places are counted from 1, as Consul does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A variable has no end.
    Open {
        /// Where it begins.
        at: usize,
    },
    /// There is no variable of this name.
    Unknown {
        /// Where it begins.
        at: usize,
        /// Its name.
        variable: String,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Open { at } => write!(f, "1:{at}: expected \"}}\""),
            Fault::Unknown { at, variable } => write!(f, "1:{at}: unknown variable accessed: {variable}"),
        }
    }
}

/// A text with values in place of its variables.
///
/// # Errors
/// A variable that has no value or no end.
pub fn fill<'a>(template: &str, value: impl Fn(&str) -> Option<&'a str>) -> Result<String, Fault> {
    let (mut filled, mut rest) = (String::new(), template);
    while let Some((before, behind)) = rest.split_once("${") {
        filled.push_str(before);
        let at = template.len() - behind.len() + 1;
        let (variable, after) = behind.split_once('}').ok_or(Fault::Open { at })?;
        let variable = variable.trim();
        filled.push_str(value(variable).ok_or_else(|| Fault::Unknown { at, variable: variable.to_owned() })?);
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}
