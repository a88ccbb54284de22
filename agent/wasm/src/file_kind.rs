//! Recognizes a plugin file by its first bytes.

/// The format of a plugin file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A WebAssembly component, for WASI 0.2.
    Component,
    /// A WebAssembly module, for WASI 0.1.
    Module,
    /// A gzip file, which must contain a component or a module.
    Compressed,
    /// The output of [`crate::Host::compile`].
    Precompiled,
    /// Anything else.
    Unknown,
}

/// Marks an ELF file as wasmtime's.
const WASMTIME_OS_ABI: u8 = 200;

impl FileKind {
    /// The number of bytes that [`FileKind::of`] looks at.
    pub const HEADER_BYTES: u64 = 8;

    /// Returns the kind of the file that starts with these bytes.
    pub fn of(file: &[u8]) -> FileKind {
        match file {
            [0, b'a', b's', b'm', _, _, 1, 0, ..] => FileKind::Component,
            [0, b'a', b's', b'm', 1, 0, 0, 0, ..] => FileKind::Module,
            [0x1f, 0x8b, ..] => FileKind::Compressed,
            [0x7f, b'E', b'L', b'F', _, _, _, WASMTIME_OS_ABI, ..] => FileKind::Precompiled,
            _ => FileKind::Unknown,
        }
    }

    /// Whether the file is WebAssembly, which needs a compiler and runs in the sandbox.
    pub fn is_webassembly(self) -> bool {
        matches!(self, FileKind::Component | FileKind::Module | FileKind::Compressed)
    }
}
