//! Hides the secrets in this process's arguments, which every user of the host can read in `/proc/PID/cmdline`.
//!
//! The kernel shows the process's own copy of its arguments, so overwriting that copy changes what `ps` prints. It also
//! changes what [`std::env::args_os`] returns: use [`original`] instead. A process that is started with those arguments
//! hides them itself, so a supervisor and its agent need no agreement.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use agent_node_rules::secret::find_secret_arguments;
use rustix::process::{DumpableBehavior, dumpable_behavior, set_dumpable_behavior};

/// The position of `arg_start` in `/proc/self/stat`, counted from the field after the process's name. See
/// `proc_pid_stat(5)`.
const ARGUMENTS_ADDRESS_FIELD: usize = 45;

static ORIGINAL: LazyLock<Vec<OsString>> = LazyLock::new(|| std::env::args_os().collect());

/// The arguments with which this process was started, including its name.
pub fn original() -> impl Iterator<Item = OsString> {
    ORIGINAL.iter().cloned()
}

/// Replaces the secrets in the arguments with asterisks, or prints a warning. Call this before starting any thread.
pub fn hide_secrets() {
    let texts = Vec::from_iter(ORIGINAL.iter().map(|argument| argument.to_string_lossy()));
    let mut given = Vec::new();
    let mut hidden = Vec::new();
    for (argument, offset) in ORIGINAL.iter().zip(find_secret_arguments(&texts)) {
        given.extend_from_slice(argument.as_bytes());
        hidden.extend(argument.as_bytes().iter().take(offset.unwrap_or(usize::MAX)));
        hidden.resize(given.len(), b'*');
        given.push(0);
        hidden.push(0);
    }
    if given != hidden
        && let Err(error) = overwrite(&given, &hidden)
    {
        // A closed standard error must not stop the process.
        let _ = writeln!(
            io::stderr(),
            "Warning: could not hide the secrets in the command line from other users ({error}): move them to a file"
        );
    }
}

fn overwrite(given: &[u8], hidden: &[u8]) -> io::Result<()> {
    let status = fs::read_to_string("/proc/self/stat")?;
    let fields = status.rsplit_once(") ").map(|(_, fields)| fields).unwrap_or_default();
    let address = fields.split(' ').nth(ARGUMENTS_ADDRESS_FIELD).and_then(|field| field.parse().ok());
    let address: u64 = address.ok_or_else(|| io::Error::other("the kernel does not report their address"))?;
    let memory = open_own_memory()?;
    let mut found = vec![0; given.len()];
    memory.read_exact_at(&mut found, address)?;
    // An emulator reports the address of its own arguments. Never write to memory with other content.
    if found != given {
        return Err(io::Error::other("they are not at the address that the kernel reports"));
    }
    memory.write_all_at(hidden, address)
}

fn open_own_memory() -> io::Result<File> {
    let open = || File::options().read(true).write(true).open("/proc/self/mem");
    if dumpable_behavior()? == DumpableBehavior::Dumpable {
        return open();
    }
    // After `setcap`, as for port 53, the file belongs to root until the process is dumpable. The kernel still denies
    // access to any process that lacks one of this process's capabilities.
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    let memory = open();
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    memory
}
