//! Sprig's string functions.

use agent_compat::go;
use regex::Regex;

use super::super::arguments::Arguments;
use super::super::letter_case::{
    capitalize_after_separators, swap_case, to_connected_lower_case, to_lower_case, to_pascal_case, to_upper_case,
};
use super::super::pattern::quote_meta;
use super::super::text::{replace_occurrences, replace_regex_matches};
use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use crate::language::memory::text_bytes_max;
use crate::language::{FunctionError, Value, format_value};

pub const FUNCTIONS: &[Function] = &[
    function("hello", 0, |_, _| Ok(Value::from("Hello!"))),
    function("abbrev", 2, |_, given| {
        let width = size_argument(given, 0)?;
        let text = given.text(1)?;
        Ok(Value::from(abbreviate(&text, 0, width)))
    }),
    function("abbrevboth", 3, |_, given| {
        let offset = size_argument(given, 0)?;
        let width = size_argument(given, 1)?;
        let text = given.text(2)?;
        Ok(Value::from(abbreviate(&text, offset, width)))
    }),
    function("camelcase", 1, |_, given| Ok(Value::from(to_pascal_case(&given.text(0)?)))),
    variadic_function("cat", 0, ANY_ARGUMENT_COUNT, |_, given| {
        let shown = given.0.iter().filter(|value| !matches!(value, Value::Nil | Value::Absent)).map(format_value);
        Ok(Value::from(shown.collect::<Vec<_>>().join(" ")))
    }),
    function("contains", 2, |_, given| Ok(Value::Bool(given.text(1)?.contains(&*given.text(0)?)))),
    function("hasPrefix", 2, |_, given| Ok(Value::Bool(given.text(1)?.starts_with(&*given.text(0)?)))),
    function("hasSuffix", 2, |_, given| Ok(Value::Bool(given.text(1)?.ends_with(&*given.text(0)?)))),
    function("indent", 2, |_, given| Ok(Value::from(indent_lines(given)?))),
    function("initials", 1, |_, given| {
        let text = given.text(0)?;
        Ok(Value::from(text.split_whitespace().filter_map(|word| word.chars().next()).collect::<String>()))
    }),
    function("kebabcase", 1, |_, given| Ok(Value::from(to_connected_lower_case(&given.text(0)?, '-')))),
    function("lower", 1, |_, given| Ok(Value::from(to_lower_case(&given.text(0)?)))),
    function("nindent", 2, |_, given| Ok(Value::from(format!("\n{}", indent_lines(given)?)))),
    function("nospace", 1, |_, given| Ok(Value::from(given.text(0)?.replace(char::is_whitespace, "")))),
    function("plural", 3, |_, given| {
        let one = given.integer(2)? == 1;
        Ok(given.value(if one { 0 } else { 1 }).clone())
    }),
    variadic_function("quote", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::from(quote_arguments(given, go::quote)))),
    function("regexFind", 2, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        Ok(Value::from(pattern.find(&given.text(1)?).map_or("", |found| found.as_str())))
    }),
    function("regexFindAll", 3, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        let most = usize::try_from(given.integer(2)?).unwrap_or(usize::MAX);
        Ok(Value::string_list(pattern.find_iter(&given.text(1)?).take(most).map(|found| found.as_str())))
    }),
    function("regexMatch", 2, |scope, given| {
        Ok(Value::Bool(scope.regexes.compile(&given.text(0)?)?.is_match(&given.text(1)?)))
    }),
    function("regexQuoteMeta", 1, |_, given| Ok(Value::from(quote_meta(&given.text(0)?)))),
    function("regexReplaceAll", 3, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        Ok(Value::from(replace_regex_matches(pattern, &given.text(1)?, &given.text(2)?)?))
    }),
    function("regexReplaceAllLiteral", 3, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        Ok(Value::from(replace_regex_matches(pattern, &given.text(1)?, &given.text(2)?.replace('$', "$$"))?))
    }),
    function("regexSplit", 3, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        let most = usize::try_from(given.integer(2)?).unwrap_or(usize::MAX);
        Ok(Value::string_list(split_at_matches(pattern, &given.text(1)?, most)))
    }),
    function("repeat", 2, |_, given| {
        let count = count_argument(given, 0)?;
        let text = given.text(1)?;
        if text.len().saturating_mul(count) > text_bytes_max() {
            return Err("the repeated text is too long: lower the repeat count".into());
        }
        Ok(Value::from(text.repeat(count)))
    }),
    function("replace", 3, |_, given| {
        Ok(Value::from(replace_occurrences(&given.text(2)?, &given.text(0)?, &given.text(1)?, usize::MAX)?))
    }),
    function("snakecase", 1, |_, given| Ok(Value::from(to_connected_lower_case(&given.text(0)?, '_')))),
    variadic_function("squote", 0, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::from(quote_arguments(given, |text| format!("'{text}'"))))
    }),
    function("substr", 3, |_, given| {
        let start = given.integer(0)?;
        let end = given.integer(1)?;
        let text = given.text(2)?;
        let start = usize::try_from(start).unwrap_or(0);
        let end = usize::try_from(end).unwrap_or(usize::MAX);
        if start > end.min(text.chars().count()) {
            return Err("slice index out of range".into());
        }
        Ok(Value::from(text.chars().take(end).skip(start).collect::<String>()))
    }),
    function("swapcase", 1, |_, given| Ok(Value::from(swap_case(&given.text(0)?)))),
    function("title", 1, |_, given| Ok(Value::from(capitalize_after_separators(&given.text(0)?)))),
    function("trim", 1, |_, given| Ok(Value::from(given.text(0)?.trim()))),
    function("trimAll", 2, |_, given| {
        let letters = given.text(0)?;
        Ok(Value::from(given.text(1)?.trim_matches(|letter| letters.contains(letter))))
    }),
    function("trimPrefix", 2, |_, given| {
        let text = given.text(1)?;
        Ok(Value::from(text.strip_prefix(&*given.text(0)?).unwrap_or(&text)))
    }),
    function("trimSuffix", 2, |_, given| {
        let text = given.text(1)?;
        Ok(Value::from(text.strip_suffix(&*given.text(0)?).unwrap_or(&text)))
    }),
    function("trunc", 2, |_, given| {
        let length = given.integer(0)?;
        let text = given.text(1)?;
        let count = text.chars().count();
        // A negative length keeps the end of the string.
        let skipped = if length < 0 { count.saturating_sub(length.unsigned_abs() as usize) } else { 0 };
        let kept = usize::try_from(length).unwrap_or(usize::MAX);
        Ok(Value::from(text.chars().skip(skipped).take(kept).collect::<String>()))
    }),
    function("untitle", 1, |_, given| {
        let mut starts = true;
        let letter = |letter: char| -> String {
            let lowers = std::mem::replace(&mut starts, letter.is_whitespace());
            if lowers { letter.to_lowercase().collect() } else { letter.to_string() }
        };
        Ok(Value::from(given.text(0)?.chars().map(letter).collect::<String>()))
    }),
    function("upper", 1, |_, given| Ok(Value::from(to_upper_case(&given.text(0)?)))),
    function("wrap", 2, |_, given| {
        Ok(Value::from(wrap_lines(&given.text(1)?, size_argument(given, 0)?, "\n", false)?))
    }),
    function("wrapWith", 3, |_, given| {
        Ok(Value::from(wrap_lines(&given.text(2)?, size_argument(given, 0)?, &given.text(1)?, true)?))
    }),
];

/// Abbreviates a string to `width` characters, keeping the part around `offset`. Omitted text is replaced with `...`,
/// which counts toward `width`. If `width` is too small to hold the dots and some text, the string is returned
/// unchanged.
fn abbreviate(text: &str, offset: usize, width: usize) -> String {
    let count = text.chars().count();
    if count <= width || width < 4 || offset > 0 && width < 7 {
        return text.to_owned();
    }
    let part = |start: usize, length: usize| text.chars().skip(start).take(length).collect::<String>();
    let kept = width - 3;
    match offset.min(count - kept) {
        // Keep the start of the string, because replacing at most 4 leading characters with `...` would save almost
        // nothing.
        0..=4 => format!("{}...", part(0, kept)),
        start if start == count - kept => format!("...{}", part(start, kept)),
        start => format!("...{}...", part(start, kept - 3)),
    }
}

/// Returns an integer argument, with negative values clamped to 0.
fn size_argument(given: &Arguments<'_>, place: usize) -> Result<usize, FunctionError> {
    Ok(usize::try_from(given.integer(place)?).unwrap_or(0))
}

fn count_argument(given: &Arguments<'_>, place: usize) -> Result<usize, FunctionError> {
    usize::try_from(given.integer(place)?).map_err(|_| "the count must not be negative".into())
}

/// Splits a string into at most `most` parts. An empty match at either end gives no part.
fn split_at_matches<'t>(pattern: &'t Regex, text: &'t str, most: usize) -> impl Iterator<Item = &'t str> {
    let is_inside = move |found: &regex::Match<'_>| found.end() > 0 && found.start() < text.len();
    let separators = pattern.find_iter(text).filter(is_inside).take(most.saturating_sub(1)).map(|found| found.range());
    let mut start = 0;
    let has_parts = most > 0 && !(text.is_empty() && pattern.as_str().is_empty());
    let ends = separators.chain(has_parts.then_some(text.len()..text.len()));
    ends.map(move |separator| &text[std::mem::replace(&mut start, separator.end)..separator.start])
}

/// Quotes each value and joins them with spaces. Nil values are skipped.
fn quote_arguments(given: &Arguments<'_>, quote: fn(&str) -> String) -> String {
    let values = given.0.iter().filter(|value| !matches!(value, Value::Nil | Value::Absent));
    values.map(|value| quote(&format_value(value))).collect::<Vec<_>>().join(" ")
}

/// Indents every line, including empty ones.
fn indent_lines(given: &Arguments<'_>) -> Result<String, FunctionError> {
    let spaces = count_argument(given, 0)?;
    let text = given.text(1)?;
    if spaces.saturating_mul(text.matches('\n').count() + 1) > text_bytes_max() {
        return Err("the indented text is too long".into());
    }
    let indent = " ".repeat(spaces);
    Ok(format!("{indent}{}", text.replace('\n', &format!("\n{indent}"))))
}

/// Wraps lines at spaces, to `width` characters. A longer word stays whole, unless `splits_words` is set.
fn wrap_lines(text: &str, width: usize, end: &str, splits_words: bool) -> Result<String, FunctionError> {
    let end = if end.is_empty() { "\n" } else { end };
    let mut out = String::new();
    let mut rest = text;
    while let Some((limit, beyond)) = rest.char_indices().nth(width.max(1)) {
        if let Some(trimmed) = rest.strip_prefix(' ') {
            rest = trimmed;
            continue;
        }
        let (line, next) = match rest[..limit + beyond.len_utf8()].rfind(' ') {
            Some(space) => (&rest[..space], &rest[space + 1..]),
            None if splits_words => rest.split_at(limit),
            None if let Some(parts) = rest.split_once(' ') => parts,
            None => break,
        };
        out.extend([line, end]);
        rest = next;
        if out.len() > text_bytes_max() {
            return Err("the text exceeds the size limit after line wrapping".into());
        }
    }
    Ok(out + rest)
}
