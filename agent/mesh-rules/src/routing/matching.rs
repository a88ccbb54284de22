//! Conditions on the method, path, headers and query of a request.

use std::borrow::Cow;

use regex::{Regex, RegexBuilder};
use serde_json::Value;

use super::rewrite::{PrefixMapping, Rewrite};
use crate::kinds::{HeaderCondition, HttpMatch, QueryCondition};
use crate::shape;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

/// The maximum size of one compiled regular expression, in bytes.
const REGEX_BYTES_MAX: usize = 1 << 20;

/// A request without its body.
pub trait RequestHead {
    /// The method.
    fn method(&self) -> &str;
    /// The path, without the query.
    fn path(&self) -> &str;
    /// The query, without the question mark; empty if there is none.
    fn query(&self) -> &str;
    /// The values of a header, joined by commas. `name` is in lowercase.
    fn header(&self, name: &str) -> Option<Cow<'_, str>>;

    /// The first value of a query parameter, not decoded.
    fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self.query().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }
}

/// A condition on a string.
#[derive(Clone, Debug)]
pub enum TextMatch {
    /// Any value.
    Present,
    /// Exactly this value.
    Exact(String),
    /// A value that starts with this string.
    Prefix(String),
    /// A value that ends with this string.
    Suffix(String),
    /// A value that contains this string.
    Contains(String),
    /// A value that matches this regular expression. See [`TextMatch::regex`].
    Regex(Regex),
}

impl TextMatch {
    /// A regular expression that must match the whole value.
    ///
    /// # Errors
    /// The expression is invalid or too large.
    pub fn regex(pattern: &str) -> Result<TextMatch, ValidationError> {
        let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(REGEX_BYTES_MAX).build();
        // First compile the pattern without anchors. This rejects a pattern such as `a)|(b`, whose `)` would close the
        // group in `^(?:...)$`.
        let anchored = build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")));
        anchored.map(TextMatch::Regex).map_err(|cause| ValidationError::Regex { pattern: pattern.to_owned(), cause })
    }

    /// Whether a value satisfies the condition. `ignore_case` does not apply to regular expressions.
    #[must_use]
    pub fn matches(&self, value: &str, ignore_case: bool) -> bool {
        let bytes = value.as_bytes();
        let same = |part: &[u8], wanted: &str| match ignore_case {
            true => part.eq_ignore_ascii_case(wanted.as_bytes()),
            false => part == wanted.as_bytes(),
        };
        match self {
            TextMatch::Present => true,
            TextMatch::Exact(wanted) => same(bytes, wanted),
            TextMatch::Prefix(wanted) => bytes.get(..wanted.len()).is_some_and(|start| same(start, wanted)),
            TextMatch::Suffix(wanted) => {
                bytes.len().checked_sub(wanted.len()).is_some_and(|start| same(&bytes[start..], wanted))
            }
            TextMatch::Contains(wanted) => {
                wanted.is_empty() || bytes.windows(wanted.len()).any(|part| same(part, wanted))
            }
            TextMatch::Regex(regex) => regex.is_match(value),
        }
    }

    /// Compiles the match that a condition specifies, such as `Exact` or `Prefix`. A condition may specify at most one
    /// kind of match.
    fn read(fields: &HeaderCondition<'_>) -> Result<Option<TextMatch>, ValidationError> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let conditions = [
            fields.present.then_some(TextMatch::Present),
            given(fields.exact).map(TextMatch::Exact),
            given(fields.prefix).map(TextMatch::Prefix),
            given(fields.suffix).map(TextMatch::Suffix),
            given(fields.contains).map(TextMatch::Contains),
            given(fields.regex).map(|pattern| TextMatch::regex(&pattern)).transpose()?,
        ];
        let mut conditions = conditions.into_iter().flatten();
        match (conditions.next(), conditions.next()) {
            (only, None) => Ok(only),
            _ => Err(invalid!("more than one kind of match is set: keep only one")),
        }
    }
}

/// A condition on a header or a query parameter.
#[derive(Clone, Debug)]
pub struct HeaderMatch {
    /// The name of the header (in lowercase) or of the query parameter.
    pub name: String,
    /// The condition on the value.
    pub value: TextMatch,
    /// Whether the case of the value is ignored.
    pub ignore_case: bool,
    /// Whether the condition is negated. As in Consul, a missing header fails every condition except a negated
    /// `Present`.
    pub invert: bool,
}

impl HeaderMatch {
    fn read(fields: &HeaderCondition<'_>) -> Result<HeaderMatch, ValidationError> {
        let HeaderCondition { name, ignore_case, invert, .. } = *fields;
        if name.is_empty() {
            return Err(invalid!("Name is required"));
        }
        let value = TextMatch::read(fields)?;
        Ok(HeaderMatch {
            name: name.to_owned(),
            value: value.ok_or_else(|| invalid!("set one of Present, Exact, Prefix, Suffix, Contains or Regex"))?,
            ignore_case,
            invert,
        })
    }

    /// Whether a header's value satisfies the condition. The host header is compared case-insensitively, and in two
    /// forms: as sent, and without its port and final dot.
    fn accepts_header(&self, value: Option<&str>, splits_values: bool) -> bool {
        match value {
            Some(host) if matches!(self.name.as_str(), "host" | ":authority") => {
                let spellings = [host, &host.to_ascii_lowercase(), &host_name(host)];
                spellings.iter().any(|host| self.value.matches(host, true)) != self.invert
            }
            Some(joined) if splits_values && !self.invert => {
                self.accepts(value) || joined.split(',').any(|one| self.accepts(Some(one.trim())))
            }
            _ => self.accepts(value),
        }
    }

    fn accepts(&self, value: Option<&str>) -> bool {
        match value {
            Some(value) => self.value.matches(value, self.ignore_case) != self.invert,
            None => self.invert && matches!(self.value, TextMatch::Present),
        }
    }
}

/// Conditions that must all hold. The default matches every request.
#[derive(Clone, Debug, Default)]
pub struct RequestMatch {
    /// The condition on the path.
    pub path: Option<TextMatch>,
    /// Whether the case of the path is ignored.
    pub ignore_path_case: bool,
    /// The allowed methods; empty for all.
    pub methods: Vec<String>,
    /// The conditions on headers.
    pub headers: Vec<HeaderMatch>,
    /// Whether a header condition also tests each comma-separated value separately, and is satisfied if any value
    /// matches. This prevents a client from evading a match by repeating the header.
    pub splits_header_values: bool,
    /// The conditions on query parameters. They have the same form as header conditions, so they use the same type.
    pub query: Vec<HeaderMatch>,
}

impl RequestMatch {
    /// Reads an `HTTP` block. Case and underscores in field names are ignored. A null block matches every request.
    ///
    /// # Errors
    /// A field is unknown or invalid.
    pub fn read(http: &Value) -> Result<RequestMatch, ValidationError> {
        let fields = shape::read(http, HttpMatch::FIELDS)?;
        let http = HttpMatch::of(&fields);
        let conditions = |field: &str, list: &[HeaderCondition<'_>]| -> Result<Vec<HeaderMatch>, ValidationError> {
            let each = list.iter().enumerate();
            each.map(|(index, one)| HeaderMatch::read(one).within(format_args!("{field}[{index}]: "))).collect()
        };
        let mut headers = conditions("Header", &http.headers)?;
        headers.iter_mut().for_each(|header| header.name.make_ascii_lowercase());
        let exact = http.path_exact;
        let prefix = http.path_prefix;
        let regex = http.path_regex;
        let path = HeaderCondition { exact, prefix, regex, ..HeaderCondition::default() };
        let query: Vec<_> = http.query.iter().map(QueryCondition::as_header_condition).collect();
        Ok(RequestMatch {
            path: TextMatch::read(&path).within("Path: ")?,
            ignore_path_case: http.case_insensitive,
            methods: http.methods.into_iter().flatten().map(str::to_owned).collect(),
            headers,
            splits_header_values: false,
            query: conditions("QueryParam", &query)?,
        })
    }

    /// Whether a request satisfies every condition.
    #[must_use]
    pub fn matches(&self, request: &dyn RequestHead) -> bool {
        let is_method = |method: &String| method.eq_ignore_ascii_case(request.method());
        self.path.as_ref().is_none_or(|path| path.matches(request.path(), self.ignore_path_case))
            && (self.methods.is_empty() || self.methods.iter().any(is_method))
            && self.headers.iter().all(|header| {
                header.accepts_header(header_value(request, &header.name).as_deref(), self.splits_header_values)
            })
            && self.query.iter().all(|parameter| parameter.accepts(request.parameter(&parameter.name)))
    }

    /// Replaces the matched prefix of `path` with `replacement`. The caller must have checked that `path` matches the
    /// path condition. Returns `None` unless that condition is a prefix match or an exact match.
    #[must_use]
    pub fn rewrite(&self, path: &str, replacement: &str) -> Option<Rewrite> {
        let (TextMatch::Exact(prefix) | TextMatch::Prefix(prefix)) = self.path.as_ref()? else { return None };
        let prefixes = matches!(self.path, Some(TextMatch::Prefix(_))).then(|| PrefixMapping::new(prefix, replacement));
        Some(Rewrite { path: format!("{replacement}{}", path.get(prefix.len()..)?), prefixes })
    }
}

/// A host in lowercase, without a port or a final dot.
pub(crate) fn host_name(host: &str) -> String {
    let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    name.map_or(host, |(name, _)| name).trim_end_matches('.').to_ascii_lowercase()
}

/// The value of a header, including the pseudo-headers of HTTP/2.
fn header_value<'a>(request: &'a dyn RequestHead, name: &str) -> Option<Cow<'a, str>> {
    match name {
        ":authority" => request.header("host"),
        ":method" => Some(request.method().into()),
        ":path" if request.query().is_empty() => Some(request.path().into()),
        ":path" => Some(format!("{}?{}", request.path(), request.query()).into()),
        _ => request.header(name),
    }
}
