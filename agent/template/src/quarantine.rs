//! Prevents a template from running if it has crashed the agent. See [`agent_runtime::crash_guard`].

use agent_core::digest::Digest;
use agent_runtime::crash_guard::{self, CrashSuspectGuard, Quarantine};
use tokio::time::Instant;

/// Tracks which templates are quarantined: temporarily disabled because they were running when the agent crashed.
/// Templates are indexed by their position in the renderer.
#[derive(Default)]
pub(crate) struct TemplateQuarantines {
    templates: Vec<(Digest, Option<Quarantine>)>,
}

impl TemplateQuarantines {
    /// Appends a template with the source `text`. Call this in the order of the renderer's templates. If earlier
    /// crashes have disabled the template, returns its `Quarantine`.
    pub(crate) fn add_template(&mut self, text: &str) -> Option<Quarantine> {
        let digest = Digest::of(text.as_bytes());
        let quarantine = crash_guard::check_not_quarantined(digest).err();
        self.templates.push((digest, quarantine));
        quarantine
    }

    /// Starts a template's render. While the returned guard exists, a crash of the agent is attributed to this
    /// template.
    ///
    /// Returns `None` if the template is disabled because of earlier crashes.
    pub(crate) fn begin_render(&mut self, position: usize) -> Option<CrashSuspectGuard> {
        let (digest, quarantine) = &mut self.templates[position];
        quarantine.take_if(|quarantine| quarantine.until <= Instant::now());
        quarantine.is_none().then(|| crash_guard::attribute_crashes_to(*digest))
    }

    /// Returns when the next quarantine ends.
    pub(crate) fn earliest_expiry(&self) -> Option<Instant> {
        self.templates.iter().filter_map(|(_, quarantine)| Some(quarantine.as_ref()?.until)).min()
    }
}
