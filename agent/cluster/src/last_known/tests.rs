//! Tests of saved results on a real file system.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::*;

const RESULT_KEY: &[&str] = &["intentions"];

async fn start_store_and_get_handle(data_dir: &Path) -> SavedResultHandle {
    let store = LastKnownResults::load(Env::real(), Arc::new(DataDirFiles::new(data_dir))).await;
    tokio::spawn(Arc::clone(&store).run());
    store.handle_for(SavedResultKind::Restriction, RESULT_KEY)
}

async fn save(slot: &SavedResultHandle, value: &str) {
    let order = ResponseOrder { updates_at_request: slot.all_results().current_update_count(), index: 1 };
    slot.set(digest_of(&[]), Some(value.into()), order).await;
    // Wait for the write, because `set` may time out first on a busy disk.
    slot.wait_until_written().await;
}

async fn value_after_restart(data_dir: &Path) -> Option<Vec<u8>> {
    start_store_and_get_handle(data_dir).await.get(&digest_of(&[])).map(|record| record.value.clone())
}

fn result_file_path(data_dir: &Path) -> PathBuf {
    data_dir.join("last-known").join(digest_of(RESULT_KEY).hex())
}

#[tokio::test]
async fn a_saved_query_result_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    save(&start_store_and_get_handle(directory.path()).await, "allow").await;
    assert_eq!(value_after_restart(directory.path()).await.unwrap(), b"allow");
    assert_eq!(fs::metadata(result_file_path(directory.path())).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn a_damaged_file_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    save(&start_store_and_get_handle(directory.path()).await, "allow").await;
    let path = result_file_path(directory.path());
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_eq!(value_after_restart(directory.path()).await, None);
    assert!(!path.exists());
}

#[tokio::test]
async fn a_failed_save_does_not_leave_the_previous_value_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let slot = start_store_and_get_handle(directory.path()).await;
    save(&slot, "allow").await;
    // A directory in place of the temporary file makes the write fail.
    fs::create_dir(result_file_path(directory.path()).with_extension("tmp")).unwrap();
    save(&slot, "deny").await;
    assert_eq!(value_after_restart(directory.path()).await, None);
}
