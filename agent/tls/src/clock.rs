//! The clock that is used to check the validity period of other agents' certificates.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::{Clock, SystemClock};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

/// Adapts the agent's wall clock to rustls. The default is the system clock.
#[derive(Clone)]
pub(crate) struct TlsClock(pub Arc<dyn Clock>);

/// The current time in the form that rustls takes.
pub(crate) fn now(clock: &dyn Clock) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock.wall_ms()))
}

impl TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now(&*self.0))
    }
}

impl Default for TlsClock {
    fn default() -> Self {
        TlsClock(Arc::new(SystemClock))
    }
}

impl fmt::Debug for TlsClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsClock")
    }
}
