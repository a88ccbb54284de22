//! `plugin new`: creates a project with a working health check plugin.
//!
//! The files come from `sdk/` and are embedded in the binary, so a plugin author needs no checkout. `{{name}}` in a
//! file becomes the plugin's name, and `{{wasm}}` the name that Cargo gives its component.

use std::fs;
use std::io::Read;
use std::path::Path;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_core::state::plugin::check_name;
use flate2::read::DeflateDecoder;

use super::files::{ALL, File, JS, PYTHON, RUST, RUST_SDK, WIT};
use super::only_word;

/// Its flags.
pub const FLAGS: &[FlagSpec] =
    &[FlagSpec::value("lang", "language", "Language of the project: rust, python or js. (default \"rust\")")];

/// The texts of [`ALL`] in its order, as `build.rs` has joined and compressed them.
const TEXTS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/plugin.deflate"));

/// `plugin new`.
pub fn new(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_word(run, "NAME")?;
    check_name(&name).map_err(Failure::new)?;
    let (sdk, parts): (&str, &[&[File]]) = match run.flags.last("lang").unwrap_or("rust") {
        "rust" => ("lictor-plugin", &[RUST, RUST_SDK]),
        "python" => ("", &[PYTHON]),
        "js" => ("", &[JS]),
        other => return Err(Failure::new(format!("-lang {other:?} is not supported: use rust, python or js"))),
    };
    let folder = Path::new(&name);
    let failed =
        |path: &Path, error| Failure::new(format!("could not write {}: {}", path.display(), go::io_error(&error)));
    let mut texts = String::new();
    DeflateDecoder::new(TEXTS).read_to_string(&mut texts).expect("build.rs produces a valid compressed archive");
    let texts: Vec<(&File, &str)> = ALL.iter().copied().flatten().zip(texts.split('\0')).collect();
    // What is there may be somebody's work.
    fs::create_dir(folder).map_err(|error| failed(folder, error))?;
    let wit = WIT.iter().map(|file| (folder.join(sdk).join(file.0), file));
    let files = parts.iter().copied().flatten().map(|file| (folder.join(file.0), file));
    for (path, file) in files.chain(wit) {
        let (_, text) =
            texts.iter().find(|(known, _)| *known == file).expect("the embedded archive contains every project file");
        let text = text.replace("{{name}}", &name).replace("{{wasm}}", &name.replace('-', "_"));
        let parent = path.parent().unwrap_or(folder);
        fs::create_dir_all(parent).and_then(|()| fs::write(&path, text)).map_err(|error| failed(&path, error))?;
    }
    run.line(&format!("Created a check plugin in {name}/. See {name}/README.md for how to build it."));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_file_of_the_sdk_goes_along() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (folder, prefix, files) in [
            ("sdk/rust/src", "lictor-plugin/src/", RUST_SDK),
            ("sdk/templates/python", "", PYTHON),
            ("sdk/templates/js", "", JS),
        ] {
            let there = fs::read_dir(root.join(folder)).unwrap();
            let there: BTreeSet<String> =
                there.map(|entry| format!("{prefix}{}", entry.unwrap().file_name().display())).collect();
            let ours = files
                .iter()
                .map(|(to, _)| (*to).to_owned())
                .filter(|to| to.starts_with(prefix) && !to.ends_with("plugin/Cargo.toml"));
            assert_eq!(ours.collect::<BTreeSet<_>>(), there, "{folder}");
        }
        let wit = fs::read_dir(root.join("wit")).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(wit.filter(|name| name.display().to_string().ends_with(".wit")).count(), WIT.len());
    }
}
