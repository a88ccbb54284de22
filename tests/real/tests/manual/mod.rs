//! Checks the manual: its examples run as printed, its configurations are valid, and its links resolve.
//!
//! `tests/README.md` describes the conventions for code fences.

mod examples;
mod links;
mod snippets;

use std::fs;
use std::path::{Path, PathBuf};

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read_page(page: &str) -> String {
    fs::read_to_string(repository_root().join(page)).expect(page)
}

/// All Markdown files of the repository, relative to its root.
fn markdown_files() -> Vec<String> {
    let mut files = Vec::new();
    let mut directories = vec![String::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(repository_root().join(&directory)).expect("the tree is readable").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_ignored = name.starts_with('.') || ["target", "dist", "node_modules"].contains(&name.as_str());
            if name.ends_with(".md") {
                files.push(format!("{directory}{name}"));
            } else if !is_ignored && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(format!("{directory}{name}/"));
            }
        }
    }
    assert!(files.iter().any(|file| file == "docs/guide/install.md"), "the manual is missing from {files:?}");
    files
}

/// The README and the pages in `docs/`, except the generated reference, the benchmark results and the index.
fn user_guide_pages() -> Vec<String> {
    let is_task = |page: &str| !page.starts_with("reference/") && !["performance.md", "SUMMARY.md"].contains(&page);
    let mut pages = markdown_files();
    pages.retain(|page| page == "README.md" || page.strip_prefix("docs/").is_some_and(is_task));
    pages
}
