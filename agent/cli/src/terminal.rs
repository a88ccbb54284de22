//! Escapes control characters, so that names from other hosts cannot control the operator's terminal.

/// Whether a character controls a terminal, or reorders the text that follows it.
fn is_control_or_bidi_character(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters and bidirectional formatting characters. For each such character, `is_kept` receives the
/// text from that character onward, and returns true to leave the character unchanged. The escapes use JSON's syntax,
/// so a JSON document keeps its meaning.
fn escape(text: &str, is_kept: impl Fn(&str) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        match is_control_or_bidi_character(character) && !is_kept(&text[at..]) {
            true => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => escaped.push(character),
        }
    }
    escaped
}

/// Escapes text, except its line breaks and tabs. All output of commands passes through this function.
pub fn escape_text(text: &str) -> String {
    escape(text, |rest| rest.starts_with(['\n', '\t']) || rest.starts_with("\r\n"))
}

/// Escapes one item of a listing, including line breaks, so that the item cannot start another line.
pub fn escape_list_item(text: &str) -> String {
    escape(text, |rest| rest.starts_with('\t'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape_text("ä\x1b[2J\r\u{9b}\u{202e}\tb\r\nc\n"), "ä\\u001b[2J\\u000d\\u009b\\u202e\tb\r\nc\n");
        assert_eq!(escape_list_item("web\nforged"), "web\\u000aforged");
    }
}
