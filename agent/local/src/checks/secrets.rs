//! Reads the secret files that a check refers to. The files are read for each run, so a new value needs no reload.

use std::io;
use std::path::Path;

use agent_core::origin::CheckRunPermissions;
use agent_core::secret::reference::SecretValues;
use agent_core::secret::{Redactor, Secret};
use tokio::io::AsyncReadExt;

use super::dial::go_style_os_error;

const FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads a check's secrets. Returns their values, and a redactor that hides those values.
///
/// # Errors
/// A file cannot be read. The error message becomes the check's output.
pub(crate) async fn read_check_secrets(permit: &CheckRunPermissions) -> Result<(SecretValues, Redactor), String> {
    let (mut values, mut redactor) = (SecretValues::new(), Redactor::default());
    for (name, path) in &permit.secrets {
        let value = read_secret_file(path).await.map_err(|error| {
            format!("could not read the secret {name:?} from {}: {}", path.display(), go_style_os_error(&error))
        })?;
        redactor.add_configured_secret(&value);
        values.insert(name.clone(), value);
    }
    Ok((values, redactor))
}

/// The text of a file without its final line break.
async fn read_secret_file(path: &Path) -> io::Result<Secret> {
    // Accept only regular files, because opening a pipe would block a thread forever.
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::Error::other("the path is not a regular file"));
    }
    let mut bytes = Vec::new();
    if tokio::fs::File::open(path).await?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).await? as u64
        > FILE_BYTES_MAX
    {
        return Err(io::Error::other(format!("the file is larger than {FILE_BYTES_MAX} bytes")));
    }
    let text = agent_compat::text::decode(&bytes).map_err(|_| io::Error::other("the file is not text"))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::other("the file is empty")),
        value => Ok(Secret(value.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_secret_file_may_have_a_bom_a_trailing_newline_or_utf16_encoding() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let utf16: Vec<u8> = "\u{feff}pä ss\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["pä ss".as_bytes(), "pä ss\n".as_bytes(), "\u{feff}pä ss\r\n".as_bytes(), &utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read_secret_file(&path).await.unwrap().0, "pä ss");
        }
        for bytes in [vec![b'\n'], vec![b'x'; 1 << 17]] {
            std::fs::write(&path, bytes).unwrap();
            assert!(read_secret_file(&path).await.is_err());
        }
        assert!(read_secret_file(directory.path()).await.is_err());
    }
}
