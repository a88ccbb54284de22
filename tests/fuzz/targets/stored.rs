//! Fuzzes stored commands and snapshots. Each input must be decoded or rejected, and a decoded command must survive
//! encoding and decoding unchanged.
#![no_main]

use agent_core::state::{Proposal, snapshot};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(proposal) = Proposal::decode(bytes) {
        assert_eq!(Proposal::decode(&proposal.encode()).expect("it was just written"), proposal);
    }
    drop(snapshot::decode(bytes));
});
