//! An agent's own services, health checks and plugins.

pub mod checks;
pub mod container_engine;
pub mod containers;
pub mod persist;
pub mod plugin;
pub mod sync;
