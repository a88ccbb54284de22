//! Tests of the file watcher, on real files.

use std::process::Command;
use std::time::Duration;

use super::*;

fn shell(directory: &Path, script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).current_dir(directory).status().unwrap().success(), "{script}");
}

async fn assert_reports(watch: &FileWatch, change: &str) {
    assert!(tokio::time::timeout(Duration::from_secs(30), watch.changed()).await.is_ok(), "{change}");
}

#[tokio::test]
async fn every_way_to_give_a_path_new_content_is_reported() {
    let volume = "mkdir v1 v2; touch v1/f v2/f; ln -s v1 ..data; ln -s ..data/f f";
    for (setup, path, change) in [
        ("touch f", "f", "echo 1 >f"),
        ("touch f new", "f", "mv new f"),
        ("touch f", "f", "rm f"),
        ("true", "a/b/f", "mkdir a"),
        ("touch real", "f", "ln -s real f"),
        ("mkdir a b; touch b/real; ln -s ../b/real a/f", "a/f", "echo 1 >b/real"),
        ("mkdir a b; touch b/real b/new; ln -s ../b/real a/f", "a/f", "mv b/new b/real"),
        ("mkdir b; ln -s b/real f", "f", "echo 1 >b/real"),
        (volume, "f", "ln -s v2 next; mv -T next ..data"),
        ("mkdir -p a/b; touch a/b/f", "a/b/f", "mv a old"),
        // Like a bind mount, a hard link shows a write that the path's own directory does not see.
        ("mkdir a b; touch b/real; ln b/real a/f", "a/f", "echo 1 >b/real"),
        ("mkdir a b; touch b/real; ln -s ../b/real a/f", "a", "echo 1 >b/real"),
        ("mkdir -p a/b/c; ln -s .. a/cycle", "a", "echo 1 >a/b/c/f"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        shell(directory.path(), setup);
        let watch = FileWatch::of_paths(vec![directory.path().join(path)], Depth::Tree).await.unwrap();
        assert!(!*watch.has_changed.borrow(), "{setup}");
        shell(directory.path(), change);
        assert_reports(&watch, change).await;
    }
}

#[tokio::test]
async fn other_files_and_unfinished_writes_are_not_reported() {
    let directory = tempfile::tempdir().unwrap();
    shell(directory.path(), "mkdir -p a/below");
    let watch = async |name| FileWatch::of_file(&directory.path().join(name)).await.unwrap();
    let file = watch("f").await;
    let folder = watch("a").await;
    let last = watch("last").await;
    let _open = fs::File::create(directory.path().join("f")).unwrap();
    // Events arrive in order.
    shell(directory.path(), "touch other a/below/f last");
    assert_reports(&last, "last").await;
    assert!(!*file.has_changed.borrow() && !*folder.has_changed.borrow());
}

#[tokio::test]
async fn all_watches_share_one_instance() {
    let directory = tempfile::tempdir().unwrap();
    let mut watches = Vec::new();
    for number in 0..300 {
        watches.push(FileWatch::of_file(&directory.path().join(number.to_string())).await.unwrap());
    }
    let open = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    assert_eq!(open.filter(|target| target.as_os_str() == "anon_inode:inotify").count(), 1);
    watches.truncate(1);
    shell(directory.path(), "touch 0");
    assert_reports(&watches[0], "the directory stays watched for the remaining file").await;
}
