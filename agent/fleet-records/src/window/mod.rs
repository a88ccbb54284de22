//! Maintenance windows: the times at which the hub may change the bundle of a site.
//!
//! The hub enforces the windows, so they also hold for a site with a wrong clock or an older version. A site that no
//! window selects may be changed at any time.
//!
//! ```text
//! record.rs      a window as the operator writes it, and its storage
//! schedule.rs    the weekly opening hours of a window
//! calendar.rs    whether a site's window is open, and when it opens
//! exemptions.rs  the changes that do not wait for a window
//! prefetch.rs    the content that a site downloads ahead of its window
//! ```

mod calendar;
mod exemptions;
pub mod prefetch;
mod record;
mod schedule;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use calendar::{SitesAwaitingWindow, WindowCalendar, WindowState, WindowStatus};
pub use exemptions::{EmergencyLabelChange, WindowExemptions};
pub use record::{
    Window, WindowError, delete_window_op, last_change_index, list, maintenance_windows_topic, write_window_op,
};

/// Which nodes of a site may restart for a release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPermission {
    /// All nodes may restart, because the site's window is open or does not apply.
    #[default]
    All,
    /// The rollout was undone. A node may restart to roll back from that rollout's release, but not to install another
    /// one.
    UndoOnly,
    /// No node may restart until the maintenance window opens.
    Nobody,
}
