//! The rules of one node: its services and checks, its plugins, and its resources.
//!
//! | Area | Modules |
//! |---|---|
//! | Registrations | [`local`], [`discovery`], [`container`] |
//! | Checks and plugins | [`health`], [`plugin`] |
//! | What a definition may do and show | [`origin`], [`secret`] |
//! | Small hosts | [`pressure`], [`disk_space`], [`shortage`], [`crash_guard`] |
//! | Finding servers | [`auto_join`] |
//!
//! Checks with an interval of at least 1 s are aligned to 100 ms ticks, and so run at most 50 ms off schedule. On an
//! idle host, waking the process costs several times as much as a short check.

pub mod auto_join;
pub mod container;
pub mod crash_guard;
pub mod discovery;
pub mod disk_space;
pub mod health;
pub mod local;
pub mod origin;
pub mod plugin;
pub mod pressure;
pub mod secret;
pub mod shortage;
