//! Exchanges the records of federated datacenters. The rules are in [`agent_core::wan::sharing`].
//!
//! Each end of a connection subscribes to the other's records. A subscription is never relayed, so the connection's
//! certificate shows which datacenter has sent a record.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_core::state::State;
use agent_core::wan::records::{self, DatacenterRecord};
use agent_core::wan::sharing::{RECORDS_MAX, Recipient, is_news, records_to_share};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use tokio::sync::watch;
use tokio::time::sleep;

use super::exchange::{RequestEnvelope, WanRequest, read_message_up_to, split_message, write_message};
use super::links::Links;
use super::records::write_with_retries;
use super::serving::until_closed;
use crate::rpc::frame::ReplyHead;

/// The size limit of one record, in bytes. It allows for a large CA certificate and all its predecessors' digests.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// The minimum time between two passes over the records. A hub's site registry wakes each pass, and changes often.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(250);

type Records = BTreeMap<String, DatacenterRecord>;

/// Sends all records, and then each change, until the subscriber disconnects.
pub(super) async fn publish(links: &Links, mut stream: Box<dyn Stream>) -> io::Result<()> {
    let (mut sent, mut changed) = (Records::new(), links.deps.store.watch(&records::topics()));
    write_message(&mut stream, &ReplyHead::Done, &[]).await?;
    loop {
        for (name, record) in links.deps.store.read(|state| records_to_share(state, &links.identity.datacenter)) {
            if sent.get(&name).is_none_or(|sent| is_news(sent, &record)) {
                write_message(&mut stream, &name, &serde_json::to_vec(&record)?).await?;
                sent.insert(name, record);
            }
        }
        sleep(PASS_INTERVAL_MIN).await;
        tokio::select! {
            biased;
            () = until_closed(&mut stream) => return Ok(()),
            () = &mut changed => {}
        }
    }
}

/// Merges the records of the datacenter `sender` into the local state, until the subscription fails.
pub(super) async fn subscribe(links: &Links, uplink: &Uplink, sender: &str, own_ca: &str) -> io::Result<Infallible> {
    let (tx, rx) = watch::channel(Records::new());
    let recipient =
        Recipient { name: links.identity.datacenter.clone(), primary: links.primary.clone(), ca: own_ca.to_owned() };
    tokio::select! {
        biased;
        failed = receive(uplink, &tx) => failed,
        never = merge(links, &recipient, sender, rx) => match never {},
    }
}

async fn receive(uplink: &Uplink, tx: &watch::Sender<Records>) -> io::Result<Infallible> {
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    write_message(&mut stream, &RequestEnvelope { through: Vec::new(), asks: WanRequest::Datacenters }, &[]).await?;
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
    let (mut changed, mut logged) = (links.deps.store.watch(&records::topics()), BTreeSet::new());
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
