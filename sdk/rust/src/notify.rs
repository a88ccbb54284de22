//! The input of a notifier. See [`notifier!`](crate::notifier).

pub use crate::bindings::notifier::exports::lictor::plugin::notifier::{AffectedCheck, Event, Notification, Severity};
