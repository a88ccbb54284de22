//! The file descriptors of a module.
//!
//! A module gets a single preopen, `/`, and the host finds the grant for each path. The libraries of Zig and
//! AssemblyScript use only the first preopen, and that of Go would take `/var/log2` for a path below `/var/log`.

use std::collections::BTreeMap;

use wasmtime_wasi::cli::WasiCliView;
use wasmtime_wasi::p1::types::{Errno, Error, Fd, Fdflags, Fdstat, Filetype, Rights};
use wasmtime_wasi::p2::bindings::cli::{stderr, stdin, stdout};
use wasmtime_wasi::p2::bindings::filesystem::preopens;
use wasmtime_wasi::p2::bindings::filesystem::types::{DirectoryEntry, HostDescriptor};
use wasmtime_wasi::p2::{DynInputStream, DynOutputStream};

use super::Result;
use crate::filesystem::Handle;
use crate::state::RunState;

pub(super) const ROOT_PATH: &str = "/";

pub(super) enum Descriptor {
    Input(DynInputStream),
    Output(DynOutputStream),
    Root,
    /// A file or directory.
    Opened(OpenFile),
}

pub(super) struct OpenFile {
    handle: Handle,
    pub(super) kind: Filetype,
    pub(super) flags: Fdflags,
    pub(super) position: u64,
}

impl OpenFile {
    pub(super) fn handle(&self) -> Handle {
        Handle::new_borrow(self.handle.rep())
    }
}

impl Descriptor {
    pub(super) fn as_file(&mut self) -> Result<&mut OpenFile> {
        match self {
            Descriptor::Opened(file) if file.kind != Filetype::Directory => Ok(file),
            Descriptor::Opened(_) | Descriptor::Root => Err(Errno::Isdir.into()),
            Descriptor::Input(_) | Descriptor::Output(_) => Err(Errno::Spipe.into()),
        }
    }

    /// A directory passes on all rights. Otherwise, the C library would silently open a file for reading only.
    pub(super) fn status(&self) -> Fdstat {
        let (fs_filetype, fs_flags, fs_rights_base) = match self {
            Descriptor::Input(_) => (Filetype::Unknown, Fdflags::empty(), Rights::FD_READ),
            Descriptor::Output(_) => (Filetype::Unknown, Fdflags::empty(), Rights::FD_WRITE),
            Descriptor::Opened(file) if file.kind != Filetype::Directory => {
                (file.kind, file.flags, Rights::all() - Rights::FD_WRITE)
            }
            Descriptor::Opened(_) | Descriptor::Root => {
                (Filetype::Directory, Fdflags::empty(), Rights::all() - Rights::FD_WRITE - Rights::FD_SEEK)
            }
        };
        Fdstat { fs_filetype, fs_flags, fs_rights_base, fs_rights_inheriting: Rights::all() }
    }
}

/// Its size is bounded by the run's resource table, which has an entry for each open file.
#[derive(Default)]
pub(crate) struct DescriptorTable {
    open: BTreeMap<u32, Descriptor>,
    /// The entries of the directories that are being listed, by descriptor.
    pub(super) listings: BTreeMap<u32, Vec<DirectoryEntry>>,
    /// The preopens that a component would get.
    mounts: Vec<(Handle, String)>,
}

impl DescriptorTable {
    pub(super) fn get(&mut self, fd: Fd) -> Result<&mut Descriptor> {
        Ok(self.open.get_mut(&fd.into()).ok_or(Errno::Badf)?)
    }

    /// Returns the directory or granted path in which `path` starts, and the rest of `path`.
    pub(super) fn locate(&mut self, base: Fd, path: &str) -> Result<(Handle, String)> {
        match self.get(base)? {
            Descriptor::Opened(directory) if directory.kind == Filetype::Directory => {
                Ok((directory.handle(), path.to_owned()))
            }
            Descriptor::Root => {
                let matches = self.mounts.iter().filter_map(|(handle, mount)| Some((handle, path_below(mount, path)?)));
                let (handle, rest) = matches.min_by_key(|(_, rest)| rest.len()).ok_or(Errno::Acces)?;
                Ok((Handle::new_borrow(handle.rep()), if rest.is_empty() { "." } else { rest }.to_owned()))
            }
            _ => Err(Errno::Notdir.into()),
        }
    }

    fn remove(&mut self, fd: Fd) -> Result<Descriptor> {
        self.listings.remove(&fd.into());
        Ok(self.open.remove(&fd.into()).ok_or(Errno::Badf)?)
    }
}

impl RunState {
    /// Opens the descriptors with which a module starts.
    pub(crate) fn open_initial_descriptors(&mut self) -> wasmtime::Result<()> {
        let input = stdin::Host::get_stdin(&mut self.cli())?;
        let output = stdout::Host::get_stdout(&mut self.cli())?;
        let errors = stderr::Host::get_stderr(&mut self.cli())?;
        let initial = [
            Descriptor::Input(self.table.delete(input)?),
            Descriptor::Output(self.table.delete(output)?),
            Descriptor::Output(self.table.delete(errors)?),
            Descriptor::Root,
        ];
        self.descriptors.open.extend((0..).zip(initial));
        self.descriptors.mounts = preopens::Host::get_directories(self)?;
        Ok(())
    }

    /// Gives an opened file the lowest free number.
    pub(super) async fn add_descriptor(&mut self, handle: Handle, flags: Fdflags) -> Result<Fd> {
        let kind = self.get_type(Handle::new_borrow(handle.rep())).await?.try_into().unwrap_or(Filetype::Unknown);
        let open = &mut self.descriptors.open;
        let fd = (0..=u32::MAX).find(|fd| !open.contains_key(fd)).ok_or(Errno::Mfile)?;
        open.insert(fd, Descriptor::Opened(OpenFile { handle, kind, flags, position: 0 }));
        Ok(fd.into())
    }

    pub(super) fn close_descriptor(&mut self, fd: Fd) -> Result<()> {
        match self.descriptors.remove(fd)? {
            Descriptor::Opened(file) => HostDescriptor::drop(self, file.handle).map_err(Error::trap),
            _ => Ok(()),
        }
    }

    pub(super) fn renumber_descriptor(&mut self, from: Fd, to: Fd) -> Result<()> {
        self.descriptors.get(from)?;
        if from != to {
            self.close_descriptor(to)?;
            let moved = self.descriptors.remove(from)?;
            self.descriptors.open.insert(to.into(), moved);
        }
        Ok(())
    }
}

/// Returns the rest of `path`, if it starts with the names in `mount`. A relative path starts at the root.
fn path_below<'a>(mount: &str, path: &'a str) -> Option<&'a str> {
    let trim = |mut path: &'a str| loop {
        match path.strip_prefix('/').or_else(|| path.strip_prefix("./")) {
            Some(rest) => path = rest,
            None => return path,
        }
    };
    let mut names = mount.split('/').filter(|name| !matches!(*name, "" | "."));
    names.try_fold(trim(path), |rest, name| {
        let (first, rest) = rest.split_once('/').unwrap_or((rest, ""));
        (first == name).then(|| trim(rest))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_below_a_mount_only_by_whole_names() {
        for (path, rest) in [
            ("var/log", Some("")),
            ("/var//./log/a/", Some("a/")),
            ("./var/log/../lib", Some("../lib")),
            ("var/log2/a", None),
            ("var", None),
            ("etc/../var/log", None),
        ] {
            assert_eq!(path_below("/var/log/", path), rest, "{path}");
        }
        assert_eq!(path_below("/", "/etc/hosts"), Some("etc/hosts"));
    }
}
