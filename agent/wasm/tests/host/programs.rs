//! Tests modules of WASI 0.1, and plain programs as renderers.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use agent_wasm::{CompileTarget, DirectoryGrant, Grants, Host, Limits, LoadError, Status};
use real::guests::guest_module;

use crate::fixture::{Fixture, assert_report_contains};

fn module_fixture() -> Fixture {
    Fixture { uses_module: true, ..Fixture::new() }
}

#[tokio::test]
async fn a_module_lists_a_large_directory_and_is_told_what_it_may_not_use() {
    let fixture = module_fixture();
    let folder = tempfile::tempdir().unwrap();
    (0..500).for_each(|number| std::fs::write(folder.path().join(format!("file-{number}")), "ab").unwrap());
    let directories = vec![DirectoryGrant { host: folder.path().into(), guest: "/var/log".into() }];
    let grants = Grants { directories, ..Grants::default() };
    let limits = Limits { cpu: Duration::from_secs(5), ..Limits::default() };
    for (what, with, expected) in [
        ("list", "/var/log", "Passing: 500 1000"),
        ("read", "var/log/file-1", "Passing: ab"),
        ("read", "/var/logfile-1", "was not allowed to read /var/logfile-1: add it to allow.files"),
        ("connect", "127.0.0.1:1", "WASI 0.1 has no sockets"),
    ] {
        assert_report_contains(&fixture.run_hostile_guest(what, with, &grants, &limits).await, &[expected]);
    }

    std::os::unix::fs::symlink(folder.path().join("file-1"), folder.path().join("link")).unwrap();
    let ran = fixture.run_hostile_guest("read", "/var/log/link", &grants, &limits).await;
    assert_report_contains(&ran, &["could not open link: its link is absolute"]);
    std::fs::write(folder.path().join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
    let ran = fixture.run_hostile_guest("list", "/var/log", &grants, &limits).await;
    assert!(ran.result.unwrap_err().to_string().contains("the name of a file is not UTF-8"));
}

#[tokio::test]
async fn a_precompiled_module_is_native_code_and_needs_trust() {
    let fixture = Fixture::new();
    for target in [CompileTarget::parse(std::env::consts::ARCH).unwrap(), CompileTarget::Portable] {
        let compiled = Host::compile(&guest_module(), target).unwrap();
        assert_eq!(fixture.host.load(compiled.clone()).await.unwrap_err(), LoadError::Precompiled);
        let plugin = fixture.host.load_trusted_file(compiled).await.unwrap();
        let ran = plugin.check(&Grants::default(), &Limits::default(), "", r#"{"args": ["exit", ""]}"#).await;
        assert_eq!(ran.result.unwrap().status, Status::Critical);
    }
}

#[tokio::test]
async fn a_module_that_cannot_run_is_rejected_with_the_reason() {
    let types = &b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0"[..];
    let start = &b"\x07\x0a\x01\x06_start\0\0"[..];
    for (sections, expected) in [
        (vec![], "exports no function _start"),
        (vec![&b"\x02\x0d\x01\x03env\x05abort\0\0"[..], start], "imports env.abort, but a module gets only WASI 0.1"),
        // A tag, which is the type of an exception.
        (vec![&b"\x0d\x03\x01\0\0"[..]], "an unsupported feature"),
        (vec![start], "damaged"),
    ] {
        let error = Fixture::new().host.load([types, &sections.concat()].concat()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_rendered_file_is_complete_and_stays_out_of_the_log() {
    let fixture = Fixture::new();
    let plugin = fixture.host.load(guest_module()).await.unwrap();
    let limits = Limits { files_bytes: 7, ..Limits::default() };
    let render = async |action: &str, input: &'static str| {
        let config = format!(r#"{{"args": ["{action}", ""]}}"#);
        let ran = plugin.render_input(&Grants::default(), &limits, "", &config, input.into()).await;
        ran.result.map(|files| files[0].content.clone()).map_err(|failure| failure.to_string())
    };
    assert_eq!(render("echo", "secret\n").await.unwrap(), b"secret\n");
    assert!(render("echo", "secrets\n").await.unwrap_err().contains("raise limits.files"));
    assert!(render("exit", "").await.unwrap_err().ends_with("the program failed with exit code 3"));
    assert!(render("other", "").await.unwrap_err().ends_with("no such attack: other"));
    assert!(!fixture.log.messages().concat().contains("secret"));
}
