//! Limits the number of mesh tunnels on a site connection, and the memory for their windows.
//!
//! Each tunnel has a small window that no other tunnel can take. The window of a fast tunnel grows from a budget. A
//! window that was granted cannot be taken back, so the larger steps stop while much of the budget is left.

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

/// The bytes by which the windows of one [`TunnelQuota`] can grow, and those of all quotas of a server.
const GROWTH_PER_QUOTA_MAX: u32 = 8 << 20;
const GROWTH_PER_SERVER_MAX: u32 = 256 << 20;

/// A window grows only if the budget has room for this many steps of the same size.
const GROWTH_STEPS_IN_RESERVE: u32 = 32;

/// A window doubles if the reader consumes all of it within this time.
const FAST_READER_TIME: Duration = Duration::from_secs(2);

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
    /// Admits a tunnel, which counts until its window is dropped. `server` is shared by all quotas of this server.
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
    /// The bytes that the sender may send again, but has not been told about.
    uncredited: u32,
    /// The bytes consumed since `round_start`. A round ends when they reach the window's size.
    round_bytes: u32,
    round_start: Instant,
}

impl Window {
    pub fn size(&self) -> usize {
        self.size as usize
    }

    /// Records that the reader has consumed `bytes`. Returns the credit in KiB, once it is worth a message.
    pub fn consume(&mut self, bytes: u32, now: Instant) -> Option<u16> {
        self.uncredited += bytes;
        self.round_bytes += bytes;
        if self.round_bytes >= self.size {
            self.round_bytes = 0;
            if now - std::mem::replace(&mut self.round_start, now) <= FAST_READER_TIME {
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

    /// Opens a tunnel whose reader consumes 1 MiB, and needs `interval` for each 8 KiB.
    fn read_tunnel(quota: &Arc<TunnelQuota>, server: &Arc<WindowGrowth>, interval: Duration) -> Window {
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
    fn only_the_window_of_a_fast_reader_grows() {
        let size = |interval| read_tunnel(&Arc::default(), &Arc::default(), interval).size;
        assert_eq!([size(Duration::ZERO), size(Duration::from_secs(1))], [WINDOW_MAX, TUNNEL_WINDOW_MIN]);
    }

    #[test]
    fn the_windows_of_one_connection_share_a_budget_that_closed_tunnels_refill() {
        let (quota, server) = (Arc::default(), Arc::default());
        let windows: Vec<_> = (0..200).map(|_| read_tunnel(&quota, &server, Duration::ZERO)).collect();
        assert!(total_growth(&windows) <= GROWTH_PER_QUOTA_MAX);
        assert_eq!([windows[15].size, windows[199].size], [WINDOW_MAX, TUNNEL_WINDOW_MIN]);
        drop(windows);
        assert_eq!(read_tunnel(&quota, &server, Duration::ZERO).size, WINDOW_MAX);
    }

    #[test]
    fn the_windows_of_thousands_of_sites_share_the_budget_of_their_server() {
        let server = Arc::default();
        let windows: Vec<_> = (0..5_000).map(|_| read_tunnel(&Arc::default(), &server, Duration::ZERO)).collect();
        assert!((GROWTH_PER_SERVER_MAX / 2..=GROWTH_PER_SERVER_MAX).contains(&total_growth(&windows)));
    }

    #[test]
    fn a_tunnel_beyond_the_limit_is_rejected_until_another_closes() {
        let (quota, server) = (Arc::<TunnelQuota>::default(), Arc::default());
        let first = quota.admit(1, &server).unwrap();
        assert!(quota.admit(1, &server).is_err());
        drop(first);
        assert!(quota.admit(1, &server).is_ok());
    }
}
