//! `lictor release keygen`, `create` and `show`, with small files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::{Encoding, ReleaseFile, ReleaseKey, SignedRelease};
use real::Binary;
use real::releases::{Publisher, own_platform};
use real::tools::expect_success;

/// Defines the shell function `dist DIRECTORY VERSION`, which imitates `cross/release-directory`. All the fake binaries
/// have an ARM ELF header, including the x86 binary.
const SHELL_PRELUDE: &str = r#"
dist() (
  mkdir -p $1/common/usr/lib/lictor/plugins && cd $1
  for platform in aarch64-unknown-linux-musl-{edge,full} x86_64-unknown-linux-musl-full; do
    { printf '\x7fELF%14s\xb7\0%s' '' $2-$platform; cat ../noise; } >lictor-$2-$platform
  done
  for plugin in ping.wasm ping.aarch64.cwasm ping.portable.cwasm script.wasm; do
    { echo $2 $plugin; head -c 5000 ../noise; } >common/usr/lib/lictor/plugins/$plugin
  done
  install -D <(echo notices) common/usr/share/doc/lictor/copyright
  tar -czf lictor-$2-aarch64-support.tar.gz common && rm -r common
  touch lictor-$2-aarch64-unknown-linux-musl-edge.spdx.json
  sha256sum lictor-* >SHA256SUMS
)
[ -e noise ] || head -c 100000 /dev/urandom >noise
"#;

#[test]
fn a_release_includes_plugins_and_deltas() {
    let shell = TempDirShell::with_release_key();
    shell.run_ok("dist a 0.8.0; dist b 0.8.1; dist c 0.8.2-rc.1");
    shell.run_ok("lictor release create -key=release.key -binaries=b -sequence=7 previous");
    let printed =
        shell.run_ok("lictor release create out/r3/ -key=release.key -binaries=c -base=a -base=previous -base=b");
    for expected in [
        "is a binary for aarch64, so x86_64 nodes cannot run it",
        "no plugins for x86_64-full",
        "has not precompiled: script",
        "aarch64-edge  1 plugin, 105 kB installed, 105 kB to download, ",
        "lictor fleet apply",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert!(!printed.contains("adds no delta"), "{printed}");

    let manifest = read_release(&shell.path("out/r3")).manifest;
    assert_eq!((manifest.name.as_str(), manifest.version.as_str()), ("r3", "0.8.2-rc.1"));
    assert!(manifest.sequence > 1_767_225_600);
    let plugins = |platform: &str| manifest.builds[platform].plugins.keys().map(String::as_str).collect::<Vec<_>>();
    assert_eq!(plugins("aarch64-edge"), ["NOTICES.txt", "ping.aarch64.cwasm"]);
    assert_eq!(plugins("aarch64-full"), ["NOTICES.txt", "ping.aarch64.cwasm", "script.wasm"]);
    assert!(plugins("x86_64-full").is_empty());
    let edge =
        |start: &str| BlobRef::of(&fs::read(shell.path(&format!("{start}-aarch64-unknown-linux-musl-edge"))).unwrap());
    let binary = &manifest.builds["aarch64-edge"].binary;
    assert_eq!(binary.content, edge("c/lictor-0.8.2-rc.1"));
    assert_eq!(
        binary.packages.iter().map(|package| (package.encoding, package.base)).collect::<Vec<_>>(),
        [
            (Encoding::Lzma2Arm64, None),
            (Encoding::Delta, Some(edge("a/lictor-0.8.0"))),
            (Encoding::Delta, Some(edge("b/lictor-0.8.1")))
        ]
    );
    let has_small_delta = |file: &ReleaseFile| file.smallest_package(|_| true).unwrap().blob.size < 1000;
    assert!(manifest.files().all(has_small_delta), "{manifest:?}");
    assert!(shell.run_ok("lictor release show out/r3").contains("All files are intact."));
}

#[test]
fn release_create_warns_if_a_base_is_too_different_for_a_delta() {
    let shell = TempDirShell::with_release_key();
    shell.run_ok("echo unrelated >noise; dist a 0.8.0; seq 20000 >noise; dist b 0.8.1");
    let printed = shell.run_ok("lictor release create -key=release.key -binaries=b -base=a out");
    assert!(printed.contains("-base a adds no delta for the aarch64-edge binary"), "{printed}");
    assert_eq!(read_release(&shell.path("out")).manifest.builds["aarch64-edge"].binary.packages.len(), 1);
}

#[test]
fn a_release_includes_only_the_selected_plugins() {
    let shell = TempDirShell::with_release_key();
    shell.run_ok("dist a 0.8.1; rm a/*x86_64*");
    for (selection, expected) in [("ping", &["NOTICES.txt", "ping.aarch64.cwasm"][..]), ("none", &["NOTICES.txt"])] {
        let printed = shell
            .run_ok(&format!("lictor release create -key=release.key -binaries=a -plugins={selection} {selection}"));
        assert!(!printed.contains("Warning"), "{printed}");
        let builds = read_release(&shell.path(selection)).manifest.builds;
        for platform in ["aarch64-edge", "aarch64-full"] {
            assert_eq!(builds[platform].plugins.keys().map(String::as_str).collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn a_release_can_rotate_the_trusted_signing_keys() {
    let shell = TempDirShell::with_release_key();
    let old = Publisher::generate();
    let new = Publisher::generate();
    let fragment = "fleet { commands = { reload = [\"true\"] } }\n";
    let rotation = || {
        old.release()
            .add_config_fragment(&format!("\u{feff}{fragment}"))
            .argument(&format!("-trust={}", new.public_key()))
    };
    assert!(rotation().create(&shell.path("first")).contains("no signing key is among the -trust keys"));
    let both = rotation().argument(&format!("-key={}", new.key_file().display())).argument("-sites=shop-*, Depot");
    let printed = both.script("#!/bin/sh\nexit 1\n").argument("-name=rotation").create(&shell.path("second"));
    assert!(!printed.contains("no signing key"), "{printed}");

    let first = read_release(&shell.path("first"));
    let second = read_release(&shell.path("second"));
    let keys: [ReleaseKey; 2] = [&old, &new].map(|publisher| publisher.public_key().parse().unwrap());
    assert!(keys.iter().all(|key| second.is_signed_by(key)) && !first.is_signed_by(&keys[1]));
    let manifest = second.manifest;
    assert!(first.manifest.sequence < manifest.sequence && manifest.builds.contains_key(own_platform()));
    assert_eq!((manifest.name.as_str(), manifest.trusted_keys), ("rotation", vec![keys[1]]));
    assert_eq!(manifest.sites, ["shop-*", "depot"]);
    let config = manifest.config.unwrap();
    assert_eq!(config.content, BlobRef::of(fragment.as_bytes()));
    for file in
        ["release.key", "second/release.json", &format!("second/files/{}", config.packages[0].blob.digest.hex())]
    {
        assert_eq!(fs::metadata(shell.path(file)).unwrap().permissions().mode() & 0o077, 0, "{file}");
    }
}

#[test]
fn release_create_writes_nothing_if_its_input_is_invalid() {
    let shell = TempDirShell::with_release_key();
    shell.run_ok("dist good 0.8.1; dist invalid 0.8; mkdir empty; echo 'log_level = \"warn\"' >a.hcl");
    shell
        .run_ok("echo 'no_such_key = 1' >bad.hcl; lictor release create -key=release.key -config=a.hcl -sequence=7 r7");
    shell.run_ok("for copy in mixed altered unlisted truncated; do cp -r good $copy; done; cp invalid/*-edge mixed");
    shell.run_ok("echo >>altered/$(cd good; echo *-edge); sed -i /support/d unlisted/SHA256SUMS");
    shell.run_ok("rm truncated/SHA256SUMS; truncate -s -4 truncated/*.tar.gz");
    for (flags, expected) in [
        ("", "specify -binaries, -config, or both"),
        ("-binaries=missing", "no such file"),
        ("-binaries=empty", "has no lictor binary"),
        ("-binaries=mixed", "use a directory with one version"),
        ("-binaries=invalid", "semantic version"),
        ("-binaries=altered", "does not match its checksum"),
        ("-binaries=unlisted", "is not listed in SHA256SUMS"),
        ("-binaries=truncated", "could not unpack"),
        ("-binaries=good -base=empty", "has no lictor binary"),
        ("-binaries=good -plugins=ping,script", "no plugin \"script\" for aarch64-edge: choose from ping"),
        ("-binaries=good -plugins=ping", "for x86_64-full: add its support archive"),
        ("-binaries=good -plugins=", "must be all, none, or a list"),
        ("-binaries=good -plugins=none -plugins=ping", "must be all, none, or a list"),
        ("-config=a.hcl -plugins=ping", "-plugins requires -binaries"),
        ("-config=bad.hcl", "no_such_key"),
        ("-config=a.hcl -key=a.hcl", "`lictor release keygen`"),
        ("-config=a.hcl -trust=release.key", "-trust: a release key must be"),
        ("-config=a.hcl -sites=", "empty pattern"),
        ("-config=a.hcl -name='a b'", "the name of a release"),
        ("-config=a.hcl -sequence=0", "at least 1"),
        ("-config=a.hcl -sequence=7 -base=r7", "is not above 7"),
    ] {
        shell.assert_fails(&format!("lictor release create -key=release.key {flags} out"), expected);
        assert!(!shell.path("out").exists(), "{flags}");
    }
    shell.assert_fails("lictor release create -config=a.hcl out", "-key is missing");
    shell.assert_fails("lictor release keygen", "could not write the key to release.key");
    shell.assert_fails("lictor release create -key=release.key -config=a.hcl r7", "r7 is not empty");
    assert_eq!(read_release(&shell.path("r7")).manifest.sequence, 7);
}

#[test]
fn the_release_show_command_fails_if_the_release_is_altered_or_unsigned_or_incomplete() {
    let shell = TempDirShell::with_release_key();
    let publisher = Publisher::generate();
    publisher.release().script("#!/bin/sh\n").platform("aarch64-edge").version("1.2.3").create(&shell.path("good"));
    let printed = shell.run_ok("lictor release show good");
    assert!(printed.contains(&format!("{} (valid)", publisher.public_key())) && printed.contains("1.2.3"), "{printed}");
    let shown: serde_json::Value =
        serde_json::from_str(&shell.run_ok("lictor release show -format=json good")).unwrap();
    assert!(shown["SignedBy"][0] == publisher.public_key() && shown["Manifest"]["Version"] == "1.2.3", "{shown}");
    for (damage, expected) in [
        ("sed -i 's/1[.]2[.]3/1.2.4/' copy/release.json", "was altered after"),
        ("sed -i 's/,\"Signatures\".*/}/' copy/release.json", "is not signed"),
        ("truncate -s -1 copy/release.json", "the release is damaged"),
        ("truncate -s -1 copy/files/*", "is damaged"),
        ("rm copy/files/*", "no such file"),
        ("rm copy/release.json", "no such file"),
    ] {
        shell.assert_fails(&format!("rm -rf copy; cp -r good copy; {damage}; lictor release show copy"), expected);
    }
}

fn read_release(directory: &Path) -> SignedRelease {
    let text = fs::read_to_string(directory.join("release.json")).expect("the release exists");
    SignedRelease::parse(&text).expect("the release is valid")
}

/// Runs scripts in a temporary directory.
struct TempDirShell(tempfile::TempDir);

impl TempDirShell {
    fn with_release_key() -> TempDirShell {
        let shell = TempDirShell(tempfile::tempdir().expect("a temporary directory can be created"));
        assert!(shell.run_ok("lictor release keygen").contains("off the hub"));
        shell
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, script: &str) -> Output {
        let script = format!("lictor() {{ \"$0\" \"$@\"; }}\n{SHELL_PRELUDE}\n{script}");
        let binary = std::path::absolute(Binary::Lictor.path()).expect("the working directory exists");
        Command::new("bash").args(["-ec", &script]).arg(binary).current_dir(self.0.path()).output().expect("bash runs")
    }

    fn run_ok(&self, script: &str) -> String {
        expect_success(self.run(script))
    }

    #[track_caller]
    fn assert_fails(&self, script: &str, expected: &str) {
        let output = self.run(script);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(expected), "{script}: {}: {error}", output.status);
    }
}
