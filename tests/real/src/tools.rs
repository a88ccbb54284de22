//! Locates and runs the tools that `tests/setup` installs and the binaries built from this tree.

use std::env;
use std::path::PathBuf;
use std::process::{Command, Output};

/// Returns the cache directory that `tests/setup` fills.
pub fn tools_dir() -> PathBuf {
    let home = PathBuf::from(env::var_os("HOME").expect("HOME is set"));
    env::var_os("LICTOR_TOOLS").map_or(home.join(".cache/lictor/tools"), PathBuf::from)
}

/// Returns the cache directory into which `tests/real/get-consul` unpacks Consul and other third-party packages.
pub fn third_party_cache_dir() -> PathBuf {
    let home = PathBuf::from(env::var_os("HOME").expect("HOME is set"));
    env::var_os("PEERS_CACHE").map_or(home.join(".cache/lictor-peers"), PathBuf::from)
}

/// Returns the path of the link or wrapper that `tests/setup` creates for a program listed in `tests/programs.txt`.
pub fn installed_tool_path(program: &str) -> PathBuf {
    tools_dir().join("bin").join(program)
}

/// Returns a command for a program that `tests/setup` installs. The command sets `PATH`, so that the program's child
/// processes can find the other installed programs.
pub fn installed_tool_command(program: &str) -> Command {
    let mut command = Command::new(program);
    let inherited = env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{}:{inherited}:/usr/sbin:/sbin", tools_dir().join("bin").display()));
    command
}

/// The path of libfaketime, for `LD_PRELOAD`. It changes the wall clock that a process reads from the C library.
///
/// # Panics
/// When the library is missing.
pub fn faketime_library() -> String {
    let library = tools_dir().join("lib/libfaketimeMT.so.1");
    assert!(library.exists(), "{} is missing: run tests/setup", library.display());
    library.display().to_string()
}

/// Returns the stdout and stderr of a successful process.
///
/// # Panics
/// If the process failed. The panic message includes the process's output.
pub fn expect_success(done: Output) -> String {
    let said = format!("{}{}", String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{}: {said}", done.status);
    said
}

/// Runs the current test again in a new process, because `cargo test` runs tests as threads. Returns false if the test
/// already has a process of its own, and must do its work.
///
/// # Panics
/// If the test fails in the new process.
pub fn passed_in_own_process() -> bool {
    if env::var_os("NEXTEST").or_else(|| env::var_os("LICTOR_TEST_IS_ALONE")).is_some() {
        return false;
    }
    let mut test = Command::new(env::current_exe().expect("a running program has a path"));
    test.args(["--include-ignored", "--exact", std::thread::current().name().expect("the thread has the test's name")]);
    let output = expect_success(test.env("LICTOR_TEST_IS_ALONE", "1").output().expect("the test can be started"));
    assert!(output.contains(" 1 passed"), "{output}");
    true
}

/// Returns the directory of this build's binaries, including the agent: `<target>/<profile>`.
pub fn binaries_dir() -> PathBuf {
    let program = env::current_exe().expect("a running program has a path");
    let folder = program.parent().expect("a program lies in a folder");
    // Test binaries are further down, at a depth that depends on the version of Cargo.
    folder.ancestors().find(|folder| folder.join(".cargo-lock").exists()).unwrap_or(folder).to_owned()
}

/// Returns the target directory of this build.
pub fn target_dir() -> PathBuf {
    binaries_dir().parent().expect("cargo builds into a target folder").to_owned()
}
