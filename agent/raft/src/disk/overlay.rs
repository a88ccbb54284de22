//! An overlay directory, which keeps all changes in memory. With an overlay, the storage can be opened and read even if
//! the disk rejects writes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::backend::InMemoryFileOverlay;
use super::directory::{Dir, Directory, File, OpenMode, RandomAccessFile};

/// Returns a view of the current files of `dir` that keeps all changes in memory. The real files are not modified.
pub(super) fn create_overlay_directory(dir: &Dir) -> io::Result<Dir> {
    let open = |name: String| {
        let file = InMemoryFileOverlay::new(dir.open(&name, OpenMode::Read)?)?;
        Ok((name, Arc::new(file)))
    };
    let files = dir.list()?.into_iter().map(open).collect::<io::Result<_>>()?;
    Ok(Arc::new(OverlayDirectory { dir: Arc::clone(dir), files: Mutex::new(files) }))
}

struct OverlayDirectory {
    dir: Dir,
    files: Mutex<BTreeMap<String, Arc<InMemoryFileOverlay>>>,
}

impl OverlayDirectory {
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<InMemoryFileOverlay>>> {
        self.files.lock()
    }
}

impl Directory for OverlayDirectory {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path(name)
    }

    fn open(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        let mut files = self.files();
        if mode == OpenMode::Create {
            files.insert(name.to_owned(), Arc::default());
        }
        Ok(Box::new(OverlayFileHandle(Arc::clone(files.get(name).ok_or(io::ErrorKind::NotFound)?))))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Debug)]
struct OverlayFileHandle(Arc<InMemoryFileOverlay>);

impl RandomAccessFile for OverlayFileHandle {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}
