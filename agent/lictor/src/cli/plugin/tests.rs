//! Tests of the key and signature commands, without an agent.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use agent_core::digest::Digest;

/// Runs a command and returns its exit code, stdout and stderr.
fn run(line: &[&str]) -> (u8, String, String) {
    let args: Vec<String> = line.iter().map(|&word| word.to_owned()).collect();
    let shell = crate::cli::CliEnvironment { program: "lictor", variable: &|_| None };
    let mut out = Vec::new();
    let mut err = Vec::new();
    let code = crate::cli::run(&args, &shell, &mut out, &mut err);
    (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

fn path_string_in(folder: &Path, name: &str) -> String {
    folder.join(name).display().to_string()
}

/// Generates a key in `folder`, and returns the key file's path and the public key.
fn generate_key_file(folder: &Path, name: &str) -> (String, String) {
    let file = path_string_in(folder, name);
    let (code, public, err) = run(&["plugin", "keygen", "-out", &file]);
    assert_eq!(code, 0, "{err}");
    (file, public.trim_end().to_owned())
}

#[test]
fn signature_verification_accepts_a_signed_plugin_and_rejects_a_modified_plugin() {
    let folder = tempfile::tempdir().unwrap();
    let (ours, public) = generate_key_file(folder.path(), "ours.key");
    let (_, other) = generate_key_file(folder.path(), "other.key");
    let plugin = path_string_in(folder.path(), "redis.wasm");
    std::fs::write(&plugin, b"plugin").unwrap();
    let digest = Digest::of(b"plugin");

    let (code, out, err) = run(&["plugin", "sign", &plugin, "-key", &ours]);

    assert_eq!((code, err.as_str()), (0, ""));
    assert_eq!(out, format!("Signed {digest} with {public}: {plugin}.sig\n"));
    let good = run(&["plugin", "verify", &plugin, "-key", &other, "-key", &public]);
    assert_eq!(good, (0, format!("{digest} is signed by {public}\n"), String::new()));
    let foreign = run(&["plugin", "verify", &plugin, "-key", &other]);
    let reason = format!("{plugin}: the plugin is signed by {public}, which is not one of the keys given\n");
    assert_eq!(foreign, (1, String::new(), reason));
    std::fs::write(&plugin, b"plugim").unwrap();
    let (code, _, err) = run(&["plugin", "verify", "-key", &public, &plugin]);
    assert_eq!(code, 1);
    assert!(err.contains("the plugin's signature does not match its content"), "{err}");
    let (code, _, err) = run(&["plugin", "push", &plugin, "-name", "redis"]);
    assert_eq!((code, err.contains("is not a signature of")), (1, true), "{err}");
}

#[test]
fn a_key_file_is_owner_only_and_never_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = generate_key_file(folder.path(), "plugin.key");
    let before = std::fs::read(&file).unwrap();
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let (code, _, err) = run(&["plugin", "keygen", "-out", &file]);

    assert_eq!((code, err.starts_with("could not write the key to ")), (1, true), "{err}");
    assert_eq!(std::fs::read(&file).unwrap(), before);
}

#[test]
fn invalid_arguments_are_reported_before_any_request() {
    let folder = tempfile::tempdir().unwrap();
    let (key, _) = generate_key_file(folder.path(), "ours.key");
    let plugin = path_string_in(folder.path(), "p.wasm");
    let empty = path_string_in(folder.path(), "empty.wasm");
    let large = path_string_in(folder.path(), "large.wasm");
    std::fs::write(&plugin, b"plugin").unwrap();
    std::fs::write(&empty, b"").unwrap();
    std::fs::File::create(&large).unwrap().set_len((16 << 20) + 1).unwrap();
    for (line, reason) in [
        (&["push"][..], "Missing FILE argument"),
        (&["push", &plugin, "more"], "Too many arguments (expected 1, got 2)"),
        (&["push", &plugin], &format!("could not push {plugin}: not a WebAssembly component")),
        (&["push", &plugin, "-name", "A/B"], "\"A/B\" is not a plugin name"),
        (&["push", &empty, "-name", "p"], &format!("{empty} is empty")),
        (&["push", &large, "-name", "p"], &format!("{large} is larger than the limit of 16777216 bytes")),
        (&["push", "nowhere.wasm", "-name", "p"], "open nowhere.wasm: no such file or directory"),
        (&["push", &plugin, "-name", "p", "-sig", &key], &format!("{key}: the file is not a plugin signature")),
        (&["sign", &plugin], "-key is missing"),
        (&["sign", &plugin, "-key", &plugin], &format!("{plugin}: not a PEM private key")),
        (&["verify", &plugin], "-key is missing"),
        (&["verify", &plugin, "-key", "AAAA"], "\"AAAA\" is not a public key"),
        (&["show", "a b"], "\"a b\" is not a plugin name"),
        (&["remove"], "Missing NAME argument"),
    ] {
        let (code, out, err) = run(&[&["plugin"], line].concat());
        assert!(code == 1 && out.is_empty() && err.starts_with(reason), "{line:?}: {code} {out}{err}");
    }
}
