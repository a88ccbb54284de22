//! Congestion control with a minimum window that is large enough for a few dozen requests.
//!
//! CUBIC treats every lost packet as congestion, but radio links lose packets without being congested. At 5% loss the
//! window would shrink to five packets, and requests would queue.

#![expect(clippy::disallowed_types, reason = "quinn's interface uses std's Instant")]

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// The minimum congestion window, in bytes: one second at 256 kbit/s.
const WINDOW_MIN: u64 = 32 << 10;

/// A flag that is set once the other side has acknowledged a packet or sent a Retry packet. The congestion controller
/// sets the flag, because quinn reports a Retry nowhere else.
#[derive(Clone, Default)]
pub(crate) struct ResponseFlag(Arc<AtomicBool>);

impl ResponseFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Creates a [`CubicWithMinimumWindow`] for each connection.
#[derive(Default)]
pub(crate) struct MinimumWindowFactory(Arc<CubicConfig>, Option<ResponseFlag>);

impl MinimumWindowFactory {
    pub fn with_response_flag(responded: ResponseFlag) -> Self {
        MinimumWindowFactory(Arc::default(), Some(responded))
    }
}

impl ControllerFactory for MinimumWindowFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(CubicWithMinimumWindow(Arc::clone(&self.0).build(now, mtu), self.1.clone()))
    }
}

/// CUBIC with a minimum window.
struct CubicWithMinimumWindow(Box<dyn Controller>, Option<ResponseFlag>);

impl Controller for CubicWithMinimumWindow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.0.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        if let Some(responded) = self.1.take() {
            responded.0.store(true, Ordering::Relaxed);
        }
        self.0.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.0.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.0.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.0.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.0.window().max(WINDOW_MIN)
    }

    fn metrics(&self) -> ControllerMetrics {
        self.0.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(CubicWithMinimumWindow(self.0.clone_box(), self.1.clone()))
    }

    fn initial_window(&self) -> u64 {
        self.0.initial_window().max(WINDOW_MIN)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
