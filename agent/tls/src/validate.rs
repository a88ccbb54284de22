//! Checks the certificate files of a configuration for `lictor validate`.
//!
//! Files that cannot be opened are skipped: configurations are often validated on another host, or by a user who may
//! not read the key.

use std::fs::File;

use super::{AgentTlsSettings, ConfigError, PortTlsSettings, agents, port_tls};

/// Checks the certificate files and returns warnings. `https` is `None` when no port uses the HTTPS certificate. Blocks
/// while reading the files.
///
/// # Errors
/// The agent would not start, or other agents would reject its certificate. The message names the cause and the remedy.
pub fn validate(agent: &AgentTlsSettings, https: Option<&PortTlsSettings>) -> Result<Vec<String>, ConfigError> {
    let mut warnings = Vec::new();
    if are_files_readable(&agent.cert_file, [&agent.key_file, &agent.ca_file, &agent.ca_path]) {
        match agents::find_certificate_defect(agent) {
            Err(error) if agent.has_any_verify_setting() => return Err(error),
            Err(error) => warnings.push(error.to_string()),
            Ok(Some(defect)) if defect.is_always_rejected() => return Err(ConfigError::Defect(defect)),
            Ok(defect) => warnings.extend(defect.map(|defect| defect.to_string())),
        }
    }
    if let Some(https) =
        https.filter(|https| are_files_readable(&https.cert_file, [&https.key_file, &https.ca_file, &https.ca_path]))
    {
        warnings.extend(port_tls::check_port_certificate(https).err().map(|error| error.to_string()));
    }
    warnings.dedup();
    Ok(warnings)
}

fn are_files_readable(cert_file: &str, others: [&str; 3]) -> bool {
    File::open(cert_file).is_ok() && others.iter().all(|path| path.is_empty() || File::open(path).is_ok())
}
