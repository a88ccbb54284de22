//! Glob patterns of Go's `path.Match`: `*` and `?` match anything except a slash, and `[a-z]` is a character class.

/// Whether `text` matches `pattern`. A malformed pattern matches nothing.
#[must_use]
pub fn matches(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
    let mut at = 0;
    let mut place = 0;
    // The pattern position of the last `*`, and the text position up to which that `*` has matched so far.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if pattern.get(at) == Some(&'*') {
            star = Some((at, place));
            at += 1;
            continue;
        }
        let fits = match text.get(place) {
            None if at == pattern.len() => return true,
            None => false,
            Some(letter) => first_element_matches(&pattern[at..], *letter),
        };
        match (fits, star) {
            (false, None) => return false,
            (false, Some((behind, taken))) => {
                if text.get(taken).is_none_or(|letter| *letter == '/') {
                    return false;
                }
                star = Some((behind, taken + 1));
                (at, place) = (behind + 1, taken + 1);
            }
            (true, _) => {
                at += first_element_length(&pattern[at..]);
                place += 1;
            }
        }
    }
}

/// Returns the length of the pattern's first element. An element is the part of a pattern that matches one character.
fn first_element_length(pattern: &[char]) -> usize {
    match pattern.first() {
        Some('\\') => 2,
        Some('[') => {
            let mut at = 1;
            while pattern.get(at).is_some_and(|letter| *letter != ']') {
                at += if pattern[at] == '\\' { 2 } else { 1 };
            }
            at + 1
        }
        _ => 1,
    }
}

/// Whether the pattern's first element matches a character.
fn first_element_matches(pattern: &[char], letter: char) -> bool {
    match pattern {
        ['?', ..] => letter != '/',
        ['\\', escaped, ..] => *escaped == letter,
        // A trailing backslash is malformed.
        ['\\'] => false,
        ['[', rest @ ..] => {
            let length = first_element_length(pattern);
            if length > pattern.len() {
                return false;
            }
            let (negated, mut rest) = match rest {
                ['^', rest @ ..] => (true, &rest[..length - 3]),
                rest => (false, &rest[..length - 2]),
            };
            let mut found = false;
            while let Some((start, after)) = parse_range_bound(rest) {
                rest = after;
                let mut end = start;
                if let ['-', after @ ..] = rest
                    && let Some((last, after)) = parse_range_bound(after)
                {
                    (end, rest) = (last, after);
                }
                found |= (start..=end).contains(&letter);
            }
            found != negated && letter != '/'
        }
        [plain, ..] => *plain == letter,
        [] => false,
    }
}

/// Parses one bound of a character range, which may be escaped.
fn parse_range_bound(range: &[char]) -> Option<(char, &[char])> {
    match range {
        ['\\', letter, rest @ ..] => Some((*letter, rest)),
        [letter, rest @ ..] => Some((*letter, rest)),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, text, expected) in [
            ("/app/*", "/app/a", true),
            ("/app/*", "/app/a/b", false),
            ("/app/*/b", "/app/a/b", true),
            ("*a*b", "xaybab", true),
            ("*", "", true),
            ("a?c", "abc", true),
            ("a?c", "a/c", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            ("[a\\]]", "]", true),
            ("a\\*", "a*", true),
            ("a\\*", "ab", false),
            ("[a", "a", false),
            ("a\\", "a\\", false),
            ("CONSUL_*", "CONSUL_HTTP_ADDR", true),
            ("", "a", false),
            ("ab", "a", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }

    proptest! {
        #[test]
        fn an_escaped_string_matches_itself_and_arbitrary_patterns_never_panic(text in "[]a*?^\\[\\\\é/-]{0,6}", pattern in "[]a*?^\\[\\\\é/-]{0,6}") {
            let _ = matches(&pattern, &text);
            let escaped: String = text.chars().flat_map(|letter| ['\\', letter]).collect();
            prop_assert!(matches(&escaped, &text));
        }
    }
}
