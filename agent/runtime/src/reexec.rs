//! Re-executes this binary in the same process, to apply settings that can only be chosen at startup.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The environment variables that make mimalloc return freed memory promptly. mimalloc reads them once at startup.
///
/// `MIMALLOC_PURGE_DELAY` is how long freed memory is retained, in milliseconds (default 1000).
///
/// `MIMALLOC_GENERIC_COLLECT` is the number of allocations between a thread's cleanups (default 10000). It matters when
/// one thread allocates memory and another frees it: that memory is reclaimed in the allocating thread's next cleanup.
///
/// `MIMALLOC_PAGE_COMMIT_ON_DEMAND=2` commits only the used part of each page of 512 KiB, under strict overcommit.
const ALLOCATOR_ENV_VARS: [(&str, &str); 3] =
    [("MIMALLOC_PAGE_COMMIT_ON_DEMAND", "2"), ("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_GENERIC_COLLECT", "100")];

/// Re-executes this binary with allocator settings that return freed memory to the OS immediately. Does nothing if
/// one of their variables is already set.
///
/// By default, memory is released only when the thread that freed it allocates again, so an idle agent keeps its peak
/// usage. This function returns only if there is nothing to do or the exec fails.
///
/// # Errors
/// The binary could not be re-executed.
pub fn reexec_with_allocator_settings() -> io::Result<()> {
    if ALLOCATOR_ENV_VARS.iter().any(|(name, _)| std::env::var_os(name).is_some()) {
        return Ok(());
    }
    let mut arguments = crate::arguments::original();
    let name = arguments.next().unwrap_or_default();
    Err(current_exe_command(name, arguments)?.envs(ALLOCATOR_ENV_VARS).exec())
}

/// Re-executes with the same arguments. Returns only on failure.
pub fn restart_process() -> io::Error {
    crate::open_files::restore_inherited_limit(Some(std::process::id()));
    let mut arguments = crate::arguments::original();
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
