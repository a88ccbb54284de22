//! Decides whether a request that got no response can be retried. A write must never be applied twice.

/// Whether a request can be retried on another server. `may_be_done` is true if the previous server may have applied
/// the request although no response arrived.
pub fn is_retryable_request(may_be_done: bool, reads: bool) -> bool {
    reads || !may_be_done
}
