//! Looks up users and groups by name or numeric ID.

use std::fs;

/// Returns a user's ID, or `None` for an empty name.
///
/// # Errors
/// There is no such user.
pub fn look_up_user_id(name: &str) -> Result<Option<u32>, String> {
    look_up_id_in_file(name, "/etc/passwd", "user")
}

/// Returns a group's ID, or `None` for an empty name.
///
/// # Errors
/// There is no such group.
pub fn look_up_group_id(name: &str) -> Result<Option<u32>, String> {
    look_up_id_in_file(name, "/etc/group", "group")
}

/// Returns the name of a group, if `/etc/group` lists it.
pub fn look_up_group_name(id: u32) -> Option<String> {
    let name = |line: &str| match Vec::from_iter(line.split(':'))[..] {
        [name, _, number, ..] if number.parse() == Ok(id) => Some(name.to_owned()),
        _ => None,
    };
    String::from_utf8_lossy(&fs::read("/etc/group").ok()?).lines().find_map(name)
}

/// Looks up an ID in `/etc/passwd` or `/etc/group`. In both files, the name is the first field and the ID is the third.
fn look_up_id_in_file(name: &str, file: &str, what: &str) -> Result<Option<u32>, String> {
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
