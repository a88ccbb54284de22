//! Tests the plugin host with real components: the outcome of each attack by the hostile guest, the operations that
//! grants allow, and which components are loaded or rejected.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attacks;
mod cache;
mod capabilities;
mod fixture;
mod http;
mod loading;
mod network;
mod plugin_kinds;
mod programs;
