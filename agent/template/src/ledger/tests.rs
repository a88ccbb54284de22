//! Tests writing files through the ledger and reverting them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use agent_core::digest::Digest;
use agent_node_rules::plugin::render::File;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::settings::decode_agent_templates;
use crate::writing::write_template;

/// A node with the directories `data` and `out`. Each step opens the ledger again, as after a power cut.
struct Node(TempDir);

impl Node {
    fn new() -> Node {
        let node = Node(tempfile::tempdir().unwrap());
        fs::create_dir(node.path("")).unwrap();
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("out").join(name)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    fn count_entries(&self, directory: &str) -> usize {
        fs::read_dir(self.0.path().join(directory)).unwrap().count()
    }

    async fn ledger(&self) -> Ledger {
        Ledger::open(Some(self.0.path().join("data")), Arc::new(|_, _| {})).await
    }

    async fn template(&self, name: &str) -> TemplateSettings {
        let block = json!({"template": {"contents": "x", "destination": self.path(name), "command": "true"}});
        let mut template = decode_agent_templates(block.as_object().cloned().unwrap()).unwrap().templates.remove(0);
        template.options.sandbox = self.path("").display().to_string();
        let ledger = Some(self.ledger().await);
        let command_name = "reload".to_owned();
        TemplateSettings { is_confined: true, ledger, command_name, ..template }
    }

    /// Writes a file at each of `paths`, relative to the template's destination. An empty path means the destination
    /// itself.
    async fn write_files(template: TemplateSettings, paths: &[&str], text: &str) -> Result<(), String> {
        let files = paths.iter().map(|path| File { path: (*path).to_owned(), content: text.into() }).collect();
        let product = Arc::new(RenderedOutput::from_plugin_files(files, &template, false));
        write_template(template, product).await.map(drop).map_err(|error| error.reason)
    }

    async fn render(&self, name: &str, text: &str) {
        Node::write_files(self.template(name).await, &[""], text).await.unwrap();
    }

    fn cleanup_context(&self, names: &[&str]) -> CleanupContext {
        CleanupContext {
            destinations: names.iter().map(|name| self.path(name).display().to_string()).collect(),
            own_destinations: Vec::new(),
            directories: vec![self.path("")],
            commands: [("reload".to_owned(), vec![format!("echo >> {}/reloads", self.0.path().display())])].into(),
        }
    }

    async fn remove_templates_except(&self, names: &[&str]) {
        assert!(self.ledger().await.revert_removed_templates(&self.cleanup_context(names)).await);
        assert!(self.ledger().await.run_cleanup_commands(&self.cleanup_context(names)).await);
    }

    fn reload_count(&self) -> usize {
        fs::read(self.0.path().join("reloads")).map_or(0, |lines| lines.len())
    }
}

#[tokio::test]
async fn cleanup_removes_the_directories_created_for_templates_once_they_are_empty() {
    let node = Node::new();
    node.render("new/deep/a", "1").await;
    node.render("new/deep/b", "1").await;
    node.remove_templates_except(&["new/deep/b"]).await;
    assert_eq!((node.read("new/deep/a"), node.read("new/deep/b")), (None, Some("1".into())));
    node.remove_templates_except(&[]).await;
    assert_eq!((node.count_entries("out"), node.count_entries("data/hub-files"), node.reload_count()), (0, 0, 2));
}

#[tokio::test]
async fn removing_a_template_restores_the_original_file_with_its_mode_and_leaves_no_backup() {
    let node = Node::new();
    fs::write(node.path("a"), "local").unwrap();
    fs::set_permissions(node.path("a"), Permissions::from_mode(0o600)).unwrap();
    for text in ["1", "2"] {
        let template = TemplateSettings { perms: Some(0o644), backup: true, ..node.template("a").await };
        Node::write_files(template, &[""], text).await.unwrap();
    }
    assert_eq!(node.read("a.bak").unwrap(), "1");
    node.remove_templates_except(&[]).await;
    assert_eq!((node.read("a").unwrap(), node.path("a").metadata().unwrap().mode() & 0o777), ("local".into(), 0o600));
    assert_eq!((node.count_entries("out"), node.count_entries("data/hub-files")), (1, 0));
}

#[tokio::test]
async fn a_deleted_file_is_rendered_again_with_its_original_restrictive_mode() {
    let node = Node::new();
    fs::write(node.path("a"), "local").unwrap();
    fs::set_permissions(node.path("a"), Permissions::from_mode(0o600)).unwrap();
    node.render("a", "secret").await;
    fs::remove_file(node.path("a")).unwrap();
    node.render("a", "secret").await;
    assert_eq!(node.path("a").metadata().unwrap().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn symlinks_at_destinations_are_intact_after_their_templates_are_removed() {
    let node = Node::new();
    fs::write(node.path("real"), "local").unwrap();
    for (link, target) in [("link", "real"), ("dangling", "missing")] {
        symlink(target, node.path(link)).unwrap();
        node.render(link, "hub").await;
    }
    node.remove_templates_except(&[]).await;
    assert_eq!(["link", "dangling"].map(|link| node.path(link).is_symlink()), [true, true]);
    assert_eq!((node.read("real").unwrap(), node.count_entries("out")), ("local".into(), 3));
}

#[tokio::test]
async fn cleanup_does_not_follow_a_symlink_that_replaced_a_directory() {
    let node = Node::new();
    node.render("new/a", "1").await;
    fs::rename(node.path("new"), node.0.path().join("moved")).unwrap();
    symlink("../moved", node.path("new")).unwrap();
    node.remove_templates_except(&[]).await;
    assert_eq!(node.count_entries("moved"), 1);
}

#[tokio::test]
async fn cleanup_keeps_a_rendered_file_that_was_overwritten_locally() {
    let node = Node::new();
    node.render("a", "hub").await;
    fs::write(node.path("a"), "local").unwrap();
    node.remove_templates_except(&[]).await;
    assert_eq!((node.read("a").unwrap(), node.reload_count()), ("local".into(), 0));
}

#[tokio::test]
async fn a_file_that_cannot_be_reverted_is_reported_as_a_problem() {
    let node = Node::new();
    node.render("a", "hub").await;
    fs::write(node.path("a"), "local").unwrap();
    let ledger = node.ledger().await;
    assert!(ledger.revert_removed_templates(&node.cleanup_context(&[])).await);
    ledger.clear_problems();
    assert_eq!(Vec::from_iter(ledger.problems().borrow().values().cloned()), [FILE_LEFT_IN_PLACE_NOTICE]);
}

#[tokio::test]
async fn cleanup_deletes_a_rendered_file_only_inside_the_permitted_directories() {
    let node = Node::new();
    node.render("a", "hub").await;
    node.ledger()
        .await
        .revert_removed_templates(&CleanupContext { directories: Vec::new(), ..node.cleanup_context(&[]) })
        .await;
    assert!(node.path("a").exists());
    node.remove_templates_except(&[]).await;
    assert!(!node.path("a").exists());
}

#[tokio::test]
async fn cleanup_keeps_a_file_that_is_also_the_destination_of_a_local_template() {
    let node = Node::new();
    node.render("a", "same").await;
    let assignment = CleanupContext { own_destinations: vec![node.path("a")], ..node.cleanup_context(&[]) };
    node.ledger().await.revert_removed_templates(&assignment).await;
    assert!(node.path("a").exists() && node.ledger().await.is_empty().await);
}

#[tokio::test]
async fn a_file_first_rendered_by_version_0_7_is_kept_when_its_template_is_removed() {
    let node = Node::new();
    fs::write(node.path("a"), "old").unwrap();
    fs::create_dir(node.0.path().join("data")).unwrap();
    let receipts = BTreeMap::from([(node.path("a"), Digest::of(b"old"))]);
    fs::write(node.0.path().join("data/hub-template-receipts.json"), serde_json::to_vec(&receipts).unwrap()).unwrap();
    node.render("a", "new").await;
    node.remove_templates_except(&[]).await;
    assert_eq!(node.read("a").unwrap(), "new");
}

#[tokio::test]
async fn a_file_is_deleted_once_the_renderer_plugin_no_longer_outputs_it() {
    let node = Node::new();
    Node::write_files(node.template("set").await, &["a", "more/b"], "1").await.unwrap();
    Node::write_files(node.template("set").await, &["a"], "1").await.unwrap();
    assert_eq!((node.read("set/a").unwrap(), node.count_entries("out/set")), ("1".into(), 1));
}

#[tokio::test]
async fn an_existing_file_is_not_overwritten_if_it_is_too_large_to_back_up() {
    let node = Node::new();
    fs::File::create(node.path("a")).unwrap().set_len(store::ORIGINAL_FILE_BYTES_MAX + 1).unwrap();
    let error = Node::write_files(node.template("a").await, &[""], "1").await.unwrap_err();
    assert!(error.contains("larger than 4 MiB"), "{error}");
    assert_eq!(node.path("a").metadata().unwrap().len(), store::ORIGINAL_FILE_BYTES_MAX + 1);
}

#[tokio::test]
async fn a_file_is_not_created_if_the_ledger_cannot_be_written() {
    let node = Node::new();
    fs::write(node.0.path().join("data"), "not a directory").unwrap();
    let error = Node::write_files(node.template("a").await, &[""], "1").await.unwrap_err();
    assert!(error.contains("could not record") && node.count_entries("out") == 0, "{error}");
}
