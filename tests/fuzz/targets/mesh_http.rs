//! Any bytes from a proxy's client: the framing scanner's result does not depend on how they arrive.
#![no_main]

use agent_core::mesh::routing::FramingScanner;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let (mut whole, mut split) = (FramingScanner::default(), FramingScanner::default());
    whole.feed(bytes);
    bytes.chunks(3).for_each(|chunk| split.feed(chunk));
    assert!((0..8).all(|request| whole.is_ambiguous(request) == split.is_ambiguous(request)));
});
