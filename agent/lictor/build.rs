//! Embeds the files that `plugin new` writes. Also makes the GNU linker pack relocations, which saves 1 MB of memory.

use std::io::Write as _;
use std::path::PathBuf;
use std::{env, fs, io};

use flate2::Compression;
use flate2::write::DeflateEncoder;

#[path = "src/cli/plugin/files.rs"]
#[allow(dead_code)] // the lists are here for `ALL_FILE_LISTS`
mod plugin_files;

fn main() -> io::Result<()> {
    if env::var("CARGO_CFG_TARGET_ENV").as_deref() == Ok("gnu") {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    println!("cargo::rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    fs::write(out.join("plugin.deflate"), compressed_plugin_scaffold()?)
}

/// Returns the contents of the template files that `plugin new` writes, joined by NUL bytes and compressed.
fn compressed_plugin_scaffold() -> io::Result<Vec<u8>> {
    let mut texts = Vec::new();
    for (_, source) in plugin_files::ALL_FILE_LISTS.into_iter().flatten() {
        let path = format!("../../{source}");
        println!("cargo::rerun-if-changed={path}");
        texts.push(fs::read_to_string(path)?);
    }
    let mut writer = DeflateEncoder::new(Vec::new(), Compression::best());
    writer.write_all(texts.join("\0").as_bytes())?;
    writer.finish()
}
