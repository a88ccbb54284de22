//! Finds the dialed connections that need no frequent keepalives, because the other side can reach this one anyway.
//!
//! This server asks the other side to knock at its advertised address. QUIC fixes the idle timeout in its handshake, so
//! the connection is then dialed again, and the old one closes as a duplicate. A request still detects a dead
//! connection within a second, because it does not wait for a keepalive.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::trailer;
use agent_runtime::env::Stream;
use agent_uplink::{Transport, Uplink};
use agent_wan_rules::dialing::Knock;
use agent_wan_rules::keep_alive::KeepAliveTuner;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::exchange::{RequestEnvelope, WanRequest, read_message_up_to, write_message};
use super::keep_alive::run_one_interval;
use super::links::Links;

/// The default keepalive interval of a connection without a NAT or a stateful firewall.
pub const OPEN_PATH_KEEP_ALIVE: Duration = Duration::from_secs(120);

/// How long a connection must last before it is worth a second handshake.
const TEST_DELAY: Duration = Duration::from_secs(120);

const ADDRESSES_MAX: usize = 4_096;
const REPLY_BYTES_MAX: usize = 256;

const CLOSE_REASON: &str = "the network path needs more frequent keepalives";

const PING: RequestEnvelope<'static> = RequestEnvelope { through: Vec::new(), asks: WanRequest::Ping };

/// The trailer of a ping that asks for a knock.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct KnockBack {
    knock_at: SocketAddr,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KnockBackReply {
    answered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PathState {
    /// The path is open, and its connection is due to be replaced.
    JustOpened,
    Open,
    /// A knock passes, but only while packets flow, as through a full-cone NAT.
    Forgetful,
}

/// What is known about the path to each dialed address.
#[derive(Default)]
pub(super) struct OpenPaths {
    states: Mutex<BTreeMap<String, PathState>>,
    /// Signals that [`OpenPaths::take_due_replacements`] has an address.
    pub has_replacements: Notify,
}

impl OpenPaths {
    pub fn is_open(&self, address: &str) -> bool {
        self.states.lock().get(address).is_some_and(|state| *state != PathState::Forgetful)
    }

    /// The addresses to dial again.
    pub fn take_due_replacements(&self) -> Vec<String> {
        let mut states = self.states.lock();
        let due = states.iter_mut().filter(|(_, state)| **state == PathState::JustOpened);
        due.map(|(address, state)| {
            *state = PathState::Open;
            address.clone()
        })
        .collect()
    }
}

/// Tests the path of a connection that has frequent keepalives, and has it replaced if they are not needed.
pub(super) async fn replace_if_open(links: &Links, uplink: &Uplink, address: &str) {
    if links.open_path_keep_alive == links.keep_alive || uplink.transport() != Transport::Quic {
        return;
    }
    sleep(TEST_DELAY).await;
    if ask_for_knock(links, uplink).await.unwrap_or(false) {
        let mut states = links.open_paths.states.lock();
        if states.len() < ADDRESSES_MAX {
            states.entry(address.to_owned()).or_insert(PathState::JustOpened);
            links.open_paths.has_replacements.notify_one();
        }
    }
}

/// Watches a connection that has rare keepalives. Returns the reason to close it if its path is not open after all.
pub(super) async fn wait_until_not_open(links: &Links, uplink: &Uplink, address: &str) -> String {
    match ask_for_knock(links, uplink).await {
        // The connection has closed, which says nothing about the path.
        Err(_) if uplink.has_ended() => pending().await,
        Ok(true) if uplink.transport() == Transport::Quic => {
            let mut tuner = KeepAliveTuner::new(links.open_path_keep_alive);
            while !run_one_interval(&links.env, uplink, &PING, &mut tuner).await.is_shortened {}
            links.open_paths.states.lock().insert(address.to_owned(), PathState::Forgetful);
        }
        Ok(_) | Err(_) => _ = links.open_paths.states.lock().remove(address),
    }
    CLOSE_REASON.to_owned()
}

async fn ask_for_knock(links: &Links, uplink: &Uplink) -> io::Result<bool> {
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    let request = KnockBack { knock_at: links.own_member_record().address };
    write_message(&mut stream, &PING, &trailer::encode(&request)).await?;
    let reply = trailer::decode(&read_message_up_to(&mut stream, REPLY_BYTES_MAX).await?).map_err(io::Error::other)?;
    Ok(reply.is_some_and(|KnockBackReply { answered }| answered))
}

/// Knocks only at the address that the connection comes from, so that nobody can aim knocks at a third host.
pub(super) async fn knock_back(
    links: &Links,
    uplink: &Uplink,
    KnockBack { knock_at }: KnockBack,
    mut stream: Box<dyn Stream>,
) -> io::Result<()> {
    let knock = Knock { repeats: true, tries_tcp: false };
    let answered = knock_at == uplink.address() && links.dialer.knock(knock_at, knock).await;
    write_message(&mut stream, &(), &trailer::encode(&KnockBackReply { answered })).await
}
