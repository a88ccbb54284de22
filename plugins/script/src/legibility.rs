//! Lets a script read the ASCII in text whose encoding is unknown, such as a status page with a Chinese device name.
//!
//! A search in such text misses only words with letters outside ASCII. A run therefore fails if it has both undecoded
//! text and such a word, whether in the script, in its config or in other text that it reads.

use std::cell::RefCell;

use lictor_plugin::{Result, bail, explain, text};

/// The ways to spell other letters in ASCII.
const ESCAPES: [&str; 10] =
    [r"\u", r"\x", r"\p{", r"\P{", "fromCharCode", "fromCodePoint", "decodeURI", "unescape", "atob", "TextDecoder"];

thread_local! {
    /// The agent creates a new instance of the plugin for each run.
    static SEEN: RefCell<Seen> = RefCell::default();
}

#[derive(Default)]
struct Seen {
    has_other_letters: bool,
    decoding_error: Option<String>,
}

/// Records text that the script could search for, and returns it.
pub fn record<T: AsRef<str>>(source: T) -> Result<T> {
    let text = source.as_ref();
    SEEN.with_borrow_mut(|seen| {
        seen.has_other_letters = seen.has_other_letters
            || !text.is_ascii() && text.contains(|character: char| !character.is_ascii() && character.is_alphabetic())
            || text.contains(r"\u");
        match &seen.decoding_error {
            Some(error) if seen.has_other_letters => bail!("{error}"),
            _ => Ok(()),
        }
    })?;
    Ok(source)
}

/// Starts a run with the script's code and config.
pub fn start(script: &str) -> Result<()> {
    SEEN.set(Seen { has_other_letters: ESCAPES.iter().any(|escape| script.contains(escape)), decoding_error: None });
    record(script).map(drop)
}

/// Returns the `decoded` text, or else `bytes` with replacement characters if no search can go wrong.
pub fn or_replace(decoded: Result<String>, bytes: &[u8]) -> Result<String> {
    match decoded {
        Err(error) if text::extends_ascii(bytes) && SEEN.with_borrow(|seen| !seen.has_other_letters) => {
            SEEN.with_borrow_mut(|seen| seen.decoding_error = Some(explain(&error)));
            Ok(String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').to_owned())
        }
        decoded => record(decoded?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecoded_text_never_meets_a_word_that_it_could_hide() -> Result<()> {
        let page = b"state=\xe0\xe2\xe0\xf0\xe8\xff";
        let read = || or_replace(text::decode(page), page);
        for script in ["/авария/", r"/\u0430/", "String.fromCharCode(1072)"] {
            start(script)?;
            assert!(read().is_err(), "{script}");
        }
        start("passing('4 °C')")?;
        assert!(read()?.starts_with("state=") && record("ALARM").is_ok());
        assert!(record("авария").is_err() && read().is_err());
        Ok(())
    }
}
