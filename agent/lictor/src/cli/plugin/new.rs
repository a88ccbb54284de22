//! `plugin new`: creates a project with a working plugin.
//!
//! The files come from `sdk/` and are embedded in the binary, so a plugin author needs no checkout. Placeholders such
//! as `{{name}}` are replaced in every file.

use std::fs;
use std::io::Read;
use std::path::Path;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_core::state::plugin::check_name;
use flate2::read::DeflateDecoder;

use super::files::{
    ALL_FILE_LISTS, C_FILES, COMPONENTIZE_FILES, EXAMPLE_FILES, GO_FILES, JS_FILES, PYTHON_FILES, RUST_FILES,
    RUST_SDK_FILES, SCRIPT_FILES, TEST_FILES, TemplateFile, WIT_FILES,
};
use super::single_argument;

/// The flags of `plugin new`.
pub const FLAGS: &[FlagSpec] = &[
    FlagSpec::value("kind", "kind", "Kind of plugin: check, renderer, notifier or discoverer. (default \"check\")"),
    FlagSpec::value(
        "lang",
        "language",
        "Language of the project: script (JavaScript without a build), rust, c, go, python or js. Renderers and \
         notifiers require rust, and discoverers rust, python or js. The default is script for a check, and otherwise \
         rust.",
    ),
];

/// A kind of plugin, and the kind-specific text for its project files.
struct PluginKind {
    name: &'static str,
    /// The WIT world.
    world: &'static str,
    /// The flags with which `plugin run` runs the generated example plugin.
    flags: &'static str,
    /// The service that must be running for the example to work.
    peer: &'static str,
}

const KINDS: [PluginKind; 4] = [
    PluginKind {
        name: "check",
        world: "health-check",
        flags: r#"-config '{"url": "http://127.0.0.1:9999/"}' -allow-url http://127.0.0.1:9999/"#,
        peer: "an HTTP server on port 9999, such as `python3 -m http.server 9999`",
    },
    PluginKind {
        name: "renderer",
        world: "template-renderer",
        flags: r#"-config '{"service": "consul"}'"#,
        peer: "a local agent",
    },
    PluginKind {
        name: "notifier",
        world: "alert-notifier",
        flags: r#"-config '{"url": "http://127.0.0.1:9999/"}' -allow-url http://127.0.0.1:9999/"#,
        peer: "an HTTP server on port 9999",
    },
    PluginKind {
        name: "discoverer",
        world: "service-discoverer",
        flags: r#"-config '{"url": "http://127.0.0.1:9999/"}' -allow-url http://127.0.0.1:9999/"#,
        peer: "an HTTP server on port 9999 that returns a list like the one in `tests.hcl`",
    },
];

/// The contents of the files in [`ALL_FILE_LISTS`], in order, concatenated and compressed by `build.rs`.
const TEMPLATE_ARCHIVE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/plugin.deflate"));

/// Runs `plugin new`.
pub fn create_plugin_project(run: &mut Invocation) -> Result<(), Failure> {
    let name = single_argument(run, "NAME")?;
    check_name(&name).map_err(Failure::new)?;
    let kind = run.flags.last("kind").unwrap_or("check");
    let language = run.flags.last("lang").unwrap_or(if kind == "check" { "script" } else { "rust" });
    let (sdk, parts): (&str, &[&[TemplateFile]]) = match language {
        "script" => ("", &[SCRIPT_FILES]),
        "rust" => ("lictor-plugin", &[RUST_FILES, RUST_SDK_FILES]),
        "c" => ("", &[C_FILES, COMPONENTIZE_FILES]),
        "go" => ("", &[GO_FILES, COMPONENTIZE_FILES]),
        "python" => ("", &[PYTHON_FILES]),
        "js" => ("", &[JS_FILES]),
        other => {
            return Err(Failure::new(format!(
                "-lang {other:?} is not supported: use script, rust, c, go, python or js"
            )));
        }
    };
    let (kind, example) = resolve_plugin_kind(language, kind)?;
    let placeholders = [
        ("{{name}}", name.as_str()),
        ("{{wasm}}", &name.replace('-', "_")),
        ("{{kind}}", kind.name),
        ("{{world}}", kind.world),
        ("{{peer}}", kind.peer),
        ("{{flags}}", kind.flags),
    ];
    let folder = Path::new(&name);
    let failed = |path: &Path, error| {
        Failure::new(format!("could not write {}: {}", path.display(), go::format_io_error(&error)))
    };
    let mut texts = String::new();
    DeflateDecoder::new(TEMPLATE_ARCHIVE)
        .read_to_string(&mut texts)
        .expect("build.rs produces a valid compressed archive");
    let texts: Vec<(&TemplateFile, &str)> = ALL_FILE_LISTS.iter().copied().flatten().zip(texts.split('\0')).collect();
    // `create_dir` fails if the directory exists, so no existing work is overwritten.
    fs::create_dir(folder).map_err(|error| failed(folder, error))?;
    let wit = WIT_FILES.iter().filter(|_| language != "script").map(|file| (folder.join(sdk).join(file.0), file));
    let files = parts.iter().copied().flatten().chain(example).map(|file| (folder.join(file.0), file));
    for (path, file) in files.chain(wit) {
        let (_, text) =
            texts.iter().find(|(known, _)| *known == file).expect("the embedded archive contains every project file");
        let text = placeholders.iter().fold((*text).to_owned(), |text, (from, to)| text.replace(from, to));
        let parent = path.parent().unwrap_or(folder);
        fs::create_dir_all(parent).and_then(|()| fs::write(&path, text)).map_err(|error| failed(&path, error))?;
    }
    run.print_line(&format!("Created a {} plugin in {name}/. See {name}/README.md for how to try it.", kind.name));
    Ok(())
}

/// Looks up a plugin kind by name, and returns it with its source files and tests for `language`.
fn resolve_plugin_kind(
    language: &str,
    kind: &str,
) -> Result<(&'static PluginKind, Vec<&'static TemplateFile>), Failure> {
    let unknown = || format!("-kind {kind:?} is not supported: use check, renderer, notifier or discoverer");
    let kind = KINDS.iter().find(|known| known.name == kind).ok_or_else(|| Failure::new(unknown()))?;
    if (language, kind.name) == ("script", "check") {
        return Ok((kind, Vec::new()));
    }
    let prefix = format!("sdk/templates/{language}/{}.", kind.name);
    let mut files: Vec<_> = EXAMPLE_FILES.iter().filter(|(_, source)| source.starts_with(&prefix)).collect();
    if files.is_empty() {
        return Err(Failure::new(format!(
            "-kind {} is not available with -lang {language}: use -lang rust",
            kind.name
        )));
    }
    let tests = format!("sdk/templates/shared/{}.hcl", kind.name);
    files.extend(TEST_FILES.iter().filter(|(_, source)| *source == tests));
    Ok((kind, files))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_sdk_file_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let templates =
            ["script", "rust", "c", "go", "python", "js", "shared"].map(|name| format!("sdk/templates/{name}"));
        for folder in templates.iter().map(String::as_str).chain(["sdk/rust/src", "sdk/rust/src/http"]) {
            let there = fs::read_dir(root.join(folder)).unwrap();
            let mut there: BTreeSet<String> =
                there.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().display())).collect();
            there.remove("sdk/rust/src/http");
            let embedded = ALL_FILE_LISTS.iter().copied().flatten().map(|(_, source)| (*source).to_owned());
            assert_eq!(
                embedded.filter(|source| Path::new(source).parent() == Some(folder.as_ref())).collect::<BTreeSet<_>>(),
                there
            );
        }
        let wit = fs::read_dir(root.join("wit")).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(wit.filter(|name| name.display().to_string().ends_with(".wit")).count(), WIT_FILES.len());
    }
}
