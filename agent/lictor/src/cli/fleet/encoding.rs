//! Warns about byte order marks, UTF-16 and changed line endings. Editors and Git make such changes without asking, and
//! a diff does not show them.

use std::collections::{BTreeMap, BTreeSet};

use agent_cli::command::Failure;
use agent_compat::text;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::plan::{Change, Plan};
use agent_fleet_records::desired::{Definition, ItemKind};

use super::directory::Directory;
use super::format_name_list;
use super::hub::HubClient;

const UTF8_BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Checks the keys and templates that a plan adds or changes. Returns one warning for each kind of encoding problem.
pub fn collect_encoding_warnings(hub: &HubClient, directory: &Directory, plan: &Plan) -> Result<Vec<String>, Failure> {
    let mut findings: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for change in plan.changes.keys() {
        let Some(new) = change.new.and_then(|blob| extract_item_text(change.kind, directory.content(&blob)?)) else {
            continue;
        };
        let old_endings = previous_line_ending_style(hub, change, &new)?;
        let endings = old_endings.zip(line_ending_style(&new)).filter(|(old, new)| old != new).map(|(old, new)| {
            format!("the line endings change from {old} to {new}, so check the editor and Git's core.autocrlf")
        });
        for finding in unusual_encoding_warning(&new).map(str::to_owned).into_iter().chain(endings) {
            findings.entry(finding).or_default().insert(&change.name);
        }
    }
    Ok(findings.iter().map(|(finding, names)| format!("{}: {finding}", format_name_list(names))).collect())
}

/// Returns the value of a KV key, or the `contents` of a template. Returns `None` for other items.
fn extract_item_text(kind: ItemKind, content: &[u8]) -> Option<Vec<u8>> {
    match kind {
        ItemKind::Key => Some(content.to_vec()),
        ItemKind::Template => {
            Some(serde_json::from_slice::<Definition>(content).ok()?.body["contents"].as_str()?.into())
        }
        _ => None,
    }
}

/// Returns the line ending style that a key or template had before `change`. `new` is its text after the change.
///
/// The old text is downloaded from the hub, unless it can be reconstructed by converting the line endings of `new`.
fn previous_line_ending_style(hub: &HubClient, change: &Change, new: &[u8]) -> Result<Option<&'static str>, Failure> {
    let Some(old) = change.old.filter(|_| line_ending_style(new).is_some()) else { return Ok(None) };
    // Convert the new text to CRLF and to LF. If only the line endings have changed, one of the results has the digest
    // of the old content. This test works even if the token is not authorized to read the old content.
    let unix = String::from_utf8_lossy(new).replace("\r\n", "\n");
    let converted = [unix.replace('\n', "\r\n"), unix].into_iter().find(|text| BlobRef::of(text.as_bytes()) == old);
    let text = match converted {
        Some(text) => Some(text.into_bytes()),
        None => hub.content(&old)?.and_then(|content| extract_item_text(change.kind, &content)),
    };
    Ok(text.and_then(|text| line_ending_style(&text)))
}

fn is_non_whitespace_control(character: char) -> bool {
    character.is_control() && !character.is_ascii_whitespace()
}

/// Returns the name of the line ending style, such as `LF`, for text in UTF-8 or a single-byte encoding. Returns `None`
/// if the content has no line break or is binary.
fn line_ending_style(content: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(content);
    let pairs = text.matches("\r\n").count();
    match [text.matches('\n').count() > pairs, pairs > 0, text.matches('\r').count() > pairs] {
        _ if text.contains('\0') => None,
        [false, false, false] => None,
        [true, false, false] => Some("LF"),
        [false, true, false] => Some("CRLF"),
        [false, false, true] => Some("CR"),
        _ => Some("a mixture"),
    }
}

fn unusual_encoding_warning(content: &[u8]) -> Option<&'static str> {
    if content.starts_with(UTF8_BYTE_ORDER_MARK) {
        return Some(
            "the value starts with a byte order mark, which the sites receive too: save the file as UTF-8 without one",
        );
    }
    is_utf16(content).then_some("the value is UTF-16 text, which the sites receive unconverted: save the file as UTF-8")
}

/// Whether `content` is UTF-16 text with a byte order mark.
fn is_utf16(content: &[u8]) -> bool {
    let has_mark = matches!(content, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    has_mark && text::decode(content).is_ok_and(|text| !text.contains(is_non_whitespace_control))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf16_is_recognized_by_its_byte_order_mark() {
        for text in ["\u{feff}Zürich\r\n", "\u{feff}東京"] {
            for unit in [u16::to_le_bytes, u16::to_be_bytes] {
                assert!(is_utf16(&text.encode_utf16().flat_map(unit).collect::<Vec<_>>()), "{text}");
            }
        }
    }

    #[test]
    fn binary_content_and_plain_text_are_not_flagged_as_unusual_encodings() {
        for content in [&b""[..], b"a\r\n", b"\0\x01\0\0\0\x0c", b"\x89PNG\r\n\x1a\n\0\0\0\r", b"\0\0", b"K\xfcche"] {
            assert_eq!(unusual_encoding_warning(content), None, "{content:?}");
        }
    }

    #[test]
    fn the_line_ending_style_is_reported_only_for_text_that_contains_a_line_break() {
        let found = ["a", "a\n", "a\r\n", "a\r", "a\r\nb\n", "\0\n"].map(|text| line_ending_style(text.as_bytes()));
        assert_eq!(found, [None, Some("LF"), Some("CRLF"), Some("CR"), Some("a mixture"), None]);
    }
}
