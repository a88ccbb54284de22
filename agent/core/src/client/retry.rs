//! Decides whether a request without a response can be retried. No write may be applied twice.

/// Whether a request can be retried on another server. `may_be_done` means that the last server may have applied the
/// request and only the response was lost.
pub fn is_retryable_request(may_be_done: bool, reads: bool) -> bool {
    reads || !may_be_done
}
