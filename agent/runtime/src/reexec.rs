//! Re-executes this binary in the same process, to apply settings that can only be chosen at startup.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The environment variables that mimalloc reads once at startup. The first sets how long freed memory is retained, in
/// milliseconds (default 1000). The second applies to blocks that one thread allocated and another thread freed: it
/// sets how many allocations the owning thread makes before reclaiming those blocks (default 10000).
const EAGER_RELEASE_VARIABLES: [(&str, &str); 2] = [("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_GENERIC_COLLECT", "100")];

/// Re-executes this binary with allocator settings that return freed memory to the OS immediately. Does nothing if the
/// environment already configures either setting.
///
/// By default, memory is released only when the thread that freed it allocates again, so an idle agent keeps its peak
/// usage. This function returns only if there is nothing to do or the exec fails.
///
/// # Errors
/// The binary could not be re-executed.
pub fn reexec_with_eager_memory_release() -> io::Result<()> {
    if EAGER_RELEASE_VARIABLES.iter().any(|(name, _)| std::env::var_os(name).is_some()) {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    Err(current_exe_command(name, arguments)?.envs(EAGER_RELEASE_VARIABLES).exec())
}

/// Re-executes with the same arguments. Returns only on failure.
pub fn restart_process() -> io::Error {
    crate::open_files::restore_limit(Some(std::process::id()));
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    match current_exe_command(name, arguments) {
        Ok(mut program) => program.exec(),
        Err(error) => error,
    }
}

/// Re-executes this binary under the name `lictor`, with `arguments` as its new arguments. Adds `variable`, if given,
/// to the environment. Returns only on failure.
pub fn reexec_with(arguments: &[String], variable: Option<(&str, OsString)>) -> io::Error {
    match current_exe_command("lictor".into(), arguments.iter().map(OsString::from)) {
        Ok(mut program) => program.envs(variable).exec(),
        Err(error) => error,
    }
}

fn current_exe_command(name: OsString, arguments: impl Iterator<Item = OsString>) -> io::Result<Command> {
    // Use the real path: with `/proc/self/exe`, the process would be named `exe`.
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0(name).args(arguments);
    Ok(command)
}
