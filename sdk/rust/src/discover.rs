//! The result of a discoverer. See [`discoverer!`](crate::discoverer).

pub use crate::bindings::discoverer::exports::lictor::plugin::discoverer::Service;
