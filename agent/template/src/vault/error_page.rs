//! Extracts the reason from an error response that is not JSON, such as the page of a reverse proxy.

/// Returns the title of an HTML page, its first text if it has no title, or the first line of plain text. The result may
/// quote the request, so secrets must be masked before it is shortened or shown.
pub fn reason(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text = text.trim_start_matches('\u{feff}').trim();
    // Broken JSON may be a part of a secret.
    if text.starts_with(['{', '[']) || text.contains('\0') || text.contains("-----BEGIN") {
        return String::new();
    }
    let reason = if text.starts_with('<') { html_reason(text) } else { text.lines().next() };
    reason.unwrap_or_default().to_owned()
}

fn html_reason(page: &str) -> Option<&str> {
    let texts = page.split('<').filter_map(|element| {
        let (tag, text) = element.split_once('>')?;
        Some((tag.split_whitespace().next()?.to_ascii_lowercase(), text.trim()))
    });
    let mut visible = texts.filter(|(tag, text)| !text.is_empty() && !["style", "script"].contains(&tag.as_str()));
    visible.clone().find(|(tag, _)| tag == "title").or_else(|| visible.next()).map(|(_, text)| text)
}
