//! Prevents a template from running if it has crashed the agent. See [`agent_runtime::crash_guard`].

use agent_core::digest::Digest;
use agent_runtime::crash_guard::{self, CrashAttributionGuard, Quarantine};
use tokio::time::Instant;

/// The quarantine state of each template, indexed by the template's position in the renderer.
#[derive(Default)]
pub(crate) struct Quarantines {
    templates: Vec<(Digest, Option<Quarantine>)>,
}

impl Quarantines {
    /// Registers the next template by its text. Returns the template's quarantine, if the template is quarantined.
    pub(crate) fn add(&mut self, text: &str) -> Option<Quarantine> {
        let digest = Digest::of(text.as_bytes());
        let quarantine = crash_guard::check_not_quarantined(digest).err();
        self.templates.push((digest, quarantine));
        quarantine
    }

    /// Marks the start of a template's render for the crash guard. Returns `None` if the template is in quarantine.
    pub(crate) fn begin_guarded_render(&mut self, position: usize) -> Option<CrashAttributionGuard> {
        let (digest, quarantine) = &mut self.templates[position];
        quarantine.take_if(|quarantine| quarantine.until <= Instant::now());
        quarantine.is_none().then(|| crash_guard::attribute_crashes_to(*digest))
    }

    /// Returns when the next quarantine ends.
    pub(crate) fn earliest_expiry(&self) -> Option<Instant> {
        self.templates.iter().filter_map(|(_, quarantine)| Some(quarantine.as_ref()?.until)).min()
    }
}
