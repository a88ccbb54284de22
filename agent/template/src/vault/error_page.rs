//! Extracts the reason from an error response that is not JSON, such as the page of a reverse proxy.

/// Returns the reason that an error page gives. For HTML, the reason is the title, or the first text if the page has no
/// title. For plain text, it is the first line. The reason may quote the request, so the caller must mask secrets
/// before shortening or showing it.
pub fn extract_reason(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text = text.trim_start_matches('\u{feff}').trim();
    // Return no reason for broken JSON, binary data or PEM, because the body may contain part of a secret.
    if text.starts_with(['{', '[']) || text.contains('\0') || text.contains("-----BEGIN") {
        return String::new();
    }
    let reason = if text.starts_with('<') { extract_html_reason(text) } else { text.lines().next() };
    reason.unwrap_or_default().to_owned()
}

fn extract_html_reason(page: &str) -> Option<&str> {
    let texts = page.split('<').filter_map(|element| {
        let (tag, text) = element.split_once('>')?;
        Some((tag.split_whitespace().next()?.to_ascii_lowercase(), text.trim()))
    });
    let mut visible = texts.filter(|(tag, text)| !text.is_empty() && !["style", "script"].contains(&tag.as_str()));
    visible.clone().find(|(tag, _)| tag == "title").or_else(|| visible.next()).map(|(_, text)| text)
}
