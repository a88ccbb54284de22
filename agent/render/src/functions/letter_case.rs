//! Changes the case of letters and the style of names, as Go and Sprig do.
//!
//! Go maps each character to one character, so `ß` has no upper case.

/// Converts all letters to upper case.
pub fn to_upper_case(text: &str) -> String {
    text.chars().map(upper).collect()
}

/// Converts all letters to lower case.
pub fn to_lower_case(text: &str) -> String {
    text.chars().map(lower).collect()
}

/// Swaps the case of each letter.
pub fn swap_case(text: &str) -> String {
    text.chars().map(|letter| if letter.is_uppercase() { lower(letter) } else { upper(letter) }).collect()
}

/// Capitalizes the first letter of each word. An apostrophe or a dot within a word does not start a new word.
pub fn to_title_case(text: &str) -> String {
    let mut in_word = false;
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_alphanumeric() && !in_word {
            let mut capitals = letter.to_uppercase();
            out.extend(capitals.next());
            out.extend(capitals.map(lower));
        } else {
            out.push(letter);
        }
        in_word = letter.is_alphanumeric() || in_word && matches!(letter, '\'' | '’' | '_' | '.');
    }
    out
}

/// Capitalizes each letter that follows a space or ASCII punctuation, except an underscore.
pub fn capitalize_after_separators(text: &str) -> String {
    let mut follows_separator = true;
    let convert = |letter: char| {
        let is_separator = letter.is_whitespace() || letter.is_ascii() && !letter.is_alphanumeric() && letter != '_';
        if std::mem::replace(&mut follows_separator, is_separator) { upper(letter) } else { letter }
    };
    text.chars().map(convert).collect()
}

/// Turns `first_name` into `FirstName`. A connector stays unless a word follows it directly, and another precedes it.
pub fn to_pascal_case(name: &str) -> String {
    let words = name.trim_start_matches(is_connector);
    let mut out = name[..name.len() - words.len()].to_owned();
    let mut letters = words.chars().peekable();
    let mut starts_word = true;
    while let Some(letter) = letters.next() {
        if is_connector(letter) {
            starts_word = true;
            out.extend(letters.peek().is_none_or(|next| is_connector(*next)).then_some(letter));
        } else if std::mem::take(&mut starts_word) {
            out.push(upper(letter));
            while let Some(capital) = letters.next_if(|next| letter.is_uppercase() && next.is_uppercase()) {
                out.push(lower(capital));
            }
        } else {
            out.push(letter);
        }
    }
    out
}

/// Turns `FirstName` into `first_name`, if `connector` is an underscore.
///
/// A number joins the lowercase letters after it, as in `http_2xx`, and otherwise the word before it, as in `bld4_floor`.
pub fn to_connected_lower_case(name: &str, connector: char) -> String {
    let mut out = String::with_capacity(name.len());
    let mut previous = Class::Punctuation;
    let mut is_in_number_word = false;
    for (place, letter) in name.char_indices() {
        let rest = &name[place + letter.len_utf8()..];
        let starts_lowercase = |text: &str| text.chars().next().map(Class::of) == Some(Class::Lower);
        let class = Class::of(letter);
        let starts_word = match (previous, class) {
            (Class::Punctuation, _) | (_, Class::Punctuation) => false,
            (Class::Upper, Class::Upper) => starts_lowercase(rest),
            (Class::Digit, Class::Digit | Class::Lower) | (Class::Upper | Class::Lower, Class::Lower) => false,
            (Class::Symbol, Class::Symbol) => false,
            (_, Class::Digit) => !is_in_number_word && starts_lowercase(rest.trim_start_matches(char::is_numeric)),
            _ => true,
        };
        if starts_word || previous == Class::Punctuation {
            is_in_number_word = class == Class::Digit;
        }
        out.extend(starts_word.then_some(connector));
        out.push(if is_connector(letter) { connector } else { lower(letter) });
        previous = class;
    }
    out
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Upper,
    Lower,
    Digit,
    /// Connectors too.
    Punctuation,
    Symbol,
}

impl Class {
    fn of(letter: char) -> Class {
        match letter {
            _ if letter.is_uppercase() => Class::Upper,
            _ if letter.is_alphabetic() => Class::Lower,
            _ if letter.is_numeric() => Class::Digit,
            '$' | '+' | '<' | '=' | '>' | '^' | '`' | '|' | '~' => Class::Symbol,
            _ if letter.is_ascii_punctuation() || letter.is_whitespace() => Class::Punctuation,
            _ => Class::Symbol,
        }
    }
}

fn is_connector(letter: char) -> bool {
    matches!(letter, '-' | '_') || letter.is_whitespace()
}

fn upper(letter: char) -> char {
    let mut capitals = letter.to_uppercase();
    capitals.next().filter(|_| capitals.len() == 0).unwrap_or(letter)
}

fn lower(letter: char) -> char {
    letter.to_lowercase().next().unwrap_or(letter)
}
