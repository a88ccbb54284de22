//! The gossip files: the keyring, in Consul's format, and the members to rejoin at the next start.
//!
//! Both are in `serf/` under the data directory, readable only by their owner, and replaced atomically. The member list
//! is written only when it changes.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go;
use agent_gossip::{Key, KeyRing};
use agent_runtime::mirrored;
use agent_runtime::task::spawn_blocking;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::watch;

/// How long peer changes are batched before they are written.
const PEERS_WRITE_DELAY: Duration = Duration::from_millis(500);

/// How many removed keys are remembered.
const REMOVED_KEYS_MAX: usize = 64;

/// Why a string is not a gossip key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The string is not valid base64. The message matches Go's.
    #[error("{0}")]
    Base64(String),
    /// The key has an unsupported size.
    #[error("{0}")]
    Size(String),
}

/// Why the keyring cannot be loaded or saved.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum KeyringError {
    /// A key to save is invalid.
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
    /// The file cannot be read.
    #[error("could not use the keyring {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// The file's content is invalid.
    #[error("could not use the keyring {}: {error}", path.display())]
    Malformed { path: PathBuf, error: KeyringParseError },
    /// The file cannot be written.
    #[error("could not save the keyring {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// Why the content of a keyring file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum KeyringParseError {
    /// The content is not a JSON list of strings.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// A key is invalid.
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
    /// The list is empty.
    #[error("the file contains no gossip keys: restore it from a backup, or delete it to use the `encrypt` setting")]
    Empty,
}

/// The members to rejoin at the next start, also called peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MembersToRejoin {
    /// Whether this agent left gracefully.
    pub left: bool,
    /// The other live members.
    pub living: Vec<(Arc<str>, SocketAddr)>,
}

/// The paths of the gossip files.
#[derive(Clone, Debug)]
pub(super) struct GossipFiles {
    keys: PathBuf,
    /// The fingerprints of the keys that were removed from the keyring, one in each line.
    removed_keys: PathBuf,
    peers: PathBuf,
}

impl GossipFiles {
    /// Returns the paths of the keyring and the member list in `data_dir`.
    pub(super) fn in_data_dir(data_dir: &Path) -> GossipFiles {
        let folder = data_dir.join("serf");
        GossipFiles {
            keys: folder.join("local.keyring"),
            removed_keys: folder.join("removed-keys"),
            peers: folder.join("local.snapshot"),
        }
    }

    /// Loads the stored keyring. If there is none, stores and returns the configured key.
    ///
    /// # Errors
    /// The file cannot be read or written, or is invalid. The message includes its path.
    pub(super) fn load_keys(&self, configured: Option<Key>) -> Result<KeyRing, KeyringError> {
        let text = match read_validated_text(&self.keys, |text| parse_keys(text).is_ok()) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let ring = KeyRing::new(configured);
                if !ring.is_empty() {
                    self.store_keys(&ring)?;
                }
                return Ok(ring);
            }
            Err(error) => return Err(KeyringError::Read { path: self.keys.clone(), error }),
        };
        let ring = parse_keys(&text).map_err(|error| KeyringError::Malformed { path: self.keys.clone(), error })?;
        if configured.is_some_and(|key| ring.primary() != Some(&key)) {
            tracing::warn!(
                "the `encrypt` setting is ignored because the keyring file {} takes precedence: use \
                `lictor keyring` to change the gossip key",
                self.keys.display()
            );
        }
        Ok(ring)
    }

    /// Stores the keyring.
    ///
    /// # Errors
    /// The file cannot be written. The message includes its path, and the old file is unchanged.
    pub(super) fn store_keys(&self, ring: &KeyRing) -> Result<(), KeyringError> {
        let texts: Vec<String> = ring.keys().map(encode_key).collect();
        let text = serde_json::to_string_pretty(&texts).expect("strings are serializable");
        let stored = mirrored::write(&self.keys, text.as_bytes());
        stored.map_err(|error| KeyringError::Write { path: self.keys.clone(), error })
    }

    /// Remembers the fingerprint of a removed key.
    pub(super) fn store_removed_key(&self, fingerprint: &Key) -> Result<(), KeyringError> {
        let earlier = read_validated_text(&self.removed_keys, |_| true).unwrap_or_default();
        let newest = encode_key(fingerprint);
        let lines: Vec<&str> = [&*newest].into_iter().chain(earlier.lines()).take(REMOVED_KEYS_MAX).collect();
        let stored = mirrored::write(&self.removed_keys, lines.join("\n").as_bytes());
        stored.map_err(|error| KeyringError::Write { path: self.removed_keys.clone(), error })
    }

    /// Whether an operator has removed this key from the keyring.
    pub(super) fn was_removed(&self, key: &Key) -> bool {
        let text = read_validated_text(&self.removed_keys, |_| true);
        let line = encode_key(&key.fingerprint());
        text.is_ok_and(|text| text.lines().any(|removed| removed == line))
    }

    /// Loads the peers of the previous run. Returns no peers if the agent left gracefully. If the file is unreadable,
    /// only logs a warning.
    pub(super) fn load_peers(&self) -> Vec<SocketAddr> {
        let text = match read_validated_text(&self.peers, |_| true) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => {
                tracing::warn!(%error, "could not read {}", self.peers.display());
                return Vec::new();
            }
        };
        parse_peers(&text)
    }

    fn store_peers(&self, text: Option<&str>) -> io::Result<()> {
        match text {
            Some(text) => mirrored::write(&self.peers, text.as_bytes()),
            None => mirrored::remove(&self.peers),
        }
    }
}

fn parse_peers(text: &str) -> Vec<SocketAddr> {
    // Skip other lines, because Consul writes this file as a log with several kinds of lines.
    let living = text.lines().filter_map(|line| line.strip_prefix("alive: "));
    living.filter_map(|line| line.rsplit_once(' ')?.1.parse().ok()).collect()
}

/// Returns the members that the agent in `data_dir` last knew. Does blocking I/O, but repairs and logs nothing.
pub fn known_members(data_dir: &Path) -> Vec<SocketAddr> {
    let bytes = agent_runtime::durable_file::read_bounded(&GossipFiles::in_data_dir(data_dir).peers);
    parse_peers(&String::from_utf8_lossy(&bytes.unwrap_or_default()))
}

/// Saves the peers on every change, until the channel closes. The file is left unchanged if the agent loses all its
/// peers. The file is cleared when the agent leaves gracefully, unless `rejoin_after_leave` is set.
pub(super) async fn persist_peers(
    files: GossipFiles,
    mut changed: watch::Receiver<Arc<MembersToRejoin>>,
    rejoin_after_leave: bool,
) {
    let mut written = None;
    loop {
        let is_last = changed.changed().await.is_err();
        if !is_last && !changed.borrow_and_update().left {
            tokio::time::sleep(PEERS_WRITE_DELAY).await;
        }
        let peers = Arc::clone(&changed.borrow_and_update());
        let text = match peers.left {
            true => None,
            false => Some(peers.living.iter().map(|(name, address)| format!("alive: {name} {address}\n")).collect()),
        };
        let is_news = match &text {
            None => !rejoin_after_leave,
            Some(text) => !String::is_empty(text) && written.as_ref() != Some(text),
        };
        if is_news {
            let files = files.clone();
            let to_store = text.clone();
            let stored = spawn_blocking(move || files.store_peers(to_store.as_deref())).await;
            if let Err(error) = stored.unwrap_or_else(|error| Err(io::Error::other(error))) {
                tracing::warn!(%error, "could not save the list of known members");
            }
            written = text;
        }
        if is_last {
            return;
        }
    }
}

/// Stores the gossip keys that a new agent received, primary key first. An empty list means unencrypted gossip and
/// changes nothing.
///
/// # Errors
/// A key is invalid, or the file cannot be written.
pub fn save_keyring(data_dir: &Path, keys: &[String]) -> Result<(), KeyringError> {
    if keys.is_empty() {
        return Ok(());
    }
    let keys = keys.iter().map(|key| decode_key(key)).collect::<Result<Vec<Key>, _>>()?;
    GossipFiles::in_data_dir(data_dir).store_keys(&KeyRing::new(keys))
}

/// Replaces the stored gossip keys, for example with those of a new cluster. Behaves like [`save_keyring`], except that
/// an empty list removes the stored keys.
///
/// # Errors
/// A key is invalid, or the file cannot be written.
pub fn replace_keyring(data_dir: &Path, keys: &[String]) -> Result<(), KeyringError> {
    if !keys.is_empty() {
        return save_keyring(data_dir, keys);
    }
    let path = GossipFiles::in_data_dir(data_dir).keys;
    mirrored::remove(&path).map_err(|error| KeyringError::Write { path, error })
}

/// Whether a data directory has a keyring, such as the one that came with an invitation.
pub fn has_keyring(data_dir: &Path) -> bool {
    GossipFiles::in_data_dir(data_dir).keys.exists()
}

/// Encodes a key in Consul's format.
pub fn encode_key(key: &Key) -> String {
    STANDARD.encode(key.bytes())
}

/// Decodes a key in Consul's format.
///
/// # Errors
/// The string is not valid base64, or not a valid key.
pub fn decode_key(text: &str) -> Result<Key, KeyError> {
    Key::new(&go::base64::decode(text.as_bytes()).map_err(KeyError::Base64)?).map_err(KeyError::Size)
}

fn parse_keys(text: &str) -> Result<KeyRing, KeyringParseError> {
    let encoded: Vec<String> = serde_json::from_str(text)?;
    let ring = KeyRing::new(encoded.iter().map(|key| decode_key(key)).collect::<Result<Vec<Key>, _>>()?);
    if ring.is_empty() { Err(KeyringParseError::Empty) } else { Ok(ring) }
}

fn read_validated_text(path: &Path, is_valid: fn(&str) -> bool) -> io::Result<String> {
    let bytes =
        mirrored::read_validated(path, |bytes| agent_compat::text::decode(bytes).is_ok_and(|text| is_valid(&text)))?;
    // Detect the text encoding, because operators may edit the keyring by hand.
    Ok(agent_compat::text::decode(&bytes).map_err(io::Error::other)?.into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn test_key(byte: u8) -> Key {
        Key::new(&[byte; 32]).expect("32 bytes")
    }

    #[test]
    fn the_configured_key_is_used_only_until_a_keyring_file_exists() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = GossipFiles::in_data_dir(folder.path());
        assert!(files.load_keys(None).expect("no file is no error").is_empty());
        assert!(!files.keys.exists(), "a plain pool writes nothing");
        files.load_keys(Some(test_key(1))).expect("a key");
        assert_eq!(fs::metadata(&files.keys).expect("a file").permissions().mode() & 0o777, 0o600);
        assert_eq!(files.load_keys(Some(test_key(2))).expect("keys").primary(), Some(&test_key(1)));
    }

    #[test]
    fn a_keyring_may_be_utf8_or_utf16_with_a_bom() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = GossipFiles::in_data_dir(folder.path());
        let written = "\u{feff}[\"MDEyMzQ1Njc4OWFiY2RlZmdoaWprbG1u\"]\r\n";
        let utf16: Vec<u8> = written.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [written.as_bytes(), &utf16] {
            agent_runtime::durable_file::replace_secret(&files.keys, bytes).expect("written");
            let ring = files.load_keys(None).expect("a key of 24 bytes");
            assert_eq!(ring.primary().map(encode_key).as_deref(), Some("MDEyMzQ1Njc4OWFiY2RlZmdoaWprbG1u"));
        }
    }

    #[test]
    fn the_error_for_an_invalid_keyring_includes_the_file_path() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = GossipFiles::in_data_dir(folder.path());
        for text in ["", "[]", "[\"x\"]", "[\"Zm9v\"]", "{}"] {
            agent_runtime::durable_file::replace_secret(&files.keys, text.as_bytes()).expect("written");
            let refused = files.load_keys(None).expect_err(text).to_string();
            assert!(
                refused.starts_with("could not use the keyring ") && refused.contains("local.keyring"),
                "{refused}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_saved_member_list_is_kept_until_the_agent_leaves() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = GossipFiles::in_data_dir(folder.path());
        let (peers, changed) = watch::channel(Arc::default());
        let keeper = tokio::spawn(persist_peers(files.clone(), changed, false));
        let address: SocketAddr = "10.0.0.2:8301".parse().expect("an address");
        peers.send_replace(Arc::new(MembersToRejoin { left: false, living: vec![("b".into(), address)] }));
        tokio::time::sleep(PEERS_WRITE_DELAY * 2).await;
        peers.send_replace(Arc::new(MembersToRejoin::default()));
        drop(peers);
        keeper.await.expect("it ends");
        assert_eq!(files.load_peers(), [address], "having lost everybody is no reason to forget them");

        let (peers, changed) = watch::channel(Arc::default());
        let keeper = tokio::spawn(persist_peers(files.clone(), changed, false));
        peers.send_replace(Arc::new(MembersToRejoin { left: true, living: Vec::new() }));
        drop(peers);
        keeper.await.expect("it ends");
        assert!(files.load_peers().is_empty());
    }
}
