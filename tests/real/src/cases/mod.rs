//! Replays the recorded cases under `tests/cases`.
//!
//! This module implements the case formats (see each directory's README) and the comparison rules. It is independent of
//! the system under test, which may be a process reached over sockets or the in-process API.

pub mod dns;
pub mod http;

use std::fs;
use std::path::PathBuf;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Returns the case files of one kind, sorted by name.
///
/// # Panics
/// If there are no case files. Without this panic, a test would pass without running any case if the cases were moved.
pub fn case_files(kind: &str, extension: &str) -> Vec<PathBuf> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../cases").join(kind);
    let entries = fs::read_dir(&folder).expect("the cases are there");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("the folder is readable").path()).collect();
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.sort();
    assert!(!files.is_empty(), "no cases in {}", folder.display());
    files
}

/// Whether `got` is the recorded text with a reason after each "Permission denied". Consul 1.8.7 gave no reasons.
pub fn is_explained_denial(recorded: &str, got: &str) -> bool {
    let pattern = regex::escape(recorded).replace("Permission denied", "Permission denied: [^{}]+");
    let pattern = if recorded.contains("keyring denied") { pattern + ": the token lacks .+" } else { pattern };
    recorded != got && regex::Regex::new(&format!("^{pattern}$")).is_ok_and(|pattern| pattern.is_match(got))
}

/// Polls a future once and returns its output. Use this for futures that block the thread instead of yielding.
///
/// # Panics
/// If the future is pending.
pub fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("it waits for something"),
    }
}
