//! Secret values: a type that cannot be printed, references to secret files, and the removal of secrets from output.

mod command_line;
mod escapes;
pub mod free_text;
mod redactor;
pub mod reference;

use std::fmt;

pub use command_line::{arguments_without_credentials, command_without_credentials, find_secret_arguments};
pub use redactor::{Redactor, has_credentials, is_credential_name, url_origin, url_without_credentials};

/// The placeholder that replaces a secret in a message.
pub const HIDDEN: &str = "<hidden>";

/// A secret value. The type implements neither `Display` nor `Serialize`, and `Debug` does not show the value.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "hidden" })
    }
}
