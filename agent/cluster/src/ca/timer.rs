//! Waits until the next certificate renewal is due, or until the wall clock jumps.

use std::time::Duration;

use agent_core::ca::renewal::clock_jump_tolerance;
use agent_core::state::tables::UnixMs;
use agent_runtime::env::Env;
use tokio::time::{Instant, sleep_until};

/// How often the wall clock is compared with the monotonic clock.
const CLOCK_JUMP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A timer for the next renewal. It compares the wall clock with the monotonic clock to detect clock steps. Start the
/// timer before the certificate is issued, so that it detects every step.
pub struct RenewalTimer<'a> {
    env: &'a Env,
    started: Instant,
    started_wall_ms: UnixMs,
}

impl<'a> RenewalTimer<'a> {
    /// Records the current monotonic time and wall time, so that `wait` can detect a step of the wall clock.
    pub fn start(env: &'a Env) -> Self {
        RenewalTimer { env, started: Instant::now(), started_wall_ms: env.clock.wall_ms() }
    }

    /// Sleeps for `delay`. Returns early if the wall clock has stepped, or the host was suspended.
    pub async fn wait(&self, delay: Duration) {
        let deadline = Instant::now() + delay;
        loop {
            sleep_until(deadline.min(Instant::now() + CLOCK_JUMP_CHECK_INTERVAL)).await;
            if Instant::now() >= deadline {
                return;
            }
            let expected = Duration::from_millis(self.started_wall_ms) + self.started.elapsed();
            let step = expected.abs_diff(Duration::from_millis(self.env.clock.wall_ms()));
            if step > clock_jump_tolerance(delay) {
                tracing::info!(
                    seconds = step.as_secs(),
                    "the system clock jumped; renewing the agent certificate so that it is valid at the new time"
                );
                return;
            }
        }
    }
}
