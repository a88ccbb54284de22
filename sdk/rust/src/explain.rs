//! Formats errors for operators. The standard library's texts, such as `I/O error (os error 29)` and `failed to fill
//! whole buffer`, do not say what happened, and WASI's error numbers differ from those of the host.

use std::io::{self, ErrorKind};

use crate::Error;

/// WASI's error number `EIO`. Every failed read or write on a stream reports this number, whatever the cause.
const STREAM_FAILED: i32 = 29;

/// Formats an error and its causes as one sentence, and describes I/O errors in plain words. The SDK uses this function
/// for every error that a plugin returns.
pub fn explain(error: &Error) -> String {
    let causes = error.chain().map(|cause| cause.downcast_ref().map_or_else(|| cause.to_string(), explain_io_error));
    causes.collect::<Vec<_>>().join(": ")
}

fn explain_io_error(error: &io::Error) -> String {
    let sentence = match error.kind() {
        // An error that was created with its own message already says what happened.
        _ if error.get_ref().is_some() => return error.to_string(),
        _ if error.raw_os_error() == Some(STREAM_FAILED) => "the connection was reset, or a read or write failed",
        ErrorKind::UnexpectedEof => "the peer closed the connection before its response was complete",
        ErrorKind::BrokenPipe | ErrorKind::ConnectionAborted | ErrorKind::NotConnected | ErrorKind::WriteZero => {
            "the peer closed the connection"
        }
        ErrorKind::ConnectionReset => "the peer reset the connection",
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "the operation timed out",
        _ => return without_error_number(error),
    };
    sentence.to_owned()
}

/// Formats an I/O error. An operating system error is converted to lower case, and its error number is removed.
pub(crate) fn without_error_number(error: &io::Error) -> String {
    let text = error.to_string();
    match (error.raw_os_error(), text.rsplit_once(" (os error ")) {
        (Some(STREAM_FAILED), _) => "input/output error".to_owned(),
        (Some(_), Some((description, _))) => description.to_lowercase(),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn io_errors_are_described_without_os_error_codes() {
        let cases = [
            (io::Error::from_raw_os_error(STREAM_FAILED), "the connection was reset, or a read or write failed"),
            (
                io::empty().read_exact(&mut [0]).unwrap_err(),
                "the peer closed the connection before its response was complete",
            ),
            (io::Error::from_raw_os_error(2), "no such file or directory"),
            (io::Error::new(ErrorKind::TimedOut, "The UPS said (os error 5)"), "The UPS said (os error 5)"),
        ];
        for (error, expected) in cases {
            assert_eq!(
                explain(&Error::new(error).context("could not log in")),
                format!("could not log in: {expected}")
            );
        }
    }
}
