//! The `lictor` binary: selects the allocator and runs the command line.
//!
//! [`cli`] finds and runs a command. It also has the commands that need more than the HTTP API, and generates the man
//! pages and `docs/reference`. The agent itself is in [`agent_daemon`].
//!
//! # Paths through several crates
//!
//! **Setup.** `lictor init` (`lictor::cli::init`) redeems an invitation itself, before the agent first starts, so that
//! the invitation's secret reaches neither the configuration nor the Raft log. For a first server, it leaves a CA in
//! the data directory (`cluster::ca::first_server`). That file lets the server bootstrap once, and is a site's identity
//! at its hub.

mod cli;

/// The global allocator. Stored records consist of many small allocations, which one thread may allocate and another
/// may free. With the C library's allocator, those allocations take a third of the time of a write, and memory is never
/// returned to the OS.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::main()
}
