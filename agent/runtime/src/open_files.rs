//! Raises the soft limit on open files for the agent, and restores it for the programs that the agent starts.
//!
//! The usual soft limit of 1,024 protects programs that use `select`, and is far too low for a gateway.

use std::sync::OnceLock;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

/// The highest soft limit that is requested. More descriptors would not fit in the memory of most hosts.
const SOFT_LIMIT_MAX: u64 = 1 << 20;

static INHERITED_LIMIT: OnceLock<Rlimit> = OnceLock::new();

/// Raises the soft limit to the hard limit. If that is not permitted, the limit stays as it is.
pub fn raise_limit() {
    let inherited = getrlimit(Resource::Nofile);
    let wanted = inherited.maximum.unwrap_or(u64::MAX).min(SOFT_LIMIT_MAX);
    if inherited.current.is_some_and(|current| current < wanted)
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..inherited }).is_ok()
    {
        INHERITED_LIMIT.get_or_init(|| inherited);
    }
}

/// Resets a child process's limit on open files to the limit that the agent inherited. The child has the higher limit
/// briefly after it starts, because setting the limit between `fork` and `exec` would need `unsafe`.
pub fn restore_inherited_limit(process_id: Option<u32>) {
    let process = process_id.and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    if let (Some(process), Some(inherited)) = (process, INHERITED_LIMIT.get()) {
        // Ignore the error, which occurs if the child has exited or changed its user.
        let _ = prlimit(Some(process), Resource::Nofile, *inherited);
    }
}
