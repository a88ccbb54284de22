//! Describes dependencies in an agent's status and log, whose readers may have no permission for any key.
//!
//! The name of a key or file is configuration if a template spells it out. A template can also compute a name from other
//! keys or their values. Such parts of a name are hidden.

use std::collections::BTreeSet;

use agent_node_rules::secret::HIDDEN;
use agent_node_rules::secret::free_text::hide_quotations;
use agent_render::Dependency;

/// The words in the text of a runner's templates.
#[derive(Debug, Default)]
pub(crate) struct KeyNames {
    /// `None` if no template hides values.
    public_words: Option<BTreeSet<String>>,
}

impl KeyNames {
    /// Adds a text of a template that hides values.
    pub fn add_template_text(&mut self, text: &str) {
        self.public_words.get_or_insert_default().extend(words(text).map(str::to_owned));
    }

    /// Formats a dependency without the computed parts of its key or path.
    pub fn describe(&self, dependency: &Dependency) -> String {
        let mut shown = dependency.query().clone();
        if let Dependency::Key { path, .. } | Dependency::Keys { prefix: path, .. } | Dependency::File { path, .. } =
            &mut shown
        {
            *path = path.split('/').map(|segment| self.visible_segment(segment)).collect::<Vec<_>>().join("/");
        }
        shown.to_string()
    }

    /// Formats a dependency and the reason why it cannot be read, which may quote the key.
    pub fn describe_failure(&self, dependency: &Dependency, reason: &str) -> String {
        let shown = self.describe(dependency);
        if shown == dependency.to_string() {
            return format!("{shown}: {reason}");
        }
        match dependency.query() {
            // The reason has the path in several forms, and without quotes.
            Dependency::File { .. } => format!("{shown}: the file cannot be read"),
            _ => format!("{shown}: {}", hide_quotations(reason)),
        }
    }

    fn visible_segment<'a>(&self, segment: &'a str) -> &'a str {
        let is_public =
            self.public_words.as_ref().is_none_or(|public| words(segment).all(|word| public.contains(word)));
        if is_public { segment } else { HIDDEN }
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric()).filter(|word| !word.is_empty())
}
