//! Looks up users and groups by name or numeric ID.

use std::fs;

/// The number of a user; nothing for an empty name.
///
/// # Errors
/// There is no such user.
pub fn user(name: &str) -> Result<Option<u32>, String> {
    find(name, "/etc/passwd", "user")
}

/// The number of a group.
///
/// # Errors
/// There is no such group.
pub fn group(name: &str) -> Result<Option<u32>, String> {
    find(name, "/etc/group", "group")
}

/// Both files have the name first and the number third.
fn find(name: &str, file: &str, what: &str) -> Result<Option<u32>, String> {
    if name.is_empty() {
        return Ok(None);
    }
    let text = fs::read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let number = text.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1).and_then(|number| number.parse().ok())).flatten()
    });
    match number.or_else(|| name.parse().ok()) {
        Some(number) => Ok(Some(number)),
        None => Err(format!("there is no {what} {name:?}")),
    }
}
