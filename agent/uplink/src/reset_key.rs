//! The QUIC stateless reset key. It is stored on disk so that a restarted server can reset its old connections. Other
//! servers would otherwise wait for the idle timeout.

use std::io;
use std::path::{Path, PathBuf};

use agent_runtime::env::Env;
use agent_runtime::mirrored;

/// The secret from which reset tokens are derived.
pub type StatelessResetKey = [u8; 32];

/// Why the reset key could not be loaded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ResetKeyError {
    /// The stored key could not be read.
    #[error("could not read {}: {cause}", .path.display())]
    Read { path: PathBuf, cause: io::Error },
    /// A new key could not be stored.
    #[error("could not write {}: {cause}", .path.display())]
    Write { path: PathBuf, cause: io::Error },
}

pub(crate) fn generate(env: &Env) -> StatelessResetKey {
    let mut key = StatelessResetKey::default();
    key.as_chunks_mut().0.fill_with(|| env.random.u64().to_be_bytes());
    key
}

/// Reads the stateless reset key from the data directory, or creates the key there. Performs blocking I/O.
///
/// # Errors
/// The file cannot be read or written.
pub fn load(data_dir: Option<&Path>, env: &Env) -> Result<StatelessResetKey, ResetKeyError> {
    let mut key = generate(env);
    let Some(path) = data_dir.map(|directory| directory.join("tls").join("links.key")) else { return Ok(key) };
    match mirrored::read(&path) {
        Ok(stored) if stored.len() == key.len() => key.copy_from_slice(&stored),
        Err(cause) if !matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
            return Err(ResetKeyError::Read { path, cause });
        }
        // A missing or damaged key is replaced.
        Ok(_) | Err(_) => {
            mirrored::write(&path, &key).map_err(|cause| ResetKeyError::Write { path, cause })?;
        }
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn the_stateless_reset_key_is_reused_unless_its_file_is_damaged() {
        let directory = tempfile::tempdir().expect("a directory");
        let env = Env::real();
        let first = load(Some(directory.path()), &env).expect("a new one");
        assert_eq!(load(Some(directory.path()), &env).unwrap(), first);
        fs::write(directory.path().join("tls/links.key"), "short").expect("it is there");
        let second = load(Some(directory.path()), &env).expect("a new one");
        assert_ne!(second, first);
        assert_eq!(load(Some(directory.path()), &env).unwrap(), second);
        assert_ne!(load(None, &env).unwrap(), load(None, &env).unwrap(), "nothing is stored without a directory");
    }
}
