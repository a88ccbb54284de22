//! Formats several errors as one message, like `hashicorp/go-multierror`.

use std::fmt::Display;

/// Formats the error count, followed by one line per error.
#[must_use]
pub fn error_list(mistakes: &[impl Display]) -> String {
    let errors = if mistakes.len() == 1 { "error" } else { "errors" };
    let lines: String = mistakes.iter().map(|line| format!("\t* {line}\n")).collect();
    format!("{} {errors} occurred:\n{lines}\n", mistakes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_contains_the_error_count_and_each_error() {
        let mistakes = ["first", "second"];
        assert_eq!(error_list(&mistakes[..1]), "1 error occurred:\n\t* first\n\n");
        assert_eq!(error_list(&mistakes), "2 errors occurred:\n\t* first\n\t* second\n\n");
    }
}
