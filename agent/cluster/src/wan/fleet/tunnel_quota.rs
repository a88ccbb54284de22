//! Limits the number of mesh tunnels on a site connection, and the memory for their receive windows.
//!
//! Each tunnel has a small guaranteed window. The window of a fast tunnel grows in steps, which are taken from a shared
//! budget. Granted window space cannot be taken back, so a large step is allowed only if the remaining budget is many
//! times larger than the step.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use agent_uplink::TUNNEL_WINDOW_MIN;
use tokio::time::Instant;

/// The maximum number of tunnels that a site opens to a hub.
pub(super) const TUNNELS_FROM_SITE_MAX: u32 = 256;

/// The maximum number of tunnels that a hub opens to one site.
pub(super) const TUNNELS_FROM_HUB_MAX: u32 = 4_096;

/// The largest window of a tunnel, in bytes.
pub(super) const WINDOW_MAX: u32 = 256 << 10;

/// The maximum total growth of the windows of one [`TunnelQuota`], in bytes. `GROWTH_PER_SERVER_MAX` is the limit for
/// all quotas of a server combined.
const GROWTH_PER_QUOTA_MAX: u32 = 8 << 20;
const GROWTH_PER_SERVER_MAX: u32 = 256 << 20;

/// A window grows only if the remaining budget is at least this many times the size of the increase.
const GROWTH_STEPS_IN_RESERVE: u32 = 32;

/// A window doubles if the reader consumes all of it within this time.
const WINDOW_DOUBLING_READ_TIME_MAX: Duration = Duration::from_secs(2);

/// The bytes by which tunnel windows have grown.
#[derive(Default)]
pub(super) struct WindowGrowth(AtomicU32);

impl WindowGrowth {
    fn try_add(&self, bytes: u32, total_max: u32) -> bool {
        let add = |total| (total + bytes * GROWTH_STEPS_IN_RESERVE <= total_max).then_some(total + bytes);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }

    fn subtract(&self, bytes: u32) {
        self.0.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// The error for a tunnel beyond the limit.
#[derive(Debug, thiserror::Error)]
#[error("the site connection has reached its limit of {0} mesh connections")]
pub(super) struct TooManyTunnels(u32);

/// The tunnels that one side has opened on a site connection.
#[derive(Default)]
pub(super) struct TunnelQuota {
    open: AtomicU32,
    growth: WindowGrowth,
}

impl TunnelQuota {
    /// Admits a tunnel, which counts against the limit until its window is dropped. `server` tracks the window growth
    /// of all quotas on this server.
    pub fn admit(self: &Arc<Self>, tunnels_max: u32, server: &Arc<WindowGrowth>) -> Result<Window, TooManyTunnels> {
        let add = |open| (open < tunnels_max).then_some(open + 1);
        self.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| TooManyTunnels(tunnels_max))?;
        Ok(Window {
            quota: Arc::clone(self),
            server: Arc::clone(server),
            size: TUNNEL_WINDOW_MIN,
            uncredited: 0,
            round_bytes: 0,
            round_start: Instant::now(),
        })
    }
}

/// The receive window of a tunnel.
pub(super) struct Window {
    quota: Arc<TunnelQuota>,
    server: Arc<WindowGrowth>,
    size: u32,
    /// The credit that the sender has not been granted yet, in bytes.
    uncredited: u32,
    /// The number of bytes consumed since `round_start`. A round ends when this number reaches the window's size.
    round_bytes: u32,
    round_start: Instant,
}

impl Window {
    pub fn size(&self) -> usize {
        self.size as usize
    }

    /// Records that the reader has consumed `bytes`. Returns the credit to send, in KiB, once at least 25% of the
    /// window is uncredited.
    pub fn consume(&mut self, bytes: u32, now: Instant) -> Option<u16> {
        self.uncredited += bytes;
        self.round_bytes += bytes;
        if self.round_bytes >= self.size {
            self.round_bytes = 0;
            if now - std::mem::replace(&mut self.round_start, now) <= WINDOW_DOUBLING_READ_TIME_MAX {
                self.grow();
            }
        }
        let credit_kib = (self.uncredited >= self.size / 4).then_some(self.uncredited >> 10)?;
        self.uncredited -= credit_kib << 10;
        u16::try_from(credit_kib).ok()
    }

    fn grow(&mut self) {
        let step = self.size;
        if self.size < WINDOW_MAX && self.quota.growth.try_add(step, GROWTH_PER_QUOTA_MAX) {
            if self.server.try_add(step, GROWTH_PER_SERVER_MAX) {
                self.size += step;
                self.uncredited += step;
            } else {
                self.quota.growth.subtract(step);
            }
        }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.quota.open.fetch_sub(1, Ordering::Relaxed);
        self.quota.growth.subtract(self.size - TUNNEL_WINDOW_MIN);
        self.server.subtract(self.size - TUNNEL_WINDOW_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a tunnel and simulates a reader that consumes 1 MiB, at a rate of 8 KiB per `interval`.
    fn window_after_simulated_reads(
        quota: &Arc<TunnelQuota>,
        server: &Arc<WindowGrowth>,
        interval: Duration,
    ) -> Window {
        let (mut window, start) = (quota.admit(TUNNELS_FROM_HUB_MAX, server).unwrap(), Instant::now());
        for step in 1..=128 {
            window.consume(8 << 10, start + interval * step);
        }
        window
    }

    fn total_growth(windows: &[Window]) -> u32 {
        windows.iter().map(|window| window.size - TUNNEL_WINDOW_MIN).sum()
    }

    #[test]
    fn a_tunnel_window_grows_only_if_the_reader_is_fast() {
        let size = |interval| window_after_simulated_reads(&Arc::default(), &Arc::default(), interval).size;
        assert_eq!([size(Duration::ZERO), size(Duration::from_secs(1))], [WINDOW_MAX, TUNNEL_WINDOW_MIN]);
    }

    #[test]
    fn tunnels_on_one_connection_share_a_window_budget_and_release_it_on_close() {
        let (quota, server) = (Arc::default(), Arc::default());
        let windows: Vec<_> = (0..200).map(|_| window_after_simulated_reads(&quota, &server, Duration::ZERO)).collect();
        assert!(total_growth(&windows) <= GROWTH_PER_QUOTA_MAX);
        assert_eq!([windows[15].size, windows[199].size], [WINDOW_MAX, TUNNEL_WINDOW_MIN]);
        drop(windows);
        assert_eq!(window_after_simulated_reads(&quota, &server, Duration::ZERO).size, WINDOW_MAX);
    }

    #[test]
    fn a_server_limits_the_total_growth_of_tunnel_windows_across_all_sites() {
        let server = Arc::default();
        let windows: Vec<_> =
            (0..5_000).map(|_| window_after_simulated_reads(&Arc::default(), &server, Duration::ZERO)).collect();
        assert!((GROWTH_PER_SERVER_MAX / 2..=GROWTH_PER_SERVER_MAX).contains(&total_growth(&windows)));
    }

    #[test]
    fn a_new_tunnel_is_rejected_while_the_tunnel_quota_is_used_up() {
        let (quota, server) = (Arc::<TunnelQuota>::default(), Arc::default());
        let first = quota.admit(1, &server).unwrap();
        assert!(quota.admit(1, &server).is_err());
        drop(first);
        assert!(quota.admit(1, &server).is_ok());
    }
}
