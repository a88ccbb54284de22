//! Reads the secret files that a check refers to. The files are read for each run, so a new value needs no reload.

use agent_node_rules::origin::CheckRunPermissions;
use agent_node_rules::secret::Redactor;
use agent_node_rules::secret::reference::SecretValues;
use agent_runtime::credential_file;

use super::dial::go_style_os_error;

/// Reads a check's secrets. Returns their values, and a redactor that hides those values.
///
/// # Errors
/// A file cannot be read. The error message becomes the check's output.
pub(crate) async fn read_check_secrets(permit: &CheckRunPermissions) -> Result<(SecretValues, Redactor), String> {
    let mut values = SecretValues::new();
    let mut redactor = Redactor::default();
    for (name, path) in &permit.secrets {
        let value = credential_file::read_async(path.clone()).await.map_err(|error| {
            format!("could not read the secret {name:?} from {}: {}", path.display(), go_style_os_error(&error))
        })?;
        redactor.add_configured_secret(&value);
        values.insert(name.clone(), value);
    }
    Ok((values, redactor))
}
