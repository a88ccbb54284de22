//! Hides the parts of an error that may be secret, and keeps the rest readable.

use std::collections::BTreeSet;

use super::HIDDEN;

/// Shorter words are ordinary text, unless they are numbers.
const SECRET_WORD_BYTES_MIN: usize = 4;

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// Whether the text has a word that looks like a generated key.
fn has_random_word(text: &str) -> bool {
    let is_mixed = |word: &str| word.contains(char::is_numeric) && word.contains(char::is_alphabetic);
    words(text).any(|word| word.len() >= 20 || word.len() >= 8 && is_mixed(word))
}

/// Splits text at its quotation marks, and joins the results of `convert`. The second argument of `convert` says
/// whether the part is quoted. A quotation that is not closed lasts to the end.
fn map_quoted_parts(text: &str, mut convert: impl FnMut(&str, bool) -> String) -> String {
    let mut result = String::new();
    let mut start = 0;
    let mut open = None;
    let mut previous = ' ';
    for (at, character) in text.char_indices() {
        let is_mark = match open {
            Some(mark) => character == mark && previous != '\\',
            None => matches!(character, '"' | '`') || character == '\'' && !previous.is_alphanumeric(),
        };
        if is_mark {
            result += &convert(&text[start..at], open.is_some());
            result.push(character);
            (start, open) = (at + 1, open.xor(Some(character)));
        }
        previous = if previous == '\\' { ' ' } else { character };
    }
    result + &convert(&text[start..], open.is_some())
}

/// Hides what an error has in double quotes, such as the name of a key or a URL.
pub fn hide_quotations(message: &str) -> String {
    let mut shown = String::new();
    let mut is_quoted = false;
    let mut characters = message.chars();
    while let Some(character) = characters.next() {
        match (character, is_quoted) {
            ('"', false) => shown.extend(["\"", HIDDEN]),
            ('\\', true) => _ = characters.next(),
            ('"', true) | (_, false) => shown.push(character),
            (_, true) => {}
        }
        is_quoted ^= character == '"';
    }
    shown
}

/// Hides data in the error of a renderer that has read `values`: words from those values, words that look like keys,
/// and quotations. A quoted name stays if it is from the code of `template`.
pub fn hide_values_in_error<'a>(message: &str, template: &str, values: impl Iterator<Item = &'a str>) -> String {
    let may_be_secret = |word: &&str| word.len() >= SECRET_WORD_BYTES_MIN || word.contains(char::is_numeric);
    let mentioned: BTreeSet<String> = words(message).filter(may_be_secret).map(str::to_lowercase).collect();
    let secret: BTreeSet<String> =
        values.flat_map(words).map(str::to_lowercase).filter(|word| mentioned.contains(word)).collect();
    let actions = template.split('{').filter_map(|rest| Some(rest.split_once('}')?.0));
    let code: String = actions
        .map(|action| map_quoted_parts(action, |part, is_quoted| if is_quoted { "" } else { part }.into()))
        .collect();
    map_quoted_parts(message, |part, is_quoted| {
        if is_quoted && !code.contains(part) {
            return HIDDEN.to_owned();
        }
        let hide = |piece: &str| match words(piece).next() {
            Some(word) if secret.contains(&word.to_lowercase()) || has_random_word(word) && !code.contains(word) => {
                piece.replacen(word, HIDDEN, 1)
            }
            _ => piece.to_owned(),
        };
        part.split_inclusive(|character: char| !character.is_alphanumeric()).map(hide).collect()
    })
}

/// Hides data in a program's message about the file `rendered`: the words of that file that are not in `template`. Small
/// numbers stay, because they give the line of the fault.
pub fn hide_rendered_values(message: &str, template: &str, rendered: &str) -> String {
    let is_small_number = |word: &str| word.len() <= 3 && word.bytes().all(|byte| byte.is_ascii_digit());
    let mut unexplained: BTreeSet<&str> = words(message).filter(|word| !is_small_number(word)).collect();
    words(template).for_each(|word| _ = unexplained.remove(word));
    let secret: BTreeSet<&str> = words(rendered).filter(|word| unexplained.contains(word)).collect();
    let hide = |piece: &str| match words(piece).next() {
        Some(word) if secret.contains(word) || unexplained.contains(word) && has_random_word(word) => {
            piece.replacen(word, HIDDEN, 1)
        }
        _ => piece.to_owned(),
    };
    message.split_inclusive(|character: char| !character.is_alphanumeric()).map(hide).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_about_a_rendered_file_keeps_the_words_of_the_template_and_the_line() {
        let message = r#"unknown directive "pasword" in line 3: pasword open-sesame 4711;"#;
        let shown = hide_rendered_values(message, "pasword {{ key \"a\" }};", "pasword open-sesame 4711; 3");
        assert_eq!(shown, r#"unknown directive "pasword" in line 3: pasword <hidden>-<hidden> <hidden>;"#);
    }

    #[test]
    fn a_quotation_is_hidden_up_to_its_unescaped_end() {
        assert_eq!(hide_quotations(r#"'key:read' on "a\"b" or "cut"#), r#"'key:read' on "<hidden>" or "<hidden>"#);
    }

    #[test]
    fn an_error_keeps_its_cause_and_the_names_of_the_template_but_no_value() {
        let template = r#"{{ db.port | ipv4addr }} {{ "literal" | int }}"#;
        for (message, shown) in [
            ("`db.port` isn't defined", "`db.port` isn't defined"),
            ("unknown filter ipv4addr", "unknown filter ipv4addr"),
            ("SESAME is not 12 or 13", "<hidden> is not <hidden> or 13"),
            ("c2VzYW1l is not a number", "<hidden> is not a number"),
            (r#"cannot use "ema\"ses" or 'literal' or "cut"#, r#"cannot use "<hidden>" or '<hidden>' or "<hidden>"#),
        ] {
            let values = [r#"{"password": "sesame"}"#, "12"];
            assert_eq!(hide_values_in_error(message, template, values.into_iter()), shown);
        }
    }
}
