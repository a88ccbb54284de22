//! Python's regular expressions, translated for regex-lite. A pattern that could match differently is an error.

use std::ops::Range;

use regex_lite::{Captures, Regex, RegexBuilder};

use crate::error::{Result, invalid};

/// Python's `$` also matches before a final line break. Its translation consumes that line break in this group.
const FINAL_BREAK: &str = "__final_break";

const COMPILED_BYTES_MAX: usize = 1 << 20;

/// A pattern, prepared for one text.
pub struct Search<'a> {
    regex: Regex,
    text: &'a str,
    /// Whether an empty match can be preferred to a longer one at the same position.
    may_prefer_empty: bool,
}

pub struct Match<'a> {
    pub range: Range<usize>,
    text: &'a str,
    captures: Captures<'a>,
}

impl<'a> Search<'a> {
    pub fn new(pattern: &str, text: &'a str, ignore_case: bool, multiline: bool) -> Result<Search<'a>> {
        let folds_case = ignore_case || has_flag(pattern, 'i');
        let has_class = |classes: &[&str]| classes.iter().any(|class| pattern.to_ascii_lowercase().contains(class));
        let has_unicode =
            |test: fn(char) -> bool| text.chars().any(|character| !character.is_ascii() && test(character));
        if (folds_case && !pattern.is_ascii())
            || (has_unicode(char::is_alphanumeric) && has_class(&[r"\w", r"\b"]))
            || (has_unicode(char::is_numeric) && has_class(&[r"\d"]))
            || (has_unicode(char::is_whitespace) && has_class(&[r"\s"]))
        {
            return Err(invalid(r"\w, \b, \d, \s and ignorecase support only ASCII: list the characters in [...]"));
        }
        let is_multiline = multiline || (has_flag(pattern, 'm') && !pattern.contains("m:"));
        let regex = RegexBuilder::new(&translate(pattern, text.ends_with('\n') && !is_multiline)?)
            .case_insensitive(ignore_case)
            .multi_line(multiline)
            .size_limit(COMPILED_BYTES_MAX)
            .build()
            // The messages of regex-lite are constants.
            .map_err(|error| invalid(format!("invalid regular expression: {error}")))?;
        Ok(Search { regex, text, may_prefer_empty: ["|", "*?", "??", "}?"].iter().any(|part| pattern.contains(part)) })
    }

    pub fn first(&self) -> Option<Match<'a>> {
        self.find_at(0)
    }

    /// Unlike regex-lite's iterator, this finds an empty match directly after another match.
    pub fn all(&self) -> Result<Vec<Match<'a>>> {
        let mut matches = Vec::new();
        let mut next = Some(0);
        while let Some(found) = next.and_then(|start| self.find_at(start)) {
            let end = found.range.end;
            next = Some(end);
            if found.range.is_empty() {
                next = self.text[end..].chars().next().map(|character| end + character.len_utf8());
                if next.is_some() && self.may_prefer_empty {
                    return Err(invalid("a pattern with | or a lazy repetition must not match the empty string"));
                }
            }
            matches.push(found);
        }
        Ok(matches)
    }

    pub fn group_count(&self) -> usize {
        self.regex.capture_names().skip(1).filter(|name| *name != Some(FINAL_BREAK)).count()
    }

    /// Resolves a group's number or name.
    pub fn group_index(&self, name: &str) -> Result<usize> {
        let index = name.parse().ok().or_else(|| self.regex.capture_names().position(|known| known == Some(name)));
        index.filter(|index| *index <= self.group_count()).ok_or_else(|| invalid("the pattern has no such group"))
    }

    fn find_at(&self, start: usize) -> Option<Match<'a>> {
        let captures = self.regex.captures_at(self.text, start)?;
        let whole = captures.get(0)?;
        let end = captures.name(FINAL_BREAK).map_or(whole.end(), |group| group.start());
        Some(Match { range: whole.start()..end, text: self.text, captures })
    }
}

impl<'a> Match<'a> {
    pub fn group(&self, index: usize) -> Option<&'a str> {
        if index == 0 {
            self.text.get(self.range.clone())
        } else {
            self.captures.get(index).map(|group| group.as_str())
        }
    }
}

fn has_flag(pattern: &str, flag: char) -> bool {
    pattern.split("(?").skip(1).any(|rest| rest.chars().take_while(char::is_ascii_lowercase).any(|found| found == flag))
}

fn translate(pattern: &str, has_final_break: bool) -> Result<String> {
    let mut result = String::new();
    let mut characters = pattern.chars();
    // Within `[...]`, the position of its first member in `result`.
    let mut class_start = None;
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        match (character, class_start) {
            ('\\', _) => match characters.next() {
                Some('Z') => result.push_str(r"\z"),
                Some(literal @ ('<' | '>')) => result.push(literal),
                escaped => result.extend(['\\'].into_iter().chain(escaped)),
            },
            ('[', None) => {
                result.push('[');
                class_start = Some(result.len() + usize::from(rest.starts_with('^')));
            }
            (']', Some(start)) if result.len() > start => {
                result.push(']');
                class_start = None;
            }
            ('[' | ']' | '&' | '~' | ' ' | '#', Some(_)) => result.extend(['\\', character]),
            ('$', None) if has_final_break && rest.is_empty() => result += &format!(r"(?P<{FINAL_BREAK}>\n?)\z"),
            ('$', None) if has_final_break => {
                return Err(invalid("$ must end the pattern if the text ends with a line break: apply | trim first"));
            }
            ('*' | '+' | '?' | '}', None) if rest.starts_with('+') => {
                return Err(invalid("possessive repetitions are not supported in regular expressions"));
            }
            _ => result.push(character),
        }
    }
    Ok(result)
}
