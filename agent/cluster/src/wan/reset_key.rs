//! The QUIC stateless reset key. It is stored on disk so that a restarted server can reset its old connections. Other
//! servers would otherwise wait for the 30-second idle timeout.

use std::io;
use std::path::Path;

use agent_runtime::env::Env;
use agent_runtime::mirrored;

/// A key, in bytes.
pub(super) type ResetKey = [u8; 32];

/// The key of this server: that of its data folder, or a new one.
///
/// # Errors
/// The file can't be read or written; the text names it.
pub(super) fn load(data_dir: Option<&Path>, env: &Env) -> Result<ResetKey, String> {
    let mut key = ResetKey::default();
    key.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&env.random.u64().to_be_bytes()));
    let Some(path) = data_dir.map(|folder| folder.join("tls").join("links.key")) else { return Ok(key) };
    match mirrored::read(&path) {
        Ok(kept) if kept.len() == key.len() => key.copy_from_slice(&kept),
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
            return Err(format!("could not read {}: {error}", path.display()));
        }
        // What is damaged is of no use to anybody.
        Ok(_) | Err(_) => {
            mirrored::write(&path, &key).map_err(|error| format!("could not write {}: {error}", path.display()))?;
        }
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_key_stays_the_same_and_a_damaged_one_is_replaced() {
        let (folder, env) = (tempfile::tempdir().expect("a folder"), Env::real());
        let first = load(Some(folder.path()), &env).expect("a new one");
        assert_eq!(load(Some(folder.path()), &env), Ok(first));
        fs::write(folder.path().join("tls/links.key"), "short").expect("it is there");
        let second = load(Some(folder.path()), &env).expect("a new one");
        assert_ne!(second, first);
        assert_eq!(load(Some(folder.path()), &env), Ok(second));
        assert_ne!(load(None, &env), load(None, &env), "nothing is kept without a folder");
    }
}
