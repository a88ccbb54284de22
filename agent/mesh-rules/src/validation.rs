//! The error for a config entry that cannot be applied as written.

use std::fmt::Display;

use super::shape::ShapeError;

/// Why a config entry, or a part of one, cannot be applied as written.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ValidationError {
    /// A value breaks a rule. The message names the field and the rule.
    #[error("{0}")]
    Invalid(String),
    /// A field is valid in Consul, but proxies cannot enforce it.
    #[error("{field} is not supported: {remedy}")]
    Unsupported { field: String, remedy: &'static str },
    /// A block that is stored as free-form JSON does not match the schema used to read it: a field is unknown or has
    /// the wrong type.
    #[error(transparent)]
    Shape(#[from] ShapeError),
    /// A regular expression is malformed or too large.
    #[error("invalid regular expression {pattern:?}: {cause}")]
    Regex { pattern: String, cause: regex::Error },
    /// An error inside a block. `prefix` is the block's path with any trailing separator, such as `"Rules[0]: "`.
    #[error("{prefix}{cause}")]
    Nested { prefix: String, cause: Box<ValidationError> },
}

impl ValidationError {
    pub(super) fn unsupported(field: &str, remedy: &'static str) -> ValidationError {
        ValidationError::Unsupported { field: field.to_owned(), remedy }
    }
}

/// Creates a [`ValidationError::Invalid`] from the arguments of `format!`.
macro_rules! invalid {
    ($($message:tt)*) => {
        $crate::ValidationError::Invalid(format!($($message)*))
    };
}

pub(super) use invalid;

/// Adds the path of a block to an error from inside that block.
pub(super) trait ErrorPathExt<T> {
    /// Wraps an error in [`ValidationError::Nested`].
    fn within(self, prefix: impl Display) -> Result<T, ValidationError>;
}

impl<T, E: Into<ValidationError>> ErrorPathExt<T> for Result<T, E> {
    fn within(self, prefix: impl Display) -> Result<T, ValidationError> {
        self.map_err(|cause| ValidationError::Nested { prefix: prefix.to_string(), cause: Box::new(cause.into()) })
    }
}
