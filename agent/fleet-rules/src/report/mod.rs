//! Decides when and how a site reports. The report itself is in [`agent_fleet_records::report`].
//!
//! ```text
//! delta.rs                   encodes a report as the difference from the previous report
//! index.rs                   groups and counts the sites for the hub's queries
//! pacing.rs                  decides when the leader sends a report
//! relabeling.rs              finds the sites whose bundle is outdated because their labels have changed
//! texts.rs                   limits how often the text of a problem changes at the hub
//! ```

mod delta;
mod index;
mod pacing;
mod relabeling;
#[cfg(test)]
mod tests;
mod texts;

pub use delta::{ReportDelta, ReportUpdate};
pub use index::{SiteCounts, SiteGroup, SiteIndex};
pub use pacing::{PacingDecision, ReportPacer};
pub use relabeling::RelabeledSites;
