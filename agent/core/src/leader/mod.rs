//! Rules that only the leader applies: autopilot, member reconciliation and expiry timers.

pub mod autopilot;
pub mod document_timer;
pub mod failures;
pub mod lock_delays;
pub mod reconcile;
pub mod session_timer;
pub mod tombstone_timer;
pub mod upload_timer;
