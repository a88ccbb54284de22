//! Checks the blocks that are not run: configuration snippets, and commands that build or install.

use std::fs;
use std::process::Command;

use real::plugins::lictor;
use real::readme::blocks;
use real::tools::succeeded;

use super::{markdown_files, read, task_pages};

/// Raise this only for a block that cannot run without a network or without changing the host.
const NOT_RUN_MAX: usize = 10;

#[test]
fn few_shell_blocks_are_not_run_and_each_gives_a_reason() {
    let mut not_run = Vec::new();
    for page in task_pages() {
        for block in blocks(&read(&page)) {
            if let Some(reason) = block.language.strip_prefix("sh not-run: ") {
                succeeded(Command::new("bash").args(["-nc", &block.text]).output().unwrap());
                not_run.push(format!("{page}: {reason}"));
            } else {
                let known = ["sh", "text", "hcl", "json", "yaml", "js", "python", "rust"];
                assert!(known.contains(&block.language.as_str()), "{page}: unknown code fence {:?}", block.language);
            }
        }
    }
    assert!(not_run.len() <= NOT_RUN_MAX, "{not_run:#?}");
}

#[test]
fn configuration_snippets_are_valid() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("base.hcl"), "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"").unwrap();
    let plugin_pages = markdown_files().into_iter().filter(|page| page.starts_with("plugins/"));
    let mut errors = Vec::new();
    for page in task_pages().into_iter().chain(plugin_pages) {
        for block in blocks(&read(&page)).iter().filter(|block| block.language == "hcl") {
            fs::write(directory.path().join("snippet.hcl"), &block.text).unwrap();
            let done = lictor(&["validate", "."]).current_dir(&directory).output().unwrap();
            if !done.status.success() {
                errors.push(format!("{page}:\n{}{}", block.text, String::from_utf8_lossy(&done.stderr)));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
