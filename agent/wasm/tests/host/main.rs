//! Tests the plugin host with real components: how each attack of the hostile guest ends, which operations grants
//! allow, and which components are loaded or rejected.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attacks;
mod cache;
mod capabilities;
mod fixture;
mod http;
mod kinds;
mod loading;
mod network;
