//! `.ci/cached` with real Git and Cargo: a fresh clone reuses what has the same content, and nothing else.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, UNIX_EPOCH};

use real::tools::expect_success;
use tempfile::TempDir;

const MANIFEST: (&str, &str) = ("Cargo.toml", "[package]\nname = \"demo\"\nedition = \"2024\"\n[workspace]\n");
const MAIN: (&str, &str) = ("src/main.rs", "mod word; fn main() { println!(\"{}\", word::WORD) }");
const RIGHT: (&str, &str) = ("src/word.rs", "pub const WORD: &str = \"right\";");
const WRONG: (&str, &str) = ("src/word.rs", "pub const WORD: &str = \"wrong\";");

/// Creates a checkout of a small program in a new directory. All its files have the same old time.
fn checkout(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for (name, text) in [MANIFEST, MAIN, (".ci/cached", include_str!("../../../.ci/cached"))].iter().chain(files) {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("the directory is writable");
        fs::write(&path, text).expect("the directory is writable");
        let old = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        fs::File::open(path).and_then(|file| file.set_modified(old)).expect("the file's time can be set");
    }
    directory
}

struct Cache(TempDir);

impl Cache {
    fn warm() -> Cache {
        let cache = Cache(tempfile::tempdir().expect("a temporary directory"));
        let output = expect_success(cache.run_program(&[RIGHT]));
        assert!(output.starts_with("right") && output.contains("Compiling demo"), "{output}");
        cache
    }

    /// Makes `checkout` a Git repository, and runs `script` in it.
    fn shell(&self, checkout: &Path, script: &str) -> Output {
        let script = format!("unset $(git rev-parse --local-env-vars); git init --quiet; {script}");
        let mut shell = Command::new("bash");
        shell.args(["-ec", &script]).current_dir(checkout).env("CARGO_TERM_COLOR", "never");
        shell.env("CARGO_TARGET_DIR", self.0.path().join("build cache")).output().expect("bash starts")
    }

    fn run_program(&self, files: &[(&str, &str)]) -> Output {
        self.shell(checkout(files).path(), "bash .ci/cached cargo run --offline --bin demo")
    }

    fn assert_prints(&self, files: &[(&str, &str)], word: &str) {
        assert_eq!(expect_success(self.run_program(files)).lines().next(), Some(word));
    }

    fn assert_compile_error(&self, files: &[(&str, &str)], code: &str) {
        let output = self.run_program(files);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(code), "{output:?}");
    }
}

#[test]
fn a_fresh_clone_compiles_nothing_after_a_change_to_the_manual() {
    let output = expect_success(Cache::warm().run_program(&[RIGHT, ("README.md", "new")]));
    assert!(output.starts_with("right") && !output.contains("Compiling"), "{output}");
}

#[test]
fn a_changed_or_reverted_file_is_compiled_although_its_time_and_size_are_the_same() {
    let cache = Cache::warm();
    cache.assert_prints(&[WRONG], "wrong");
    cache.assert_prints(&[RIGHT], "right");
}

#[test]
fn an_added_or_deleted_file_fails_the_build_as_it_would_without_a_cache() {
    let cache = Cache::warm();
    cache.assert_compile_error(&[RIGHT, ("src/word/mod.rs", "")], "E0761");
    cache.assert_prints(&[RIGHT], "right");
    cache.assert_compile_error(&[], "E0583");
}

#[test]
fn a_program_disappears_with_its_source() {
    let cache = Cache::warm();
    let script = r#"bash .ci/cached cargo build --offline; "$CARGO_TARGET_DIR/debug/extra""#;
    expect_success(cache.shell(checkout(&[RIGHT, ("src/bin/extra.rs", "fn main() {}")]).path(), script));
    assert_eq!(cache.shell(checkout(&[RIGHT]).path(), script).status.code(), Some(127));
}

#[test]
fn a_build_from_another_directory_is_not_reused() {
    let cache = Cache::warm();
    let output = expect_success(cache.shell(checkout(&[WRONG]).path(), "touch src/*; cargo run --offline"));
    assert!(output.starts_with("wrong"), "{output}");
    cache.assert_prints(&[RIGHT], "right");
}

#[test]
fn a_change_is_compiled_after_the_clock_was_set_back() {
    let cache = Cache::warm();
    expect_success(cache.shell(checkout(&[]).path(), r#"find "$CARGO_TARGET_DIR"* -exec touch -d tomorrow {} +"#));
    cache.assert_prints(&[WRONG], "wrong");
}

#[test]
fn a_run_from_a_git_hook_leaves_the_repository_unchanged() {
    let script = r#"git add src/main.rs
        GIT_DIR=$PWD/.git GIT_INDEX_FILE=$PWD/.git/index bash .ci/cached true
        git ls-files"#;
    assert_eq!(expect_success(Cache::warm().shell(checkout(&[RIGHT]).path(), script)), "src/main.rs\n");
}

#[test]
fn a_directory_that_is_not_a_copy_is_never_overwritten() {
    let cache = Cache(tempfile::tempdir().unwrap());
    let own = cache.0.path().join("build cache.source/own");
    fs::create_dir_all(&own).unwrap();
    assert_eq!(cache.run_program(&[RIGHT]).status.code(), Some(2));
    assert!(own.exists());
}
