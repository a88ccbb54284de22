//! Fuzzes the stream of value batches that a site sends. Each batch has a two-byte length prefix. A decoded batch must
//! survive encoding and decoding unchanged. The timestamps that `RecentValues` assigns to the batches must increase.
//! Every line of the metrics output must be labeled with the name of the site that sent the batches.
#![no_main]

use agent_core::fleet::Labels;
use agent_fleet_rules::values::exposition::Exposition;
use agent_fleet_rules::values::recent::{RecentValues, memory_limit_per_site_bytes};
use agent_fleet_rules::values::remote_write::RemoteWriteQueue;
use agent_fleet_rules::values::wire::{BatchDecoder, BatchEncoder};
use libfuzzer_sys::fuzz_target;

/// 2027-01-01T00:00:00Z.
const NOW_MS: u64 = 1_798_761_600_000;

/// Takes the next message from `stream`. The last message may be shorter than its length prefix indicates.
fn next_message<'a>(stream: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_be_bytes(stream.split_off(..2)?.try_into().ok()?);
    stream.split_off(..stream.len().min(length.into()))
}

fuzz_target!(|bytes: &[u8]| {
    let (mut stream, mut decoder, labels) = (bytes, BatchDecoder::default(), Labels::new());
    let (mut values, mut queue, mut times) = (RecentValues::default(), RemoteWriteQueue::default(), Vec::new());
    while let Some(Ok(batch)) = next_message(&mut stream).map(|message| decoder.decode(message)) {
        let encoded = BatchEncoder::default().encode(&batch);
        assert_eq!(BatchDecoder::default().decode(&encoded).expect("it was just written"), batch);
        let new = values.add_batch(1, batch, 0, NOW_MS);
        values.trim(memory_limit_per_site_bytes(20_000), NOW_MS);
        times.extend(new.iter().map(|timed| timed.time_ms));
        queue.push("shop", &labels, &new);
    }
    assert!(times.is_sorted_by(|earlier, later| earlier < later));

    while let Some(request) = queue.take_request() {
        queue.finish_request(&request, true);
    }
    assert_eq!(queue.counts().queued, 0);

    let mut exposition = Exposition::default();
    exposition.add_site("shop", &labels, &values, NOW_MS);
    for line in exposition.finish().lines() {
        let (name, rest) = line.split_once('{').expect("a sample has labels");
        assert!(name.starts_with("lictor_") && rest.starts_with("site=\"shop\""));
    }
});
