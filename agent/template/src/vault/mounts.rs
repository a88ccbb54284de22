//! Finds and caches the secrets engine that serves a path, because KV version 2 needs an extra segment in its paths.

use std::collections::BTreeMap;

use agent_api::Call;
use agent_compat::go::escape_path;

use super::client::{Vault, VaultError};

/// The cache of known mounts. It maps each mount's path, as written in templates, to whether the mount is a KV version
/// 2 engine. Mounts do not nest, so one lookup serves all paths below a mount.
#[derive(Default)]
pub struct Mounts {
    known: parking_lot::Mutex<BTreeMap<String, bool>>,
    /// A lock that is held during a lookup, so that concurrent requests for secrets share the result of one lookup.
    lookup: tokio::sync::Mutex<()>,
}

impl Mounts {
    /// Returns the mount that contains `path`, if it is known.
    pub fn get(&self, path: &str) -> Option<Mount> {
        let known = self.known.lock();
        let (mount, is_kv_v2) = known.iter().find(|(mount, _)| is_within(path, mount))?;
        Some(Mount { path: mount.clone(), is_kv_v2: *is_kv_v2 })
    }

    /// Forgets a mount that may have been changed or removed.
    pub fn forget(&self, mount: &Mount) {
        self.known.lock().remove(&mount.path);
    }
}

/// A secrets engine or an auth method. The default value stands for an unknown mount, for example after Vault rejected
/// the lookup.
#[derive(Default, PartialEq)]
pub struct Mount {
    path: String,
    pub is_kv_v2: bool,
}

impl Mount {
    /// Returns the API path for a template's `path` in this mount. For KV version 2, inserts `segment` (`data` or
    /// `metadata`) after the mount's path: `secret/app` becomes `secret/data/app`. Inserts nothing if `path` already
    /// has a suitable segment there.
    pub fn api_path(&self, path: &str, segment: &str) -> String {
        let Some(rest) = path.strip_prefix(&self.path).filter(|_| self.is_kv_v2) else { return path.to_owned() };
        let is_explicit = match segment {
            "metadata" => is_within(rest, "/metadata"),
            _ => ["/data/", "/metadata/", "/subkeys/"].iter().any(|known| rest.starts_with(known)),
        };
        if is_explicit { path.to_owned() } else { format!("{}/{segment}{rest}", self.path) }
    }
}

impl Vault {
    /// Returns the mount that contains `path`. Asks Vault unless the mount is known.
    pub(super) async fn find_mount(&self, path: &str, token: &str) -> Result<Mount, VaultError> {
        let _turn = self.mounts.lookup.lock().await;
        if let Some(mount) = self.mounts.get(path) {
            return Ok(mount);
        }
        let call = Call::get(format!("/v1/sys/internal/ui/mounts/{}", escape_path(path)));
        let response = match self.send(call, token).await {
            // Ignore the rejection: the request for the secret itself returns a more useful error.
            Err(error) if error.is_rejection() => return Ok(Mount::default()),
            response => response?,
        };
        let data = &response["data"];
        let is_kv_v2 = data["type"] == "kv" && data["options"]["version"] == "2";
        let reported = data["path"].as_str().unwrap_or_default();
        match find_mount_prefix(path, reported) {
            Some(mount) => {
                self.mounts.known.lock().insert(mount.to_owned(), is_kv_v2);
                Ok(Mount { path: mount.to_owned(), is_kv_v2 })
            }
            None if is_kv_v2 => Err(VaultError::Other(format!(
                "the path does not contain its KV version 2 mount {reported:?}: check vault.namespace"
            ))),
            None => Ok(Mount::default()),
        }
    }
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the part of `path` up to and including the mount's path. `reported` is the mount's path as Vault reports it.
fn find_mount_prefix<'a>(path: &'a str, reported: &str) -> Option<&'a str> {
    let reported = reported.trim_matches('/');
    // Also try the mount without its leading segments. In a child namespace, Vault reports the mount relative to the
    // root namespace, but `path` is relative to the client's namespace.
    let shortened = reported.match_indices('/').map(|(slash, _)| &reported[slash + 1..]);
    let end = match std::iter::once(reported).chain(shortened).find(|mount| is_within(path, mount)) {
        Some(mount) => mount.len(),
        // `path` may also start with a namespace or with `auth/`, which `reported` omits. So search for the mount
        // anywhere in `path`.
        None => format!("/{path}/").find(&format!("/{reported}/"))? + reported.len(),
    };
    path.get(..end).filter(|mount| !mount.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_v2_paths_get_the_data_or_metadata_segment_exactly_once() {
        let mount = Mount { path: "secret".to_owned(), is_kv_v2: true };
        for (path, segment, expected) in [
            ("secret/app", "data", "secret/data/app"),
            ("secret/data/app", "data", "secret/data/app"),
            ("secret/database/app", "data", "secret/data/database/app"),
            ("secret/metadata/app", "data", "secret/metadata/app"),
            ("secret", "metadata", "secret/metadata"),
            ("secret/metadata", "metadata", "secret/metadata"),
        ] {
            assert_eq!(mount.api_path(path, segment), expected);
        }
    }

    #[test]
    fn a_vault_mount_is_found_in_a_path_with_or_without_a_namespace() {
        for (path, reported, expected) in [
            ("secret/app", "secret/", Some("secret")),
            ("secret", "secret/", Some("secret")),
            ("team/secret/app", "secret/", Some("team/secret")),
            ("team/secret/app", "team/secret/", Some("team/secret")),
            ("team/secret/app", "admin/team/secret/", Some("team/secret")),
            ("secret/secret/app", "admin/secret/secret/", Some("secret/secret")),
            ("auth/approle/role/app", "approle/", Some("auth/approle")),
            ("secrets/app", "secret/", None),
            ("secret/app", "", None),
        ] {
            assert_eq!(find_mount_prefix(path, reported), expected, "{path} in {reported}");
        }
    }
}
