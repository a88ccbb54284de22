//! Limits the number of mesh tunnels on a site connection, and the memory for their receive windows.
//!
//! Each tunnel has a small guaranteed window. The window of a fast tunnel grows, and the extra bytes come from a shared
//! budget. A window can never shrink. It therefore grows only while plenty of the budget is left.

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
pub(super) const RECEIVE_WINDOW_BYTES_MAX: u32 = 256 << 10;

/// The maximum total number of bytes by which the receive windows of all tunnels in one [`TunnelQuota`] may exceed
/// their initial size. `GROWTH_PER_SERVER_BYTES_MAX` is the same limit for all tunnels of the server.
const GROWTH_PER_QUOTA_BYTES_MAX: u32 = 8 << 20;
const GROWTH_PER_SERVER_BYTES_MAX: u32 = 256 << 20;

/// Keeps a few tunnels from using up the memory that is available for growing receive windows. A window grows only if
/// the memory that is left is at least this many times the increase. For example, a window grows by 64 KiB only if 2
/// MiB are left.
const WINDOW_GROWTH_HEADROOM_FACTOR: u32 = 32;

/// A tunnel's receive window doubles if the application reads a whole window of data within this time.
const FAST_READ_TIME_MAX: Duration = Duration::from_secs(2);

/// The total number of bytes by which several tunnels' receive windows have grown.
#[derive(Default)]
pub(super) struct TotalWindowGrowth(AtomicU32);

impl TotalWindowGrowth {
    fn try_add(&self, bytes: u32, total_max: u32) -> bool {
        let add = |total| (total + bytes * WINDOW_GROWTH_HEADROOM_FACTOR <= total_max).then_some(total + bytes);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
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
    growth: TotalWindowGrowth,
}

impl TunnelQuota {
    /// Admits a tunnel, which counts against `tunnels_max` until the returned `ReceiveWindow` is dropped. The `server`
    /// parameter is the server-wide counter of window growth. If this tunnel's window grows, the increase is added to
    /// that counter.
    pub fn admit(
        self: &Arc<Self>,
        tunnels_max: u32,
        server: &Arc<TotalWindowGrowth>,
    ) -> Result<ReceiveWindow, TooManyTunnels> {
        let add = |open| (open < tunnels_max).then_some(open + 1);
        self.open.try_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| TooManyTunnels(tunnels_max))?;
        Ok(ReceiveWindow {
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
pub(super) struct ReceiveWindow {
    quota: Arc<TunnelQuota>,
    server: Arc<TotalWindowGrowth>,
    size: u32,
    /// The bytes of free window space that have not been granted to the sender as credit yet.
    uncredited: u32,
    /// The number of bytes that the application has read in the current round. A round lasts until the application has
    /// read one whole window of data. If a round is short, the window grows.
    round_bytes: u32,
    round_start: Instant,
}

impl ReceiveWindow {
    pub fn size(&self) -> usize {
        self.size as usize
    }

    /// Records that the application has read `bytes`, which frees that much of the window. Returns how many KiB the
    /// sender may now send in addition. Returns `None` until the freed space adds up to 25% of the window.
    pub fn consume(&mut self, bytes: u32, now: Instant) -> Option<u16> {
        self.uncredited += bytes;
        self.round_bytes += bytes;
        if self.round_bytes >= self.size {
            self.round_bytes = 0;
            if now - std::mem::replace(&mut self.round_start, now) <= FAST_READ_TIME_MAX {
                self.grow();
            }
        }
        let credit_kib = (self.uncredited >= self.size / 4).then_some(self.uncredited >> 10)?;
        self.uncredited -= credit_kib << 10;
        u16::try_from(credit_kib).ok()
    }

    fn grow(&mut self) {
        let step = self.size;
        if self.size < RECEIVE_WINDOW_BYTES_MAX && self.quota.growth.try_add(step, GROWTH_PER_QUOTA_BYTES_MAX) {
            if self.server.try_add(step, GROWTH_PER_SERVER_BYTES_MAX) {
                self.size += step;
                self.uncredited += step;
            } else {
                self.quota.growth.subtract(step);
            }
        }
    }
}

impl Drop for ReceiveWindow {
    fn drop(&mut self) {
        self.quota.open.fetch_sub(1, Ordering::Relaxed);
        self.quota.growth.subtract(self.size - TUNNEL_WINDOW_MIN);
        self.server.subtract(self.size - TUNNEL_WINDOW_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a new tunnel's window after a simulated reader has consumed 1 MiB, at a rate of 8 KiB per `interval`.
    fn window_after_simulated_reads(
        quota: &Arc<TunnelQuota>,
        server: &Arc<TotalWindowGrowth>,
        interval: Duration,
    ) -> ReceiveWindow {
        let mut window = quota.admit(TUNNELS_FROM_HUB_MAX, server).unwrap();
        let start = Instant::now();
        for step in 1..=128 {
            window.consume(8 << 10, start + interval * step);
        }
        window
    }

    fn total_window_growth(windows: &[ReceiveWindow]) -> u32 {
        windows.iter().map(|window| window.size - TUNNEL_WINDOW_MIN).sum()
    }

    #[test]
    fn a_tunnel_receive_window_grows_only_if_the_reader_is_fast() {
        let size = |interval| window_after_simulated_reads(&Arc::default(), &Arc::default(), interval).size;
        assert_eq!([size(Duration::ZERO), size(Duration::from_secs(1))], [RECEIVE_WINDOW_BYTES_MAX, TUNNEL_WINDOW_MIN]);
    }

    #[test]
    fn tunnels_on_one_connection_share_a_memory_budget_for_receive_windows() {
        let quota = Arc::default();
        let server = Arc::default();
        let windows: Vec<_> = (0..200).map(|_| window_after_simulated_reads(&quota, &server, Duration::ZERO)).collect();
        assert!(total_window_growth(&windows) <= GROWTH_PER_QUOTA_BYTES_MAX);
        assert_eq!([windows[15].size, windows[199].size], [RECEIVE_WINDOW_BYTES_MAX, TUNNEL_WINDOW_MIN]);
        drop(windows);
        assert_eq!(window_after_simulated_reads(&quota, &server, Duration::ZERO).size, RECEIVE_WINDOW_BYTES_MAX);
    }

    #[test]
    fn a_server_limits_the_total_growth_of_all_receive_windows() {
        let server = Arc::default();
        let windows: Vec<_> =
            (0..5_000).map(|_| window_after_simulated_reads(&Arc::default(), &server, Duration::ZERO)).collect();
        assert!(
            (GROWTH_PER_SERVER_BYTES_MAX / 2..=GROWTH_PER_SERVER_BYTES_MAX).contains(&total_window_growth(&windows))
        );
    }

    #[test]
    fn a_new_tunnel_is_rejected_while_the_tunnel_quota_is_used_up() {
        let quota = Arc::<TunnelQuota>::default();
        let server = Arc::default();
        let first = quota.admit(1, &server).unwrap();
        assert!(quota.admit(1, &server).is_err());
        drop(first);
        assert!(quota.admit(1, &server).is_ok());
    }
}
