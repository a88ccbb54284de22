//! `${...}` interpolation for binding rules and prepared query templates.

/// An interpolation error. Positions start at 1, as in Consul.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InterpolationError {
    /// A variable has no closing brace.
    #[error("1:{at}: expected \"}}\"")]
    Open {
        /// The variable's position.
        at: usize,
    },
    /// A variable is not defined.
    #[error("1:{at}: unknown variable accessed: {variable}")]
    Unknown {
        /// The variable's position.
        at: usize,
        /// The variable's name.
        variable: String,
    },
}

/// Substitutes values for the variables in `template`.
///
/// # Errors
/// A variable is undefined or has no closing brace.
pub fn interpolate_variables<'a>(
    template: &str,
    value: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, InterpolationError> {
    let mut filled = String::new();
    let mut rest = template;
    while let Some((before, behind)) = rest.split_once("${") {
        filled.push_str(before);
        let at = template.len() - behind.len() + 1;
        let (variable, after) = behind.split_once('}').ok_or(InterpolationError::Open { at })?;
        let variable = variable.trim();
        filled.push_str(
            value(variable).ok_or_else(|| InterpolationError::Unknown { at, variable: variable.to_owned() })?,
        );
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}
