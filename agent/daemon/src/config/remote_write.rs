//! The `remote_write` block, which tells a hub where to forward the metrics of its sites.

use std::path::PathBuf;

use agent_fleet::RemoteWriteSettings;
use agent_node_rules::secret::Secret;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

use super::build::SettingsReader;

/// Reads the `remote_write` block. Errors are collected in `reader`.
pub(super) fn read_remote_write_settings(reader: &mut SettingsReader<'_>) -> Option<RemoteWriteSettings> {
    let document = reader.document;
    let text = |key: &str| document.text(&format!("remote_write.{key}")).filter(|text| !text.is_empty());
    let mut settings = RemoteWriteSettings {
        url: Secret(text("url").unwrap_or_default().to_owned()),
        username: text("username").unwrap_or_default().to_owned(),
        credential_file: text("credential_file").map(PathBuf::from),
        ca_file: text("ca_file").map(PathBuf::from),
        headers: HeaderMap::new(),
    };
    for (key, text) in document.map("remote_write.headers") {
        match (HeaderName::try_from(&key), HeaderValue::try_from(text)) {
            (Ok(name), _) if settings.is_reserved_header(&name) => {
                reader.mistakes.push(format!("remote_write.headers: the agent sets {key} itself: remove it"))
            }
            (Ok(name), Ok(mut value)) => {
                value.set_sensitive(true);
                settings.headers.insert(name, value);
            }
            _ => reader
                .mistakes
                .push(format!("remote_write.headers: {key:?} needs a name without spaces, and a value of one line")),
        }
    }
    if settings == RemoteWriteSettings::default() {
        return None;
    }
    if let Err(error) = agent_tls::fetch::parse_url(&settings.url.0, settings.ca_file.is_some()) {
        reader.mistakes.push(format!("remote_write.url {error}"));
    }
    if settings.username.contains(':') {
        reader.mistakes.push("remote_write.username must not contain a colon".to_owned());
    }
    Some(settings)
}
