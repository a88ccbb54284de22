//! Checks that relative links in Markdown files lead to an existing file and heading. External URLs are not fetched.

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;

use super::{markdown_files, read_page, repository_root};

/// The lines outside fenced blocks.
fn lines_outside_fences(text: &str) -> impl Iterator<Item = &str> {
    let mut in_block = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        !in_block && !is_fence
    })
}

/// The relative targets of inline links, link definitions and HTML attributes.
fn links(text: &str) -> Vec<String> {
    // The first alternative of the pattern skips code spans.
    let link = Regex::new(r#"`[^`]*`|(?:\]\(|^\[[^\]]+\]: |(?:src|href)=")([^)" ]+)"#).expect("a valid pattern");
    let targets = lines_outside_fences(text).flat_map(|line| link.captures_iter(line)).filter_map(|found| found.get(1));
    targets.map(|target| target.as_str().to_owned()).filter(|target| !target.contains("://")).collect()
}

/// The anchors that GitHub generates for the headings. A repeated heading gets a numeric suffix.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in lines_outside_fences(text).filter(|line| line.starts_with('#')) {
        let mut slug = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

fn link_target_exists(page: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page = repository_root().join(page);
    let target = if file.is_empty() { page } else { page.with_file_name(file) };
    match anchor {
        "" => target.exists(),
        _ => fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor)),
    }
}

#[test]
fn all_links_resolve() {
    let mut broken = Vec::new();
    for page in markdown_files() {
        let unresolved = links(&read_page(&page)).into_iter().filter(|link| !link_target_exists(&page, link));
        broken.extend(unresolved.map(|link| format!("{page}: {link}")));
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn the_index_links_to_every_page() {
    let [readme, guide, index] = ["README.md", "docs/README.md", "docs/SUMMARY.md"].map(|page| links(&read_page(page)));
    assert!(["docs/README.md", "docs/SUMMARY.md"].iter().all(|page| readme.iter().any(|link| link == page)));
    for page in markdown_files().iter().filter_map(|page| page.strip_prefix("docs/")) {
        assert!(index.iter().any(|link| link == page), "add {page} to docs/SUMMARY.md");
        assert!(!page.starts_with("guide/") || guide.iter().any(|link| link == page), "add {page} to docs/README.md");
    }
}

#[test]
fn the_link_checker_detects_broken_links_and_ignores_links_in_code() {
    let text = "# A `b`, c\n## A b c\n[`x`](x.md#y) `[no](no)` <img src=\"z.png\">\n```sh\n# [no](no)\n```\n[w]: w.md";
    assert_eq!(links(text), ["x.md#y", "z.png", "w.md"]);
    assert_eq!(Vec::from_iter(anchors(text)), ["a-b-c", "a-b-c-1"]);
    assert!(link_target_exists("docs/mesh/mesh.md", "../../README.md#lictor"));
    assert!(!link_target_exists("docs/mesh/mesh.md", "#lictor"));
    assert!(!link_target_exists("docs/mesh/mesh.md", "missing.md"));
}
