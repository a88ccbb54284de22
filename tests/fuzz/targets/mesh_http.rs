//! Fuzzes the bytes that a client sends to a mesh proxy. The framing scanner's result must not depend on how the bytes
//! are split, and normalizing a path a second time must not change it.
#![no_main]

use agent_mesh_rules::normalization::{RequestNormalizer, has_dot_segment};
use agent_mesh_rules::routing::FramingScanner;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut whole = FramingScanner::default();
    let mut split = FramingScanner::default();
    whole.feed(bytes);
    bytes.chunks(3).for_each(|chunk| split.feed(chunk));
    assert!((0..8).all(|request| whole.has_ambiguous_length(request) == split.has_ambiguous_length(request)));

    let settings = RequestNormalizer::default();
    let path = format!("/{}", String::from_utf8_lossy(bytes));
    if let Ok(normal) = settings.normalize_path(&path) {
        assert_eq!(settings.normalize_path(&normal).as_ref(), Ok(&normal));
        assert!(has_dot_segment(&path) || !has_dot_segment(&normal));
    }
});
