//! Cleans and joins slash-separated paths like Go's `path` package.

/// Returns the shortest equivalent path: `a//b/../c/` becomes `a/c`, and an empty path becomes `.`.
#[must_use]
pub fn clean_path(path: &str) -> String {
    let is_rooted = path.starts_with('/');
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            // Ignore `..` at the root, because the root has no parent.
            ".." if is_rooted => {}
            part => parts.push(part),
        }
    }
    match (is_rooted, parts.is_empty()) {
        (true, _) => format!("/{}", parts.join("/")),
        (false, true) => ".".to_owned(),
        (false, false) => parts.join("/"),
    }
}

/// Joins two paths (`path.Join`).
#[must_use]
pub fn join_path(first: &str, second: &str) -> String {
    match (first, second) {
        ("", "") => String::new(),
        ("", second) => clean_path(second),
        (first, "") => clean_path(first),
        (first, second) => clean_path(&format!("{first}/{second}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_as_in_go() {
        for (path, expected) in [
            ("", "."),
            ("/", "/"),
            ("a//b/./c/", "a/b/c"),
            ("a/../../b", "../b"),
            ("/../a/..", "/"),
            ("../..", "../.."),
        ] {
            assert_eq!(clean_path(path), expected, "{path}");
        }
        assert_eq!([join_path("/", "/nginx"), join_path("/a", "b/"), join_path("", "")], ["/nginx", "/a/b", ""]);
    }
}
