//! Tracks Vault's clock, because that clock determines when a certificate expires and a device's own clock may be
//! wrong.

use agent_api::RawResponse;
use agent_core::state::tables::UnixMs;
use agent_runtime::env::{Clock, SystemClock};
use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time in Vault's latest response, and when that response arrived.
#[derive(Default)]
pub struct VaultClock(Mutex<Option<(UnixMs, Instant)>>);

impl VaultClock {
    /// Records the `Date` header of a response.
    pub fn record_date_header(&self, response: &RawResponse) {
        let date = response.headers.get("date");
        let time = date.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
        if let Some(time_ms) = time.and_then(|time| UnixMs::try_from(time.as_millisecond()).ok()) {
            *self.0.lock() = Some((time_ms, Instant::now()));
        }
    }

    /// Returns an estimate of Vault's time, which may lag by up to a second. Returns the local time if no response has
    /// included a `Date` header.
    pub fn now_ms(&self) -> UnixMs {
        let observed = *self.0.lock();
        observed.map_or_else(|| SystemClock.wall_ms(), |(time_ms, at)| time_ms + at.elapsed().as_millis() as u64)
    }
}
