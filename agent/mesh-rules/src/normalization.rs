//! Request normalization: the `HTTP` field of the `mesh` entry.
//!
//! A proxy matches intentions and routes against the normalized path, and forwards that path. The service therefore
//! receives exactly the path that was authorized.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;

use super::shape;
use super::typed_views::blocks;
use super::validation::{ErrorPathExt, ValidationError, invalid};

blocks! {
    /// The content of the `HTTP` field of the `mesh` entry.
    struct MeshHttp<'a> {
        "SanitizeXForwardedClientCert" as sanitize_client_cert: bool, IfSet, Applied;
        "Incoming" as incoming: IncomingHttp<'a>, IfSet, Applied;
    }

    struct IncomingHttp<'a> {
        "RequestNormalization" as normalization: RequestNormalization<'a>, IfSet, Applied;
    }

    struct RequestNormalization<'a> {
        "InsecureDisablePathNormalization" as keeps_path: bool, IfSet, Applied;
        "MergeSlashes" as merges_slashes: bool, IfSet, Applied;
        "PathWithEscapedSlashesAction" as escaped_slashes: &'a str, IfSet, Applied;
        "HeadersWithUnderscoresAction" as underscores: &'a str, IfSet, Applied;
    }
}

/// How a proxy rewrites or rejects a request before it matches the request against any rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestNormalizer {
    /// Whether the proxy withholds the `x-forwarded-client-cert` header from the service.
    pub sanitize_client_cert: bool,
    keeps_path: bool,
    merges_slashes: bool,
    escaped_slashes: EscapedSlashAction,
    underscores: HeaderAction,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum EscapedSlashAction {
    #[default]
    Keep,
    Reject,
    Redirect,
    Unescape,
}

/// The action that a proxy takes for a request header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HeaderAction {
    /// The header is forwarded.
    #[default]
    Keep,
    /// The header is removed.
    Drop,
    /// The request is rejected with status 400.
    Reject,
}

/// Why a request is not forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathError {
    /// The request is rejected with status 400, for this reason.
    Invalid(&'static str),
    /// The request path contains an escaped slash, so the proxy responds with a 307 redirect. Contains the path to
    /// redirect to.
    Redirect(String),
}

impl RequestNormalizer {
    /// The strictest settings, used for a `mesh` entry that cannot be parsed. Version 0.6 stored the `HTTP` field
    /// without validation.
    const STRICTEST: RequestNormalizer = RequestNormalizer {
        sanitize_client_cert: true,
        keeps_path: false,
        merges_slashes: true,
        escaped_slashes: EscapedSlashAction::Reject,
        underscores: HeaderAction::Reject,
    };

    /// Reads the normalization settings from the `mesh` entry. `mesh` is null if the entry does not exist.
    #[must_use]
    pub fn from_mesh_entry(mesh: &Value) -> RequestNormalizer {
        RequestNormalizer::parse(&mesh["HTTP"]).unwrap_or(RequestNormalizer::STRICTEST)
    }

    /// Parses the `HTTP` field of the `mesh` entry.
    pub(super) fn parse(http: &Value) -> Result<RequestNormalizer, ValidationError> {
        let http = shape::read(http, MeshHttp::FIELDS).within("HTTP: ")?;
        let http = MeshHttp::of(&http);
        let fields = http.incoming.normalization;
        let unknown = |field: &str, value: &str, known: &str| {
            let value = Value::from(value);
            invalid!("HTTP.Incoming.RequestNormalization.{field} has the unknown value {value}: use {known}")
        };
        let escaped_slashes = match fields.escaped_slashes {
            "" | "IMPLEMENTATION_SPECIFIC_DEFAULT" | "KEEP_UNCHANGED" => EscapedSlashAction::Keep,
            "REJECT_REQUEST" => EscapedSlashAction::Reject,
            "UNESCAPE_AND_REDIRECT" => EscapedSlashAction::Redirect,
            "UNESCAPE_AND_FORWARD" => EscapedSlashAction::Unescape,
            other => {
                let known = "KEEP_UNCHANGED, REJECT_REQUEST, UNESCAPE_AND_REDIRECT or UNESCAPE_AND_FORWARD";
                return Err(unknown("PathWithEscapedSlashesAction", other, known));
            }
        };
        let underscores = match fields.underscores {
            "" | "ALLOW" => HeaderAction::Keep,
            "DROP_HEADER" => HeaderAction::Drop,
            "REJECT_REQUEST" => HeaderAction::Reject,
            other => {
                return Err(unknown("HeadersWithUnderscoresAction", other, "ALLOW, DROP_HEADER or REJECT_REQUEST"));
            }
        };
        Ok(RequestNormalizer {
            sanitize_client_cert: http.sanitize_client_cert,
            keeps_path: fields.keeps_path,
            merges_slashes: fields.merges_slashes,
            escaped_slashes,
            underscores,
        })
    }

    /// Returns the action to take for the request header with this name.
    #[must_use]
    pub fn action_for_header(&self, name: &str) -> HeaderAction {
        if name.contains('_') { self.underscores } else { HeaderAction::Keep }
    }

    /// Normalizes a path as described in section 6.2.2 of RFC 3986. `path` must not include the query string.
    /// Backslashes become slashes.
    ///
    /// # Errors
    /// The request must not be forwarded.
    pub fn normalize_path<'a>(&self, path: &'a str) -> Result<Cow<'a, str>, PathError> {
        if path == "*" || path.starts_with('/') && needs_no_normalization(path) {
            return Ok(Cow::Borrowed(path));
        }
        if !path.starts_with('/') {
            return Err(PathError::Invalid("the request path must start with a slash"));
        }
        let mut normal = path.to_owned();
        if !self.keeps_path {
            normal = normalize_escapes(path).replace('\\', "/");
            if normal.contains("%00") {
                return Err(PathError::Invalid("the request path contains an escaped null character"));
            }
        }
        let unescaped = unescape_slashes(&normal);
        let has_escaped_slash = unescaped != normal;
        match self.escaped_slashes {
            EscapedSlashAction::Reject if has_escaped_slash => {
                return Err(PathError::Invalid("the request path contains an escaped slash"));
            }
            EscapedSlashAction::Redirect | EscapedSlashAction::Unescape => normal = unescaped,
            EscapedSlashAction::Keep | EscapedSlashAction::Reject => {}
        }
        if !self.keeps_path {
            normal = remove_dot_segments(&normal);
        }
        if has_escaped_slash && self.escaped_slashes == EscapedSlashAction::Redirect {
            // A redirect location that starts with two slashes would name another host, so merge repeated slashes in
            // the location.
            return Err(PathError::Redirect(merge_slashes(&normal.replace('\\', "/"))));
        }
        Ok(Cow::Owned(if self.merges_slashes { merge_slashes(&normal) } else { normal }))
    }
}

/// Returns the path as a lenient server interprets it: with escaped slashes decoded, `;parameters` removed and slashes
/// merged. Returns `None` if that interpretation equals the path.
pub(super) fn leniently_decoded_path(path: &str) -> Option<String> {
    if !path.starts_with('/') || needs_no_normalization(path) && !path.contains(';') {
        return None;
    }
    Some(remove_dot_segments(&merge_slashes(&decode_leniently(path)))).filter(|reading| reading != path)
}

/// Returns the path with its percent escapes decoded, which is how most servers interpret the path. Control characters
/// stay escaped, because the `.` in a rule's regular expression would not match a decoded line break.
pub(super) fn decode_path(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return Cow::Borrowed(path);
    }
    let mut parts = path.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match decode_leading_hex_byte(part).filter(|byte| !byte.is_ascii_control()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"%", part.as_bytes()].concat()),
        }
    }
    Cow::Owned(String::from_utf8_lossy(&bytes).into_owned())
}

/// Percent-encodes the non-printable and non-ASCII bytes of `path`, as an ordinary client does in a request. The result
/// can be compared with the normalized path of a request.
pub(super) fn escape_as_request_path(path: &str) -> String {
    const NOT_GRAPHIC: &AsciiSet = &CONTROLS.add(b' ');
    utf8_percent_encode(&normalize_escapes(path), NOT_GRAPHIC).to_string()
}

/// Decodes the two hexadecimal digits at the start of `text`, which follows a percent sign.
fn decode_leading_hex_byte(text: &str) -> Option<u8> {
    let digits = text.get(..2).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    u8::from_str_radix(digits, 16).ok()
}

/// Whether some server might interpret a path as containing a `.` or `..` segment, as in `/a/..%2Fb` or `/a/..;/b`.
/// Such a path can resolve to a location outside the prefix that a route has matched.
#[must_use]
pub fn has_dot_segment(path: &str) -> bool {
    !needs_no_normalization(path) && decode_leniently(path).split('/').any(|segment| matches!(segment, "." | ".."))
}

/// Decodes escaped slashes and removes `;parameters`.
fn decode_leniently(path: &str) -> String {
    let unescaped = unescape_slashes(&normalize_escapes(path).replace('\\', "/"));
    let segments: Vec<&str> = unescaped.split('/').map(|segment| segment.split(';').next().unwrap_or("")).collect();
    segments.join("/")
}

/// Whether the path is unchanged by every normalization setting. This is the common case, and needs no allocation.
fn needs_no_normalization(path: &str) -> bool {
    !path.bytes().any(|byte| matches!(byte, b'%' | b'\\'))
        && !path.as_bytes().windows(2).any(|pair| matches!(pair, b"/." | b"//"))
}

/// Decodes the escapes of unreserved characters, and writes the other escapes in uppercase. A stray percent sign is
/// escaped, because it could otherwise form a new escape with the decoded characters after it.
fn normalize_escapes(path: &str) -> String {
    let mut parts = path.split('%');
    let mut normal = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let Some(byte) = decode_leading_hex_byte(part) else {
            normal.extend(["%25", part]);
            continue;
        };
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            normal.push(char::from(byte));
        } else {
            normal.extend(["%", &part[..2].to_ascii_uppercase()]);
        }
        normal.push_str(&part[2..]);
    }
    normal
}

fn unescape_slashes(path: &str) -> String {
    ["%2F", "%2f", "%5C", "%5c"].iter().fold(path.to_owned(), |path, escape| path.replace(escape, "/"))
}

fn merge_slashes(path: &str) -> String {
    let mut merged = String::with_capacity(path.len());
    for character in path.chars() {
        if character != '/' || !merged.ends_with('/') {
            merged.push(character);
        }
    }
    merged
}

/// Resolves `.` and `..` in a path that starts with a slash.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn normalization_with(field: &str, value: impl Into<Value>) -> RequestNormalizer {
        RequestNormalizer::from_mesh_entry(
            &json!({"HTTP": [{"incoming": [{"request_normalization": {field: value.into()}}]}]}),
        )
    }

    #[test]
    fn paths_are_normalized_by_default() {
        for (path, expected) in [
            ("/a/b", "/a/b"),
            ("*", "*"),
            ("/a/./b/../c", "/a/c"),
            ("/../../admin", "/admin"),
            ("/a/%2e%2E/%61dmin", "/admin"),
            ("/a\\..\\admin", "/admin"),
            ("/a/..", "/"),
            ("/a/b/.", "/a/b/"),
            ("/.well-known//x%2fy%c3%a4", "/.well-known//x%2Fy%C3%A4"),
            ("/%%32e%%32e/é%", "/%252e%252e/é%25"),
        ] {
            assert_eq!(RequestNormalizer::default().normalize_path(path).as_deref(), Ok(expected), "{path}");
        }
        for path in ["", "admin", "/a%00"] {
            assert!(matches!(RequestNormalizer::default().normalize_path(path), Err(PathError::Invalid(_))), "{path}");
        }
    }

    #[test]
    fn normalization_settings_control_slashes_in_paths_and_underscores_in_headers() {
        let slashes = |action: &str| normalization_with("PathWithEscapedSlashesAction", action);
        assert_eq!(normalization_with("MergeSlashes", true).normalize_path("//a///b/").as_deref(), Ok("/a/b/"));
        assert_eq!(
            normalization_with("InsecureDisablePathNormalization", true).normalize_path("/a/../%62").as_deref(),
            Ok("/a/../%62")
        );
        assert_eq!(slashes("UNESCAPE_AND_FORWARD").normalize_path("/a/..%2fb%5Cc").as_deref(), Ok("/b/c"));
        assert!(matches!(slashes("REJECT_REQUEST").normalize_path("/a%2fb"), Err(PathError::Invalid(_))));
        assert_eq!(
            slashes("UNESCAPE_AND_REDIRECT").normalize_path("/%2fhost"),
            Err(PathError::Redirect("/host".to_owned()))
        );
        let dropping = normalization_with("HeadersWithUnderscoresAction", "DROP_HEADER");
        assert_eq!(
            [dropping.action_for_header("x_a"), dropping.action_for_header("x-a")],
            [HeaderAction::Drop, HeaderAction::Keep]
        );
        assert_eq!(normalization_with("HeadersWithUnderscoresAction", "drop"), RequestNormalizer::STRICTEST);
        assert_eq!(RequestNormalizer::from_mesh_entry(&Value::Null), RequestNormalizer::default());
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent_and_leaves_no_dot_segment(path in "/(/|\\.|%2e|%2F|%|%32|e|\\\\|a){0,12}") {
            for settings in [RequestNormalizer::default(), normalization_with("PathWithEscapedSlashesAction", "UNESCAPE_AND_FORWARD")] {
                let normal = settings.normalize_path(&path).expect("the path has no null character");
                let again = settings.normalize_path(&normal).expect("the path has no null character");
                prop_assert_eq!(&again, &normal);
                prop_assert!(normal.split('/').all(|segment| segment != "." && segment != ".."));
            }
        }
    }
}
