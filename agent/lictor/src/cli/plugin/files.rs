//! Lists the template files for a new plugin project. `build.rs` compresses the files in the order of these lists.

/// A file's path in the new project, and its path in the repository.
pub type TemplateFile = (&'static str, &'static str);

/// The files of every Rust project.
pub const RUST_FILES: &[TemplateFile] = &[
    ("Cargo.lock", "sdk/templates/rust/Cargo.lock"),
    // The template is not named Cargo.toml, because Cargo parses every Cargo.toml in a repository that it installs
    // from, and would reject the placeholder package name.
    ("Cargo.toml", "sdk/templates/rust/manifest.toml"),
    ("README.md", "sdk/templates/rust/README.md"),
    (".gitignore", "sdk/templates/rust/gitignore"),
];

/// The Rust SDK, which is copied into every Rust project.
pub const RUST_SDK_FILES: &[TemplateFile] = &[
    ("lictor-plugin/Cargo.toml", "sdk/rust/Cargo.toml"),
    ("lictor-plugin/src/bindings.rs", "sdk/rust/src/bindings.rs"),
    ("lictor-plugin/src/catalog.rs", "sdk/rust/src/catalog.rs"),
    ("lictor-plugin/src/device.rs", "sdk/rust/src/device.rs"),
    ("lictor-plugin/src/discover.rs", "sdk/rust/src/discover.rs"),
    ("lictor-plugin/src/explain.rs", "sdk/rust/src/explain.rs"),
    ("lictor-plugin/src/files.rs", "sdk/rust/src/files.rs"),
    ("lictor-plugin/src/gateway.rs", "sdk/rust/src/gateway.rs"),
    ("lictor-plugin/src/http.rs", "sdk/rust/src/http.rs"),
    ("lictor-plugin/src/http/auth.rs", "sdk/rust/src/http/auth.rs"),
    ("lictor-plugin/src/http/charset.rs", "sdk/rust/src/http/charset.rs"),
    ("lictor-plugin/src/http/compression.rs", "sdk/rust/src/http/compression.rs"),
    ("lictor-plugin/src/http/cookies.rs", "sdk/rust/src/http/cookies.rs"),
    ("lictor-plugin/src/http/challenges.rs", "sdk/rust/src/http/challenges.rs"),
    ("lictor-plugin/src/http/digest.rs", "sdk/rust/src/http/digest.rs"),
    ("lictor-plugin/src/http/redirect.rs", "sdk/rust/src/http/redirect.rs"),
    ("lictor-plugin/src/http/session.rs", "sdk/rust/src/http/session.rs"),
    ("lictor-plugin/src/http/transport.rs", "sdk/rust/src/http/transport.rs"),
    ("lictor-plugin/src/http/userinfo.rs", "sdk/rust/src/http/userinfo.rs"),
    ("lictor-plugin/src/icmp.rs", "sdk/rust/src/icmp.rs"),
    ("lictor-plugin/src/key_derivation.rs", "sdk/rust/src/key_derivation.rs"),
    ("lictor-plugin/src/lib.rs", "sdk/rust/src/lib.rs"),
    ("lictor-plugin/src/log.rs", "sdk/rust/src/log.rs"),
    ("lictor-plugin/src/notify.rs", "sdk/rust/src/notify.rs"),
    ("lictor-plugin/src/outcome.rs", "sdk/rust/src/outcome.rs"),
    ("lictor-plugin/src/password.rs", "sdk/rust/src/password.rs"),
    ("lictor-plugin/src/plugin.rs", "sdk/rust/src/plugin.rs"),
    ("lictor-plugin/src/progress.rs", "sdk/rust/src/progress.rs"),
    ("lictor-plugin/src/serial.rs", "sdk/rust/src/serial.rs"),
    ("lictor-plugin/src/lasting_state.rs", "sdk/rust/src/lasting_state.rs"),
    ("lictor-plugin/src/state.rs", "sdk/rust/src/state.rs"),
    ("lictor-plugin/src/system.rs", "sdk/rust/src/system.rs"),
    ("lictor-plugin/src/tcp.rs", "sdk/rust/src/tcp.rs"),
    ("lictor-plugin/src/text.rs", "sdk/rust/src/text.rs"),
    ("lictor-plugin/src/threshold.rs", "sdk/rust/src/threshold.rs"),
    ("lictor-plugin/src/tls.rs", "sdk/rust/src/tls.rs"),
    ("lictor-plugin/src/udp.rs", "sdk/rust/src/udp.rs"),
    ("lictor-plugin/src/unix.rs", "sdk/rust/src/unix.rs"),
    ("lictor-plugin/src/word.rs", "sdk/rust/src/word.rs"),
];

/// The example source files for each language and plugin kind. Their repository paths have the prefix
/// `sdk/templates/LANGUAGE/KIND.`.
pub const EXAMPLE_FILES: &[TemplateFile] = &[
    ("src/lib.rs", "sdk/templates/rust/check.rs"),
    ("config.schema.json", "sdk/templates/rust/check.schema.json"),
    ("src/lib.rs", "sdk/templates/rust/renderer.rs"),
    ("config.schema.json", "sdk/templates/rust/renderer.schema.json"),
    ("src/lib.rs", "sdk/templates/rust/notifier.rs"),
    ("config.schema.json", "sdk/templates/rust/notifier.schema.json"),
    ("src/lib.rs", "sdk/templates/rust/discoverer.rs"),
    ("config.schema.json", "sdk/templates/rust/discoverer.schema.json"),
    ("app.py", "sdk/templates/python/check.py"),
    ("check.js", "sdk/templates/js/check.js"),
    ("app.py", "sdk/templates/python/discoverer.py"),
    ("discoverer.js", "sdk/templates/js/discoverer.js"),
    ("check.c", "sdk/templates/c/check.c"),
    ("check.go", "sdk/templates/go/check.go"),
];

/// All files of a check for the bundled `script` plugin.
pub const SCRIPT_FILES: &[TemplateFile] = &[
    ("README.md", "sdk/templates/script/README.md"),
    ("check.js", "sdk/templates/script/check.js"),
    ("fleet.hcl", "sdk/templates/script/fleet.hcl"),
    ("lictor.d.ts", "sdk/templates/script/lictor.d.ts"),
    ("tests.hcl", "sdk/templates/script/tests.hcl"),
];

/// The files of every Python project.
pub const PYTHON_FILES: &[TemplateFile] =
    &[("README.md", "sdk/templates/python/README.md"), ("requirements.txt", "sdk/templates/python/requirements.txt")];

/// The files of every JavaScript project.
pub const JS_FILES: &[TemplateFile] = &[
    ("README.md", "sdk/templates/js/README.md"),
    ("build.mjs", "sdk/templates/js/build.mjs"),
    ("package-lock.json", "sdk/templates/js/package-lock.json"),
    ("package.json", "sdk/templates/js/package.json"),
];

/// The files of every C project.
pub const C_FILES: &[TemplateFile] = &[
    ("README.md", "sdk/templates/c/README.md"),
    ("lictor.c", "sdk/templates/c/lictor.c"),
    ("lictor.h", "sdk/templates/c/lictor.h"),
];

/// The files of every Go project.
pub const GO_FILES: &[TemplateFile] = &[
    ("README.md", "sdk/templates/go/README.md"),
    // The template is not named go.mod, because Go's tools would reject the placeholder module name.
    ("go.mod", "sdk/templates/go/module.txt"),
    ("lictor.go", "sdk/templates/go/lictor.go"),
];

/// The build tooling of C and Go projects. It converts the compiler's WebAssembly module into a component.
pub const COMPONENTIZE_FILES: &[TemplateFile] = &[
    ("componentize.mjs", "sdk/templates/shared/componentize.mjs"),
    ("package.json", "sdk/templates/shared/package.json"),
];

/// The `tests.hcl` template for each plugin kind. It tests the example plugin, and is the same for all languages. The
/// repository paths are `sdk/templates/shared/KIND.hcl`.
pub const TEST_FILES: &[TemplateFile] = &[
    ("tests.hcl", "sdk/templates/shared/check.hcl"),
    ("tests.hcl", "sdk/templates/shared/renderer.hcl"),
    ("tests.hcl", "sdk/templates/shared/notifier.hcl"),
    ("tests.hcl", "sdk/templates/shared/discoverer.hcl"),
];

/// The WIT interface definitions.
pub const WIT_FILES: &[TemplateFile] = &[
    ("wit/about.wit", "wit/about.wit"),
    ("wit/capabilities.wit", "wit/capabilities.wit"),
    ("wit/check.wit", "wit/check.wit"),
    ("wit/discover.wit", "wit/discover.wit"),
    ("wit/extensions.wit", "wit/extensions.wit"),
    ("wit/notify.wit", "wit/notify.wit"),
    ("wit/render.wit", "wit/render.wit"),
];

/// All file lists.
pub const ALL_FILE_LISTS: [&[TemplateFile]; 11] = [
    SCRIPT_FILES,
    RUST_FILES,
    RUST_SDK_FILES,
    EXAMPLE_FILES,
    PYTHON_FILES,
    JS_FILES,
    C_FILES,
    GO_FILES,
    COMPONENTIZE_FILES,
    TEST_FILES,
    WIT_FILES,
];
