//! The password settings that plugin configs share.

use serde::Deserialize;

use crate::{Context, Result};

/// The optional `password` and `password_env` settings. `password_env` names an environment variable that holds the
/// password. An environment variable is visible to fewer people than a configuration file is.
#[derive(Clone, Default, Deserialize)]
pub struct Password {
    password: Option<String>,
    password_env: Option<String>,
}

impl Password {
    /// Returns the password, if any. `password_env` takes precedence over `password`.
    ///
    /// # Errors
    /// The variable is not set or not granted.
    pub fn get(&self) -> Result<Option<String>> {
        let Some(name) = &self.password_env else { return Ok(self.password.clone()) };
        std::env::var(name)
            .map(Some)
            .with_context(|| format!("environment variable {name} is not set, or not listed in allow.environment"))
    }
}
