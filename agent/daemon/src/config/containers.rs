//! The `containers` block, which registers containers as services.

use std::path::PathBuf;

use agent_cluster::acl::Secret;

use super::build::SettingsReader;
use super::validated_config::ContainersConfig;

/// Reads the `containers` block. Errors are collected in `reader`.
pub(super) fn read_container_settings(reader: &mut SettingsReader<'_>) -> ContainersConfig {
    let document = reader.document;
    let socket = document.text("containers.socket").filter(|text| !text.is_empty());
    let path = socket.map(|text| text.strip_prefix("unix://").unwrap_or(text));
    if path.is_some_and(|path| !path.starts_with('/')) {
        let text = socket.unwrap_or_default();
        reader.mistakes.push(format!(
            "containers.socket: {text:?} is not a socket path; use an absolute path such as \"/var/run/docker.sock\""
        ));
    }
    ContainersConfig {
        socket: path.map(PathBuf::from),
        address: document.text("containers.address").unwrap_or_default().to_owned(),
        internal: document.bool("containers.internal").unwrap_or(false),
        explicit: document.bool("containers.explicit").unwrap_or(false),
        token: Secret(document.text("containers.token").unwrap_or_default().to_owned()),
        tags: document.list("containers.tags"),
    }
}
