//! Where things are that tests use and did not make, and running them: what `tests/setup` installed, and what this tree is built into.

use std::env;
use std::path::PathBuf;
use std::process::{Command, Output};

/// The cache folder that `tests/setup` fills.
pub fn tools_folder() -> PathBuf {
    let home = PathBuf::from(env::var_os("HOME").expect("HOME is set"));
    env::var_os("LICTOR_TOOLS").map_or(home.join(".cache/lictor/tools"), PathBuf::from)
}

/// The cache folder that `tests/real/get-consul` fills.
pub fn peers_folder() -> PathBuf {
    let home = PathBuf::from(env::var_os("HOME").expect("HOME is set"));
    env::var_os("PEERS_CACHE").map_or(home.join(".cache/lictor-peers"), PathBuf::from)
}

/// The link or wrapper that `tests/setup` creates for a program of `tests/programs.txt`.
pub fn tool(program: &str) -> PathBuf {
    tools_folder().join("bin").join(program)
}

/// A command for a program that `tests/setup` provides. Its child processes find those programs too.
pub fn installed(program: &str) -> Command {
    let mut command = Command::new(program);
    let inherited = env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{}:{inherited}:/usr/sbin:/sbin", tools_folder().join("bin").display()));
    command
}

/// The path of libfaketime, for `LD_PRELOAD`. It changes the wall clock that a process reads from the C library.
///
/// # Panics
/// When the library is missing.
pub fn faketime_library() -> String {
    let library = tools_folder().join("lib/libfaketimeMT.so.1");
    assert!(library.exists(), "{} is missing: run tests/setup", library.display());
    library.display().to_string()
}

/// What a program said that succeeded.
///
/// # Panics
/// When it did not; shows what it said.
pub fn succeeded(done: Output) -> String {
    let said = format!("{}{}", String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{}: {said}", done.status);
    said
}

/// The folder of this build's programs, the agent among them: `<target>/<profile>`.
pub fn programs_folder() -> PathBuf {
    let program = env::current_exe().expect("a running program has a path");
    let folder = program.parent().expect("a program lies in a folder");
    // Test binaries lie in `deps` below it.
    let programs = if folder.ends_with("deps") { folder.parent() } else { Some(folder) };
    programs.expect("cargo builds into a target folder").to_owned()
}

/// The target folder of this build.
pub fn target_folder() -> PathBuf {
    programs_folder().parent().expect("cargo builds into a target folder").to_owned()
}
