//! Finds the context of each placeholder in a template: its text, an action, a string or a comment.

use std::borrow::Cow;
use std::sync::Arc;

use agent_compat::go;

use super::context::{Context, QuoteTracker};
use super::{MARKER, PatternError};

/// The characters that the template language treats as whitespace.
const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// The delimiters of a template's actions.
#[derive(Debug)]
pub(super) struct Delimiters {
    pub(super) left: String,
    pub(super) right: String,
}

impl Delimiters {
    /// Whether every action is certain to end at the first right delimiter that is not inside a string. The end is
    /// uncertain if the delimiter can also be part of a name, a number or an operator.
    fn are_unambiguous(&self) -> bool {
        let may_continue_token = |c: char| c.is_alphanumeric() || "\"'`_.=+-".contains(c);
        let has_spaces = self.left.contains(SPACES) || self.right.contains(SPACES);
        !has_spaces && (!self.right.starts_with(may_continue_token) || self.right.starts_with("--"))
    }

    /// Returns template source that prints `value`. The value is written literally if that is safe. If the value could
    /// form part of a delimiter, or if a neighboring action could trim its whitespace, the value is written as a quoted
    /// string in an action.
    pub(super) fn escape_for_template<'a>(&self, value: &'a str, follows_space: bool) -> Cow<'a, str> {
        let Delimiters { left, right } = self;
        if !value.contains(|c: char| left.contains(c)) && value.trim() == value {
            return value.into();
        }
        // A space must separate the left delimiter from the preceding text, which may end in a brace. If there is no
        // such space, add one, and use `-` so that the action trims the added space from the output.
        let (space, trim) = if follows_space { ("", "") } else { (" ", "-") };
        format!("{space}{left}{trim} {} {right}", go::quote(value)).into()
    }
}

#[derive(Clone, Copy)]
enum Mode {
    Text,
    Action,
    Comment,
    /// Inside a string or a character constant that ends with this quote.
    Quoted(char),
}

/// Returns the context of each marker in a template.
pub(super) fn contexts_in_template(marked: &str, delimiters: Delimiters) -> Result<Vec<Context>, PatternError> {
    if !delimiters.are_unambiguous() {
        return Err(PatternError::UnsupportedDelimiters);
    }
    let (delimiters, mut contexts) = (Arc::new(delimiters), Vec::new());
    let (mut mode, mut quotes, mut position) = (Mode::Text, QuoteTracker::default(), 0);
    while let Some(character) = marked[position..].chars().next() {
        if character == MARKER {
            contexts.push(match mode {
                Mode::Text => Context::TemplateText {
                    is_quoted: quotes.is_quoted,
                    follows_space: marked[..position].ends_with(SPACES),
                    delimiters: Arc::clone(&delimiters),
                },
                Mode::Action => Context::TemplateOperand,
                Mode::Comment => Context::TemplateComment,
                Mode::Quoted('"') => Context::TemplateString,
                Mode::Quoted('`') => Context::TemplateRawString,
                Mode::Quoted(_) => return Err(PatternError::Misplaced { place: "a character constant".to_owned() }),
            });
        }
        let (next, length) = read_token(mode, character, &marked[position..], &delimiters)?;
        if matches!((mode, next), (Mode::Text, Mode::Text)) {
            quotes.advance(character);
        }
        (mode, position) = (next, position + length);
    }
    Ok(contexts)
}

/// Reads the delimiter, escape sequence or character at the start of `rest`, whose first character is `first`. Returns
/// the next mode and the number of bytes read.
fn read_token(mode: Mode, first: char, rest: &str, delimiters: &Delimiters) -> Result<(Mode, usize), PatternError> {
    Ok(match mode {
        Mode::Text if rest.starts_with(&delimiters.left) => {
            let action = &rest[delimiters.left.len()..];
            let after_dash = action.strip_prefix('-').filter(|after| after.starts_with(SPACES));
            let action = after_dash.map_or(action, |after| after.trim_start_matches(SPACES));
            match action.strip_prefix("/*") {
                Some(comment) => (Mode::Comment, rest.len() - comment.len()),
                None => (Mode::Action, rest.len() - action.len()),
            }
        }
        Mode::Action if rest.starts_with(&delimiters.right) => (Mode::Text, delimiters.right.len()),
        Mode::Action if matches!(first, '"' | '\'' | '`') => (Mode::Quoted(first), 1),
        Mode::Comment if rest.starts_with("*/") => (Mode::Action, 2),
        Mode::Quoted(quote) if first == quote => (Mode::Action, 1),
        Mode::Quoted('"' | '\'') if first == '\\' => match rest[1..].chars().next() {
            Some(MARKER) => return Err(PatternError::Misplaced { place: "an escape sequence".to_owned() }),
            escaped => (mode, 1 + escaped.map_or(0, char::len_utf8)),
        },
        _ => (mode, first.len_utf8()),
    })
}
