//! Splits a `WWW-Authenticate` header. Devices omit commas and quotes, which the library's own parser rejects.

pub(super) type Parameters<'a> = Vec<(&'a str, &'a str)>;

/// Returns each scheme with its parameters, whose values are still escaped.
pub(super) fn challenges(mut rest: &str) -> Vec<(&str, Parameters<'_>)> {
    let mut challenges: Vec<(&str, Parameters<'_>)> = Vec::new();
    while !rest.is_empty() {
        rest = rest.trim_start_matches([' ', '\t', ',', ';']);
        let word;
        (word, rest) = rest.split_at(rest.find([' ', '\t', ',', '=']).unwrap_or(rest.len()));
        match rest.trim_start().strip_prefix('=') {
            Some(after) => {
                let value;
                (value, rest) = split_value(after.trim_start());
                challenges.last_mut().into_iter().for_each(|(_, parameters)| parameters.push((word, value)));
            }
            // The rest of an unquoted list, as in `qop=auth,auth-int`.
            None if word.starts_with("auth") => {}
            None => challenges.push((word, Vec::new())),
        }
    }
    challenges
}

fn split_value(text: &str) -> (&str, &str) {
    if let Some(quoted) = text.strip_prefix('"') {
        let mut is_escaped = false;
        let is_end = |character| {
            let was_escaped = is_escaped;
            is_escaped = !was_escaped && character == '\\';
            !was_escaped && character == '"'
        };
        return quoted.split_once(is_end).unwrap_or((quoted, ""));
    }
    let (value, _) = text.split_once(',').unwrap_or((text, ""));
    let value = value.split_once(' ').filter(|(_, next)| next.contains('=')).map_or(value, |(first, _)| first);
    (value.trim_end(), &text[value.len()..])
}
