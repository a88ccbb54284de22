//! The `lictor` binary: selects the allocator and runs the command line.

/// The global allocator. Records consist of many small allocations that are freed across threads. The C library's
/// allocator spends a third of a write's time on those allocations, and never returns memory to the OS.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    agent_daemon::cli::main()
}
