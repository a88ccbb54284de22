//! The host side of the `delivery` interface. A notifier uses it to report when a failed delivery can be retried.

use std::time::Duration;

use agent_node_rules::plugin::notification::RetryTiming;

use crate::bindings::delivery;
use crate::state::RunState;

impl delivery::Host for RunState {
    async fn retry_after(&mut self, seconds: u32) -> wasmtime::Result<()> {
        self.capabilities.retry = RetryTiming::After(Duration::from_secs(seconds.into()));
        Ok(())
    }

    async fn retry_never(&mut self) -> wasmtime::Result<()> {
        self.capabilities.retry = RetryTiming::Never;
        Ok(())
    }
}
