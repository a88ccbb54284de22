//! Compresses the files of the web UI and generates the table that the agent serves them from.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use flate2::{Compression, GzBuilder};

/// The extensions of the files to serve. `LICENSE` matches files such as `preact.LICENSE`.
const SERVED_EXTENSIONS: [&str; 4] = ["js", "css", "svg", "LICENSE"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=ui");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    fs::write(out.join("ui.rs"), generate_asset_table(Path::new("ui"), &out)?)
}

/// Generates the Rust table of the files under `folder`, and writes their compressed contents to `out`.
fn generate_asset_table(folder: &Path, out: &Path) -> io::Result<String> {
    let mut names = Vec::new();
    collect_served_files(folder, "", &mut names)?;
    names.sort();
    let mut files = String::new();
    let mut all = DefaultHasher::new();
    for (place, name) in names.iter().enumerate() {
        let mut bytes = fs::read(folder.join(name))?;
        if name.ends_with(".js") && !name.starts_with("vendor/") {
            bytes = strip_comment_lines(&String::from_utf8(bytes).map_err(io::Error::other)?).into_bytes();
        }
        all.write(name.as_bytes());
        all.write(&bytes);
        let packed = out.join(format!("{place}.gz"));
        let mut writer = GzBuilder::new().write(fs::File::create(&packed)?, Compression::best());
        writer.write_all(&bytes)?;
        writer.finish()?;
        writeln!(files, "    ({name:?}, include_bytes!({packed:?})),").expect("writing to a String cannot fail");
    }
    let mark = format!("{:016x}", all.finish());
    // Prefix each asset path in the page with the assets' fingerprint. The paths stay relative, so the page can be
    // served at any URL path.
    let mut page = fs::read_to_string(folder.join("index.html"))?;
    for name in &names {
        page = page.replace(&format!("=\"{name}\""), &format!("=\"{mark}/{name}\""));
    }
    Ok(format!("const MARK: &str = {mark:?};\nconst INDEX: &str = {page:?};\nstatic FILES: &[File] = &[\n{files}];\n"))
}

/// Replaces each comment-only line with an empty line, so that the line numbers in browser errors stay correct.
///
/// This does not parse JavaScript, so no line of a template literal may start with `//` or `/*`.
fn strip_comment_lines(script: &str) -> String {
    let mut code = String::new();
    let mut is_in_block = false;
    for line in script.lines() {
        if is_in_block || line.trim_start().starts_with("/*") {
            let after_block = line.split_once("*/").map(|(_, rest)| rest);
            is_in_block = after_block.is_none();
            code.push_str(after_block.unwrap_or_default());
        } else if !line.trim_start().starts_with("//") {
            code.push_str(line);
        }
        code.push('\n');
    }
    code
}

fn collect_served_files(folder: &Path, below: &str, names: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = format!("{below}{}", path.file_name().expect("a directory entry has a file name").to_string_lossy());
        if path.is_dir() {
            collect_served_files(&path, &format!("{name}/"), names)?;
        } else if SERVED_EXTENSIONS.iter().any(|kind| path.extension().is_some_and(|extension| extension == *kind)) {
            names.push(name);
        }
    }
    Ok(())
}
