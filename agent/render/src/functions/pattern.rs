//! Compiles Go's regular expressions, whose syntax is translated to that of the `regex` crate.
//!
//! Go treats more characters as literals than the `regex` crate does: braces that do not form a repetition, and `\<`.
//! Inside a character class, `[`, `&&` and `--` are literals too. Go also has `\Q...\E` and octal escapes. Invalid
//! syntax is passed through, so that the regex compiler reports it.

use std::collections::VecDeque;

use agent_compat::go;
use regex::Regex;

use crate::language::FunctionError;

/// More than the loop of a realistic template uses. A compiled pattern can take much memory.
const CACHED_PATTERNS_MAX: usize = 32;

/// The patterns that a render has compiled last, oldest first.
#[derive(Default)]
pub struct RegexCache(VecDeque<(String, Regex)>);

impl RegexCache {
    /// Compiles a regular expression.
    ///
    /// # Errors
    /// The expression is invalid. The message matches Go's and quotes the expression.
    pub fn compile(&mut self, written: &str) -> Result<&Regex, FunctionError> {
        if let Some(place) = self.0.iter().position(|(known, _)| known == written) {
            return Ok(&self.0[place].1);
        }
        let compiled = go::regex(&translate_go_regex(written));
        let regex = compiled.map_err(|reason| format!("error parsing regexp: {reason}: `{written}`"))?;
        if self.0.len() == CACHED_PATTERNS_MAX {
            self.0.pop_front();
        }
        Ok(&self.0.push_back_mut((written.to_owned(), regex)).1)
    }
}

/// Translates a Go pattern to the syntax of the `regex` crate.
fn translate_go_regex(pattern: &str) -> String {
    let mut translator = Translator { rest: pattern, out: String::with_capacity(pattern.len()) };
    while let Some(letter) = translator.next() {
        match letter {
            '\\' if translator.skip("Q") => {
                let (text, rest) = translator.rest.split_once(r"\E").unwrap_or((translator.rest, ""));
                text.chars().for_each(|letter| translator.push_literal(letter));
                translator.rest = rest;
            }
            '\\' => _ = translator.translate_escape(),
            '[' => translator.translate_class(),
            '{' if !is_repetition(translator.rest) => translator.push_literal('{'),
            other => translator.out.push(other),
        }
    }
    translator.out
}

/// Escapes all regular expression metacharacters, like Go's `regexp.QuoteMeta`.
pub fn quote_meta(text: &str) -> String {
    let quoted = |letter| r"\.+*?()|[]{}^$".contains(letter).then_some('\\').into_iter().chain([letter]);
    text.chars().flat_map(quoted).collect()
}

/// Whether the text after a `{` continues as `n}`, `n,}` or `n,m}`.
fn is_repetition(rest: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_digit();
    let after_min = rest.trim_start_matches(is_digit);
    let after_max = after_min.strip_prefix(',').map_or(after_min, |max| max.trim_start_matches(is_digit));
    after_min.len() < rest.len() && after_max.starts_with('}')
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl Translator<'_> {
    fn next(&mut self) -> Option<char> {
        let mut letters = self.rest.chars();
        let letter = letters.next()?;
        self.rest = letters.as_str();
        Some(letter)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Copies up to `count` characters unchanged.
    fn copy_chars(&mut self, count: usize) {
        let end = self.rest.char_indices().nth(count).map_or(self.rest.len(), |(end, _)| end);
        self.out.push_str(&self.rest[..end]);
        self.rest = &self.rest[end..];
    }

    fn push_literal(&mut self, letter: char) {
        match letter.is_ascii() && !letter.is_ascii_alphabetic() {
            true => self.out.push_str(&format!(r"\x{:02X}", u32::from(letter))),
            false => self.out.push(letter),
        }
    }

    /// Translates the escape sequence after a backslash. Returns `true` if the sequence stands for a single character,
    /// and `false` if it stands for a class such as `\d`.
    fn translate_escape(&mut self) -> bool {
        let digits = self.rest.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
        // Translate an octal escape. A single digit other than 0 is not an octal escape but a backreference, which
        // neither Go nor the `regex` crate supports.
        if digits > 1 || self.rest.starts_with('0') {
            let (octal, rest) = self.rest.split_at(digits);
            self.rest = rest;
            self.push_literal(u32::from_str_radix(octal, 8).ok().and_then(char::from_u32).unwrap_or_default());
            return true;
        }
        let letter = self.next();
        if let Some(letter) = letter.filter(|letter| letter.is_ascii() && !letter.is_ascii_alphanumeric()) {
            self.push_literal(letter);
            return true;
        }
        self.out.push('\\');
        self.out.extend(letter);
        match letter {
            Some('p' | 'P' | 'x') if self.rest.starts_with('{') => {
                self.copy_chars(self.rest.chars().take_while(|letter| *letter != '}').count() + 1);
            }
            Some('p' | 'P') => self.copy_chars(1),
            Some('x') => self.copy_chars(2),
            _ => {}
        }
        !matches!(letter, Some('d' | 'D' | 'p' | 'P' | 's' | 'S' | 'w' | 'W'))
    }

    /// Translates the character class that follows a `[`.
    fn translate_class(&mut self) {
        let opening = if self.skip("^") { "[^" } else { "[" };
        self.out.push_str(opening);
        // Translate one member before checking for the closing `]`, because a `]` in the first position is a literal.
        loop {
            let name = self
                .rest
                .strip_prefix("[:")
                .map(|name| name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase()));
            if let Some(after) = name.and_then(|after| after.strip_prefix(":]")) {
                self.copy_chars(self.rest.len() - after.len());
            } else if self.translate_class_member() && !self.rest.starts_with("-]") && self.skip("-") {
                self.out.push('-');
                self.translate_class_member();
            }
            if self.skip("]") {
                return self.out.push(']');
            }
            if self.rest.is_empty() {
                return;
            }
        }
    }

    /// Translates one member of a class. Returns whether it is a single character.
    fn translate_class_member(&mut self) -> bool {
        match self.next() {
            Some('\\') => self.translate_escape(),
            letter => letter.map(|letter| self.push_literal(letter)).is_some(),
        }
    }
}
