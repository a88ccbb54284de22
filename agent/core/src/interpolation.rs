//! `${...}` interpolation for binding rules and prepared query templates.

/// Why a text could not be filled in. Places are counted from 1, as Consul does.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A variable has no end.
    #[error("1:{at}: expected \"}}\"")]
    Open {
        /// Where it begins.
        at: usize,
    },
    /// There is no variable of this name.
    #[error("1:{at}: unknown variable accessed: {variable}")]
    Unknown {
        /// Where it begins.
        at: usize,
        /// Its name.
        variable: String,
    },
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
