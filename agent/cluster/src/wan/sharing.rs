//! Exchanges the records of federated datacenters. The rules are in [`agent_wan_rules::sharing`] and
//! [`agent_wan_rules::publication`].
//!
//! Each end of a connection subscribes to the other's records. A subscription is never relayed, so the connection's
//! certificate shows which datacenter has sent a record.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_core::datacenters as records;
use agent_core::datacenters::DatacenterRecord;
use agent_core::state::State;
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use agent_wan_rules::publication::{Publication, RecordFingerprint, SharedRecords};
use agent_wan_rules::sharing::{RECORDS_MAX, Recipient};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::exchange::{RequestEnvelope, WanRequest, read_message_up_to, split_message, write_message};
use super::links::Links;
use super::records::write_with_retries;
use crate::rpc::frame::ReplyHead;

/// The size limit of one record, in bytes. It allows for a large CA certificate and all its predecessors' digests.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// The minimum time between two passes over the records. A hub's site registry wakes each pass, and changes often.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(250);

const REPORT_DELAY: Duration = Duration::from_secs(1);

type Records = BTreeMap<String, DatacenterRecord>;

/// Keeps [`Links::shared_records`] current.
pub(super) async fn track_records(links: Arc<Links>) {
    let mut changed = links.deps.store.watch(&records::topics());
    loop {
        let current = Arc::new(links.deps.store.read(|state| SharedRecords::of(state, &links.identity.datacenter)));
        links
            .shared_records
            .send_if_modified(|records| std::mem::replace(records, Arc::clone(&current)).differs_from(&current));
        sleep(PASS_INTERVAL_MIN).await;
        (&mut changed).await;
    }
}

/// Sends the records that the subscriber lacks, until it disconnects. `held` is the payload of its request.
pub(super) async fn publish(links: &Links, held: &[u8], stream: Box<dyn Stream>) -> io::Result<()> {
    let is_primary = links.primary.is_empty() || links.primary == links.identity.datacenter;
    let publication = Mutex::new(Publication::new(&links.identity.datacenter, is_primary));
    publication.lock().record_held(held);
    let (mut from, mut to) = tokio::io::split(stream);
    let mut reading = pin!(async {
        while let Ok(held) = read_message_up_to(&mut from, RECORDS_MAX * size_of::<RecordFingerprint>()).await {
            publication.lock().record_held(&held);
        }
    });
    let mut changed = links.shared_records.subscribe();
    write_message(&mut to, &ReplyHead::Done, &[]).await?;
    loop {
        let records = Arc::clone(&changed.borrow_and_update());
        let due = publication.lock().take_due(links.env.now(), &records);
        for shared in due {
            write_message(&mut to, &shared.name, &serde_json::to_vec(&shared.record)?).await?;
        }
        drop(records);
        let next = publication.lock().deadline().map(|at| links.env.to_tokio_instant(at));
        tokio::select! {
            biased;
            () = &mut reading => return Ok(()),
            _ = changed.changed() => {}
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }
    }
}

/// Merges the records of the datacenter `sender` into the local state, until the subscription fails.
pub(super) async fn subscribe(links: &Links, uplink: &Uplink, sender: &str, own_ca: &str) -> io::Result<Infallible> {
    let (tx, rx) = watch::channel(Records::new());
    let recipient =
        Recipient { name: links.identity.datacenter.clone(), primary: links.primary.clone(), ca: own_ca.to_owned() };
    let subscribing = async {
        loop {
            let stream = uplink.open_stream().await.map_err(io::Error::other)?;
            let (from, to) = tokio::io::split(stream);
            tokio::select! {
                biased;
                failed = receive(from, &tx) => return failed,
                result = report_held_records(links, &recipient, sender, to) => result?,
            }
        }
    };
    tokio::select! {
        biased;
        failed = subscribing => failed,
        never = merge(links, &recipient, sender, rx) => match never {},
    }
}

/// Sends the request, and then the fingerprint of each new local record. Returns when one that it has reported is gone,
/// as after a restore. The caller then subscribes again.
async fn report_held_records(
    links: &Links,
    recipient: &Recipient,
    sender: &str,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut changed = links.shared_records.subscribe();
    let mut reported = changed.borrow_and_update().not_wanted_from(sender, recipient);
    let request = RequestEnvelope { through: Vec::new(), asks: WanRequest::Datacenters };
    write_message(&mut to, &request, Vec::from_iter(reported.iter().copied()).as_flattened()).await?;
    while changed.changed().await.is_ok() {
        // One packet reports several records.
        sleep(REPORT_DELAY).await;
        let held = changed.borrow_and_update().not_wanted_from(sender, recipient);
        if !reported.is_subset(&held) {
            break;
        }
        if held != reported {
            write_message(&mut to, &(), Vec::from_iter(held.difference(&reported).copied()).as_flattened()).await?;
        }
        reported = held;
    }
    Ok(())
}

async fn receive(mut stream: impl AsyncRead + Unpin, tx: &watch::Sender<Records>) -> io::Result<Infallible> {
    read_message_up_to(&mut stream, RECORD_BYTES_MAX).await?;
    loop {
        let message = read_message_up_to(&mut stream, RECORD_BYTES_MAX).await?;
        let (name, record) = split_message::<String>(&message).map_err(io::Error::other)?;
        let record = serde_json::from_slice(&record)?;
        tx.send_modify(|all| {
            if all.len() < RECORDS_MAX || all.contains_key(&name) {
                all.insert(name, record);
            }
        });
    }
}

/// Merges after each change on either side, because a local change can make an earlier record apply.
async fn merge(links: &Links, recipient: &Recipient, sender: &str, mut rx: watch::Receiver<Records>) -> Infallible {
    let mut changed = links.deps.store.watch(&records::topics());
    let mut logged = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            _ = rx.changed() => {}
            () = &mut changed => {}
        }
        let received = rx.borrow_and_update().clone();
        for (name, shared) in received {
            let plan = |state: &State| recipient.merge_ops(state, sender, &name, &shared);
            match links.deps.store.read(plan) {
                Ok(ops) if !ops.is_empty() => {
                    write_with_retries(links, |state| plan(state).unwrap_or_default()).await;
                    let is_member = links.deps.store.read(|state| state.is_federated_with(&name));
                    tracing::info!(datacenter = name, from = sender, is_member, "updated the record of a datacenter");
                }
                Err(error) if logged.insert(name.clone()) => {
                    tracing::warn!(datacenter = ?name, from = sender, "could not add a federated datacenter: {error}");
                }
                Ok(_) | Err(_) => {}
            }
            tokio::task::coop::consume_budget().await;
        }
        sleep(PASS_INTERVAL_MIN).await;
    }
}
