//! Decides whether a request without a response can be retried. No write may be applied twice.

/// Whether the same may be asked of another server. `may_be_done` says that the last one may have acted upon it, and that only its
/// answer was lost.
pub fn is_retryable_request(may_be_done: bool, reads: bool) -> bool {
    reads || !may_be_done
}
