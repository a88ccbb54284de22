//! Formats operating system errors like Go.

use std::io::{Error, ErrorKind};

/// Formats an I/O error as Go does, but without Go's prefix that names the failed operation, such as `open`.
#[must_use]
pub fn format_io_error(error: &Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        ErrorKind::NotFound => "no such file or directory".to_owned(),
        ErrorKind::PermissionDenied => "permission denied".to_owned(),
        ErrorKind::IsADirectory => "is a directory".to_owned(),
        // Strip the OS error number.
        _ => error.to_string().split(" (os error").next().unwrap_or_default().to_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_messages_are_the_same_as_in_go() {
        for (number, expected) in [
            (2, "no such file or directory"),
            (13, "permission denied"),
            (21, "is a directory"),
            (28, "no space left on device"),
            (111, "connection refused"),
        ] {
            assert_eq!(format_io_error(&Error::from_raw_os_error(number)), expected);
        }
    }
}
