//! Error messages. They appear in logs and at the hub, so they never contain the value of a variable or key.

use std::error::Error as _;
use std::fmt;

use minijinja::{Error, ErrorKind, Value};

pub type Result<T = Value> = std::result::Result<T, Error>;

pub const NO_INHERITANCE: &str = "extends, and blocks in other files, are not supported: use include or a macro";

/// Parts of those minijinja messages that contain only names and types. Other messages are hidden.
const PUBLIC_DETAILS: [&str; 11] = [
    "can only ",
    "cannot calculate length",
    "cannot convert ",
    "cannot get ",
    "cannot round value",
    "is not callable",
    "is not iterable",
    "is not a string",
    "operator on unsupported types",
    "range has too many elements",
    "recursion limit exceeded",
];

/// Creates an error whose message contains no values.
pub fn invalid(message: impl Into<String>) -> Error {
    invalid_quoting(message.into(), &[])
}

/// Creates an error whose message may contain `arguments`. They are shown only if the template spells them out.
pub fn invalid_quoting(message: String, arguments: &[&str]) -> Error {
    let arguments = arguments.iter().map(ToString::to_string).collect();
    Error::new(ErrorKind::InvalidOperation, message).with_source(QuotedArguments(arguments))
}

/// Whether the error is the use of an undefined value, and not [`fatal`].
pub fn is_undefined(error: &Error) -> bool {
    let error = innermost(error);
    let names_undefined = error.detail().is_some_and(|detail| detail.contains("` is undefined"));
    error.source().is_none() && (error.kind() == ErrorKind::UndefinedError || names_undefined)
}

/// Marks the use of an undefined value as an error that `default` cannot catch through another variable.
pub fn fatal(error: Error) -> Error {
    error.with_source(Error::from(ErrorKind::InvalidOperation))
}

/// Returns the most precise cause that has a line.
pub fn innermost(error: &Error) -> &Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<Error>());
    cause.filter(|cause| cause.line().is_some()).map_or(error, innermost)
}

pub fn redacted_message(error: &Error, template: &str) -> String {
    let kind = error.kind();
    let Some(detail) = error.detail() else { return kind.to_string() };
    if let Some(QuotedArguments(arguments)) = error.source().and_then(|cause| cause.downcast_ref()) {
        let computed = arguments.iter().filter(|argument| !template.contains(*argument));
        return computed.fold(detail.to_owned(), |message, argument| {
            message.replace(&format!("{argument:?}"), argument).replace(argument, "(hidden)")
        });
    }
    // minijinja's second line number does not count the header, and `(...)` is an expression that it cannot name.
    let detail = detail.split(" (from ").next().unwrap_or(detail).replace("(...)", "");
    match kind {
        ErrorKind::TemplateNotFound => NO_INHERITANCE.into(),
        ErrorKind::UndefinedError | ErrorKind::UnknownFilter | ErrorKind::UnknownTest | ErrorKind::UnknownMethod => {
            detail
        }
        // With `**`, the name of an argument can be a value.
        ErrorKind::TooManyArguments if template.contains("**") => kind.to_string(),
        ErrorKind::SyntaxError
        | ErrorKind::UnknownFunction
        | ErrorKind::TooManyArguments
        | ErrorKind::MissingArgument
        | ErrorKind::CannotUnpack => format!("{kind}: {detail}"),
        _ if detail.starts_with("unable to calculate") => "division by zero, or a number out of range".into(),
        _ if detail.contains("format") => "the format string is invalid, or does not match its arguments".into(),
        _ if PUBLIC_DETAILS.iter().any(|part| detail.contains(part)) => detail,
        _ => kind.to_string(),
    }
}

/// Marks an error as this plugin's own.
#[derive(Debug)]
struct QuotedArguments(Vec<String>);

impl fmt::Display for QuotedArguments {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("invalid arguments")
    }
}

impl std::error::Error for QuotedArguments {}
