//! Ends a request that waits for its response head while its datacenter or peer is silent.
//!
//! Only the proxy knows what a tunnel carries. Connections, uploads and responses that have begun are left alone, and so
//! last as long as the WAN connection. Nothing is sent unless a response is late.

use std::time::Duration;

use agent_wan_rules::target::RemoteTarget;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::RemoteDialer;

/// The age of a request at its first check. The age doubles until each further check, so a long poll costs little.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(5);

/// How long a response to one request's check also counts for the others.
const RESPONSE_LIFETIME: Duration = Duration::from_secs(2);

/// The checks of one destination, which its requests share. Holds when the last one ended, and whether it found silence.
#[derive(Default)]
pub(super) struct SilenceChecks(Mutex<Option<(Instant, bool)>>);

impl SilenceChecks {
    /// Resolves once `target` is silent while the request `depends_on_link`.
    pub async fn until_silent(
        &self,
        dialer: &dyn RemoteDialer,
        target: RemoteTarget<'_>,
        depends_on_link: impl Fn() -> bool,
    ) {
        let started = Instant::now();
        loop {
            sleep(FIRST_CHECK_DELAY.max(started.elapsed())).await;
            if depends_on_link() && self.check(dialer, target).await && depends_on_link() {
                return;
            }
        }
    }

    async fn check(&self, dialer: &dyn RemoteDialer, target: RemoteTarget<'_>) -> bool {
        let asked = Instant::now();
        let mut last = self.0.lock().await;
        match *last {
            Some((ended, true)) if ended >= asked => true,
            Some((ended, false)) if ended + RESPONSE_LIFETIME >= asked => false,
            _ => {
                let is_silent = dialer.is_silent(target).await;
                *last = Some((Instant::now(), is_silent));
                is_silent
            }
        }
    }
}
