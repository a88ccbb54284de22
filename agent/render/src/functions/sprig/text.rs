//! Sprig's string functions.

use agent_compat::go;

use super::super::arguments::Arguments;
use super::super::pattern::quote_meta;
use super::super::text::{SPLIT_PART_OVERHEAD_BYTES, compile_regex, replace_occurrences, replace_regex_matches};
use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use crate::language::memory::{self, text_bytes_max};
use crate::language::{FunctionError, Value, format_value};

pub const FUNCTIONS: &[Function] = &[
    function("hello", 0, |_, _| Ok(Value::from("Hello!"))),
    function("abbrev", 2, |_, given| {
        let (width, text) = (size_argument(given, 0)?, given.text(1)?);
        Ok(Value::from(abbreviate(&text, 0, width)))
    }),
    function("abbrevboth", 3, |_, given| {
        let (offset, width, text) = (size_argument(given, 0)?, size_argument(given, 1)?, given.text(2)?);
        Ok(Value::from(abbreviate(&text, offset, width)))
    }),
    function("camelcase", 1, |_, given| {
        let word = |word: String| {
            let mut letters = word.chars();
            letters
                .next()
                .map(|first| first.to_uppercase().chain(letters.flat_map(char::to_lowercase)).collect::<String>())
        };
        Ok(Value::from(split_into_words(&given.text(0)?).into_iter().filter_map(word).collect::<String>()))
    }),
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
    function("kebabcase", 1, |_, given| Ok(Value::from(split_into_words(&given.text(0)?).join("-").to_lowercase()))),
    function("lower", 1, |_, given| Ok(Value::from(given.text(0)?.to_lowercase()))),
    function("nindent", 2, |_, given| Ok(Value::from(format!("\n{}", indent_lines(given)?)))),
    function("nospace", 1, |_, given| Ok(Value::from(given.text(0)?.replace(char::is_whitespace, "")))),
    function("plural", 3, |_, given| {
        let one = given.integer(2)? == 1;
        Ok(given.value(if one { 0 } else { 1 }).clone())
    }),
    variadic_function("quote", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::from(quote_arguments(given, go::quote)))),
    function("regexFind", 2, |_, given| {
        let (pattern, text) = (compile_regex(&given.text(0)?)?, given.text(1)?);
        Ok(Value::from(pattern.find(&text).map_or("", |found| found.as_str())))
    }),
    function("regexFindAll", 3, |_, given| {
        let (pattern, text) = (compile_regex(&given.text(0)?)?, given.text(1)?);
        let most = usize::try_from(given.integer(2)?).unwrap_or(usize::MAX);
        Ok(Value::string_list(pattern.find_iter(&text).take(most).map(|found| found.as_str())))
    }),
    function("regexMatch", 2, |_, given| Ok(Value::Bool(compile_regex(&given.text(0)?)?.is_match(&given.text(1)?)))),
    function("regexQuoteMeta", 1, |_, given| Ok(Value::from(quote_meta(&given.text(0)?)))),
    function("regexReplaceAll", 3, |_, given| {
        Ok(Value::from(replace_regex_matches(&given.text(0)?, &given.text(1)?, &given.text(2)?)?))
    }),
    function("regexReplaceAllLiteral", 3, |_, given| {
        let new = given.text(2)?.replace('$', "$$");
        Ok(Value::from(replace_regex_matches(&given.text(0)?, &given.text(1)?, &new)?))
    }),
    function("regexSplit", 3, |_, given| {
        let (pattern, text) = (compile_regex(&given.text(0)?)?, given.text(1)?);
        let most = usize::try_from(given.integer(2)?).unwrap_or(usize::MAX);
        Ok(Value::string_list(pattern.splitn(&text, most)))
    }),
    function("repeat", 2, |_, given| {
        let (count, text) = (size_argument(given, 0)?, given.text(1)?);
        if text.len().saturating_mul(count) > text_bytes_max() {
            return Err("the repeated text is too long: lower the repeat count".into());
        }
        Ok(Value::from(text.repeat(count)))
    }),
    function("replace", 3, |_, given| {
        Ok(Value::from(replace_occurrences(&given.text(2)?, &given.text(0)?, &given.text(1)?, usize::MAX)?))
    }),
    function("snakecase", 1, |_, given| Ok(Value::from(split_into_words(&given.text(0)?).join("_").to_lowercase()))),
    variadic_function("squote", 0, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::from(quote_arguments(given, |text| format!("'{text}'"))))
    }),
    function("substr", 3, |_, given| {
        let (start, end, text) = (given.integer(0)?, given.integer(1)?, given.text(2)?);
        let start = usize::try_from(start).unwrap_or(0);
        let end = usize::try_from(end).unwrap_or(usize::MAX);
        Ok(Value::from(text.chars().take(end).skip(start).collect::<String>()))
    }),
    function("swapcase", 1, |_, given| {
        let swapped = |letter: char| -> String {
            if letter.is_uppercase() { letter.to_lowercase().collect() } else { letter.to_uppercase().collect() }
        };
        Ok(Value::from(given.text(0)?.chars().map(swapped).collect::<String>()))
    }),
    function("title", 1, |_, given| Ok(Value::from(super::super::text::to_title_case(&given.text(0)?)))),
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
        let (length, text) = (given.integer(0)?, given.text(1)?);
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
    function("upper", 1, |_, given| Ok(Value::from(given.text(0)?.to_uppercase()))),
    function("wrap", 2, |_, given| Ok(Value::from(wrap_lines(&given.text(1)?, size_argument(given, 0)?, "\n")?))),
    function("wrapWith", 3, |_, given| {
        Ok(Value::from(wrap_lines(&given.text(2)?, size_argument(given, 0)?, &given.text(1)?)?))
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

/// Quotes each value and joins them with spaces. Nil values are skipped.
fn quote_arguments(given: &Arguments<'_>, quote: fn(&str) -> String) -> String {
    let values = given.0.iter().filter(|value| !matches!(value, Value::Nil | Value::Absent));
    values.map(|value| quote(&format_value(value))).collect::<Vec<_>>().join(" ")
}

/// Indents every line, including empty ones.
fn indent_lines(given: &Arguments<'_>) -> Result<String, FunctionError> {
    let (spaces, text) = (size_argument(given, 0)?, given.text(1)?);
    if spaces.saturating_mul(text.matches('\n').count() + 1) > text_bytes_max() {
        return Err("the indented text is too long".into());
    }
    let indent = " ".repeat(spaces);
    Ok(format!("{indent}{}", text.replace('\n', &format!("\n{indent}"))))
}

/// The words of a name such as `FirstName`, `first_name` or `first name`.
fn split_into_words(name: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    if !memory::admit_allocation(name.len() / 2 * SPLIT_PART_OVERHEAD_BYTES) {
        return words;
    }
    let letters: Vec<char> = name.chars().collect();
    let mut begins = true;
    for (place, letter) in letters.iter().enumerate() {
        if matches!(letter, '_' | '-' | ' ' | '.' | '/') {
            begins = true;
            continue;
        }
        let before = place.checked_sub(1).map(|place| letters[place]);
        let is_followed_by_lower = letters.get(place + 1).is_some_and(|next| next.is_lowercase());
        let is_new =
            letter.is_uppercase() && before.is_some_and(|before| !before.is_uppercase() || is_followed_by_lower);
        if begins || is_new {
            words.push(String::new());
            begins = false;
        }
        if let Some(word) = words.last_mut() {
            word.push(*letter);
        }
    }
    words
}

/// Wraps lines at spaces, to `width` characters.
fn wrap_lines(text: &str, width: usize, end: &str) -> Result<String, FunctionError> {
    let mut out = String::new();
    let mut column = 0;
    for word in text.split(' ') {
        let length = word.chars().count();
        if column > 0 && column + 1 + length > width {
            out.push_str(end);
            column = 0;
        } else if column > 0 {
            out.push(' ');
            column += 1;
        }
        out.push_str(word);
        column += length;
        if out.len() > text_bytes_max() {
            return Err("the text exceeds the size limit after line wrapping".into());
        }
    }
    Ok(out)
}
