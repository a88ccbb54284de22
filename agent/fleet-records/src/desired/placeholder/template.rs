//! Finds where each placeholder is in a template: in literal text, in a `{{ ... }}` action, in a string or in a
//! comment.

use std::borrow::Cow;
use std::sync::Arc;

use agent_compat::go;

use super::context::{PlaceholderContext, QuoteTracker};
use super::{PLACEHOLDER_MARKER, PlaceholderParseError};

/// The characters that the template language treats as whitespace.
const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// The delimiters of a template's actions.
#[derive(Debug)]
pub(super) struct Delimiters {
    pub(super) left: String,
    pub(super) right: String,
}

impl Delimiters {
    /// Whether the delimiters are unambiguous, so that every action ends at the first right delimiter outside a string.
    ///
    /// A delimiter that contains whitespace is ambiguous. So is a right delimiter that could be part of a name, a
    /// number or an operator.
    fn are_unambiguous(&self) -> bool {
        let may_continue_token = |c: char| c.is_alphanumeric() || "\"'`_.=+-".contains(c);
        let has_spaces = self.left.contains(SPACES) || self.right.contains(SPACES);
        !has_spaces && (!self.right.starts_with(may_continue_token) || self.right.starts_with("--"))
    }

    /// Returns template source that prints `value`: the value itself if that is safe, and otherwise an action such as
    /// `{{ "value" }}`. The action is needed if the value could form part of a delimiter. It is also needed for leading
    /// or trailing whitespace, which an adjacent `{{-` or `-}}` would trim.
    pub(super) fn escape_for_template<'a>(&self, value: &'a str, follows_space: bool) -> Cow<'a, str> {
        let Delimiters { left, right } = self;
        if !value.contains(|c: char| left.contains(c)) && value.trim() == value {
            return value.into();
        }
        // The text before the new action may end in `{`, which would merge with the action's opening delimiter. Insert
        // a space between them, unless there already is one. The trim marker `-` then keeps the inserted space out of
        // the output.
        let (space, trim) = if follows_space { ("", "") } else { (" ", "-") };
        format!("{space}{left}{trim} {} {right}", go::quote(value)).into()
    }
}

#[derive(Clone, Copy)]
enum LexerState {
    Text,
    Action,
    Comment,
    /// Inside a string or a character constant that ends with this quote.
    Quoted(char),
}

/// Returns the `PlaceholderContext` of each placeholder in a template. In `marked`, each placeholder has been replaced
/// with `PLACEHOLDER_MARKER`.
pub(super) fn placeholder_contexts_in_template(
    marked: &str,
    delimiters: Delimiters,
) -> Result<Vec<PlaceholderContext>, PlaceholderParseError> {
    if !delimiters.are_unambiguous() {
        return Err(PlaceholderParseError::UnsupportedDelimiters);
    }
    let delimiters = Arc::new(delimiters);
    let mut contexts = Vec::new();
    let mut mode = LexerState::Text;
    let mut quotes = QuoteTracker::default();
    let mut position = 0;
    while let Some(character) = marked[position..].chars().next() {
        if character == PLACEHOLDER_MARKER {
            contexts.push(match mode {
                LexerState::Text => PlaceholderContext::TemplateText {
                    is_quoted: quotes.is_quoted,
                    follows_space: marked[..position].ends_with(SPACES),
                    delimiters: Arc::clone(&delimiters),
                },
                LexerState::Action => PlaceholderContext::TemplateOperand,
                LexerState::Comment => PlaceholderContext::TemplateComment,
                LexerState::Quoted('"') => PlaceholderContext::TemplateString,
                LexerState::Quoted('`') => PlaceholderContext::TemplateRawString,
                LexerState::Quoted(_) => {
                    return Err(PlaceholderParseError::Misplaced { place: "a character constant".to_owned() });
                }
            });
        }
        let (next, length) = read_token(mode, character, &marked[position..], &delimiters)?;
        if matches!((mode, next), (LexerState::Text, LexerState::Text)) {
            quotes.advance(character);
        }
        (mode, position) = (next, position + length);
    }
    Ok(contexts)
}

/// Reads the delimiter, escape sequence or character at the start of `rest`, whose first character is `first`. Returns
/// the next lexer state and the number of bytes read.
fn read_token(
    mode: LexerState,
    first: char,
    rest: &str,
    delimiters: &Delimiters,
) -> Result<(LexerState, usize), PlaceholderParseError> {
    Ok(match mode {
        LexerState::Text if rest.starts_with(&delimiters.left) => {
            let action = &rest[delimiters.left.len()..];
            let after_dash = action.strip_prefix('-').filter(|after| after.starts_with(SPACES));
            let action = after_dash.map_or(action, |after| after.trim_start_matches(SPACES));
            match action.strip_prefix("/*") {
                Some(comment) => (LexerState::Comment, rest.len() - comment.len()),
                None => (LexerState::Action, rest.len() - action.len()),
            }
        }
        LexerState::Action if rest.starts_with(&delimiters.right) => (LexerState::Text, delimiters.right.len()),
        LexerState::Action if matches!(first, '"' | '\'' | '`') => (LexerState::Quoted(first), 1),
        LexerState::Comment if rest.starts_with("*/") => (LexerState::Action, 2),
        LexerState::Quoted(quote) if first == quote => (LexerState::Action, 1),
        LexerState::Quoted('"' | '\'') if first == '\\' => match rest[1..].chars().next() {
            Some(PLACEHOLDER_MARKER) => {
                return Err(PlaceholderParseError::Misplaced { place: "an escape sequence".to_owned() });
            }
            escaped => (mode, 1 + escaped.map_or(0, char::len_utf8)),
        },
        _ => (mode, first.len_utf8()),
    })
}
