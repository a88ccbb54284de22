//! Congestion control with a minimum window that is large enough for a few dozen requests.
//!
//! CUBIC treats every lost packet as congestion, but radio links lose packets without being congested. At 5% loss the
//! window would shrink to five packets, and requests would queue.

#![expect(clippy::disallowed_types, reason = "quinn's interface uses std's Instant")]

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::queue_limit::{PacketAck, QueueLimit};

/// The minimum congestion window, in bytes. It equals one second of traffic at 256 kbit/s.
pub(crate) const CONGESTION_WINDOW_MIN: u64 = 32 << 10;

/// A flag that is set once the other side has responded, with an acknowledgment or a Retry packet.
///
/// The congestion controller sets the flag, because quinn reports a Retry nowhere else.
#[derive(Clone, Default)]
pub(crate) struct PeerRespondedFlag(Arc<OnceLock<Duration>>);

impl PeerRespondedFlag {
    /// How long the first response took, if there was one.
    pub fn round_trip(&self) -> Option<Duration> {
        self.0.get().copied()
    }
}

/// Creates a [`CubicWithMinimumWindow`] for each connection.
#[derive(Default)]
pub(crate) struct CongestionControllerFactory(Arc<CubicConfig>, Option<PeerRespondedFlag>);

impl CongestionControllerFactory {
    pub fn with_peer_responded_flag(responded: PeerRespondedFlag) -> Self {
        CongestionControllerFactory(Arc::default(), Some(responded))
    }
}

impl ControllerFactory for CongestionControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::clone(&self.0).build(now, mtu);
        Box::new(CubicWithMinimumWindow {
            cubic,
            responded: self.1.clone(),
            queue_limit: QueueLimit::new(),
            started: now,
        })
    }
}

/// CUBIC with a minimum window, and with a [`QueueLimit`] as the maximum.
struct CubicWithMinimumWindow {
    cubic: Box<dyn Controller>,
    responded: Option<PeerRespondedFlag>,
    queue_limit: QueueLimit,
    started: Instant,
}

impl Controller for CubicWithMinimumWindow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        if let Some(responded) = self.responded.take() {
            responded.0.get_or_init(|| now - sent);
        }
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        let ack = PacketAck { time: now - self.started, rtt: now - sent, bytes, is_app_limited: app_limited };
        self.queue_limit.update(&ack, self.window());
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().clamp(CONGESTION_WINDOW_MIN, self.queue_limit.max_window_bytes())
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(CubicWithMinimumWindow {
            cubic: self.cubic.clone_box(),
            responded: self.responded.clone(),
            queue_limit: self.queue_limit.clone(),
            started: self.started,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window().max(CONGESTION_WINDOW_MIN)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
