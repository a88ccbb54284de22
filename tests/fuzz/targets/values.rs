//! Fuzzes the stream of value batches that a site sends. Each batch has a two-byte length prefix. A decoded batch must
//! survive encoding and decoding unchanged. The timestamps that `RecentValues` assigns to the batches must increase.
//! Every line of the metrics output must be labeled with the name of the site that sent the batches.
#![no_main]

use agent_core::labels::Labels;
use agent_fleet_rules::values::ReceivedBatch;
use agent_fleet_rules::values::exposition::Exposition;
use agent_fleet_rules::values::recent::{RecentValues, memory_limit_per_site_bytes};
use agent_fleet_rules::values::remote_write::PendingWrites;
use agent_fleet_rules::values::wire::{BatchDecoder, BatchEncoder, ValueStreamRequest};
use libfuzzer_sys::fuzz_target;

/// 2027-01-01T00:00:00Z.
const NOW_MS: u64 = 1_798_761_600_000;

/// Takes the next message from `stream`. The last message may be shorter than its length prefix indicates.
fn next_message<'a>(stream: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_be_bytes(stream.split_off(..2)?.try_into().ok()?);
    stream.split_off(..stream.len().min(length.into()))
}

fuzz_target!(|bytes: &[u8]| {
    let mut stream = bytes;
    let mut decoder = BatchDecoder::default();
    let labels = Labels::new();
    let mut values = RecentValues::default();
    let mut pending = PendingWrites::default();
    let request = ValueStreamRequest::new(1, 0);
    while let Some(Ok(batch)) = next_message(&mut stream).map(|message| decoder.decode(message)) {
        let encoded = BatchEncoder::default().encode(&batch);
        assert_eq!(BatchDecoder::default().decode(&encoded).expect("it was just written"), batch);
        let received = ReceivedBatch { stream: request, sent_ms: NOW_MS, batch };
        values.add_batch(&received, NOW_MS);
        values.forward("shop", &labels, &received, &mut pending);
        values.trim(memory_limit_per_site_bytes(20_000), NOW_MS);
        while pending.start_request().is_some() {
            let (outcome, sites) = pending.finish_request(Some(400), None, NOW_MS);
            sites.into_iter().flat_map(|(_, writes)| writes).for_each(|write| values.finish_write(write, outcome));
        }
        assert_eq!(pending.counts().queued, 0);
    }
    assert!(values.view(NOW_MS).series.iter().all(|series| series.ages_seconds.iter().rev().is_sorted()));

    let mut exposition = Exposition::default();
    exposition.add_site("shop", &labels, &values, NOW_MS);
    for line in exposition.finish().lines() {
        let (name, rest) = line.split_once('{').expect("a sample has labels");
        assert!(name.starts_with("lictor_") && rest.starts_with("site=\"shop\""));
    }
});
