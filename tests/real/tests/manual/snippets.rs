//! Checks the code blocks in the documentation that no test runs: configuration snippets, and commands that build or
//! install.

use std::fs;
use std::process::Command;

use real::plugins::lictor_command;
use real::readme::blocks;
use real::tools::expect_success;

use super::{markdown_files, read_page, user_guide_pages};

#[test]
fn code_blocks_have_a_known_language_and_valid_shell_syntax() {
    for page in user_guide_pages() {
        for block in blocks(&read_page(&page)) {
            if block.language.starts_with("sh not-run: ") {
                expect_success(Command::new("bash").args(["-nc", &block.text]).output().unwrap());
            } else {
                let known = ["sh", "text", "hcl", "json", "yaml", "ini", "go", "js", "python", "rust"];
                assert!(known.contains(&block.language.as_str()), "{page}: unknown code fence {:?}", block.language);
            }
        }
    }
}

#[test]
fn configuration_snippets_are_valid() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("base.hcl"), "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"").unwrap();
    // A token's secret is read when the configuration is loaded.
    let token = directory.path().join("app.token");
    fs::write(&token, "token").unwrap();
    let plugin_pages = markdown_files().into_iter().filter(|page| page.starts_with("plugins/"));
    let mut errors = Vec::new();
    for page in user_guide_pages().into_iter().chain(plugin_pages) {
        for block in blocks(&read_page(&page)).iter().filter(|block| block.language == "hcl") {
            let text = block.text.replace("/etc/lictor.d/app.token", token.to_str().unwrap());
            fs::write(directory.path().join("snippet.hcl"), text).unwrap();
            let done = lictor_command(&["validate", "."]).current_dir(&directory).output().unwrap();
            if !done.status.success() {
                errors.push(format!("{page}:\n{}{}", block.text, String::from_utf8_lossy(&done.stderr)));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
