//! Fills in `${secret:NAME}` for `plugin run`, from the files that `-secret` names.

use std::sync::{PoisonError, RwLock};

use agent_cli::command::{Failure, Invocation};
use agent_compat::go::format_io_error;
use agent_node_rules::secret::Redactor;
use agent_node_rules::secret::reference::{SecretValues, TextOrReference, resolve_config_secrets, split_at_references};
use agent_runtime::credential_file;

/// Knows the secrets of the current run. The plugin's log is set up before them.
static REDACTOR: RwLock<Option<Redactor>> = RwLock::new(None);

/// Hides the secrets of the current run in a message.
pub(super) fn hide(text: String) -> String {
    match &*REDACTOR.read().unwrap_or_else(PoisonError::into_inner) {
        Some(redactor) => redactor.apply(text),
        None => text,
    }
}

/// Returns the config with its secrets. Fails if one has no file, because a device
/// would take the placeholder for a wrong password.
pub(super) fn resolve(call: &Invocation, config: String) -> Result<String, Failure> {
    let mut values = SecretValues::new();
    let mut redactor = Redactor::default();
    for given in call.flags.all("secret") {
        let (name, file) = given.split_once('=').ok_or_else(|| Failure::new("-secret must have the form NAME=FILE"))?;
        let value = credential_file::read(file.as_ref())
            .map_err(|error| Failure::new(format!("-secret: could not read {name:?}: {}", format_io_error(&error))))?;
        redactor.add_configured_secret(&value);
        values.insert(name.to_owned(), value);
    }
    for part in split_at_references(&config) {
        if let TextOrReference::Reference(name) = part
            && !values.contains_key(name)
        {
            return Err(Failure::new(format!("The config uses the secret {name:?}. Add -secret={name}=FILE.")));
        }
    }
    if values.is_empty() {
        return Ok(config);
    }
    *REDACTOR.write().unwrap_or_else(PoisonError::into_inner) = Some(redactor);
    Ok(resolve_config_secrets(&config, &values))
}
