//! The tasks of one connection to a member of the WAN pool.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::task::spawn;
use agent_uplink::Uplink;
use agent_wan_rules::Server;
use tokio::time::{Instant, sleep};

use super::ca_rotation::wait_until_certificate_rejected;
use super::keep_alive::{self, LOCAL_KEEP_ALIVE};
use super::links::Links;
use super::records::{self, Introduction};
use super::serving::serve;
use super::{open_paths, sharing};

pub(super) const SURPLUS_CLOSE_REASON: &str = "the two datacenters have enough other connections";

/// How long a connection must be both surplus and unused before it is closed.
const SURPLUS_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A connection that sends more within that period is in use: a response that has been written may wait in the send
/// buffer for minutes. Gossip and keepalives take less.
const SURPLUS_SENT_BYTES_MAX: u64 = 8 << 10;

/// An open connection to an authenticated server.
pub(super) struct MemberConnection {
    pub links: Arc<Links>,
    pub server: Server,
    pub uplink: Uplink,
    pub introduction: Introduction,
    /// The keepalive interval that this server has dialed with.
    pub keep_alive: Duration,
}

impl MemberConnection {
    /// Serves the connection until it closes.
    pub async fn run(self) {
        let MemberConnection { links, server, uplink, introduction, keep_alive } = &self;
        let since = Instant::now();
        let is_dialed = introduction.dialed.is_some();
        let is_local = *server.datacenter == links.identity.datacenter;
        let report = |responds| self.report_responsiveness(responds);
        let rejected = wait_until_certificate_rejected(links, uplink, &server.datacenter, introduction.has_shared_ca);
        let cause = tokio::select! {
            biased;
            cause = serve(Arc::clone(links), uplink.clone(), None) => cause,
            cause = Box::pin(rejected) => cause,
            () = self.wait_until_surplus(), if is_dialed && !is_local => SURPLUS_CLOSE_REASON.to_owned(),
            never = uplink.monitor(LOCAL_KEEP_ALIVE, report), if is_local => match never {},
            cause = Box::pin(self.keep_open(report)), if !is_local => cause,
            never = self.announce_rtt_changes(), if !is_local => match never {},
            never = Box::pin(self.store_records()), if !is_local => match never {},
        };
        uplink.close(&cause);
        if is_dialed {
            links.transports.record_disconnected(uplink, since.elapsed(), *keep_alive);
        }
        links.remove_closed_links(&server.name, &cause);
    }

    /// Keeps a connection to another datacenter open. Returns only if it must be dialed with another interval.
    async fn keep_open(&self, report: impl Fn(bool)) -> String {
        let MemberConnection { links, uplink, introduction, .. } = self;
        match &introduction.dialed {
            None => match keep_alive::maintain(links, uplink, false, report).await {},
            Some(address) if self.keep_alive > links.keep_alive => tokio::select! {
                biased;
                never = uplink.monitor(self.keep_alive, report) => match never {},
                cause = open_paths::wait_until_not_open(links, uplink, address) => cause,
            },
            Some(address) => {
                let replacing = open_paths::replace_if_open(links, uplink, address);
                match tokio::join!(keep_alive::maintain(links, uplink, true, report), replacing).0 {}
            }
        }
    }

    fn report_responsiveness(&self, responds: bool) {
        self.links.report_links_to_pool();
        if responds {
            tracing::info!(server = %self.server.name, "WAN connection responds again");
            // The server got no updates of the pool meanwhile.
            spawn(Arc::clone(&self.links).sync_membership_with(Arc::clone(&self.server.name)));
        } else {
            tracing::info!(server = %self.server.name, "WAN connection does not respond; preferring other routes");
            // Until an idle second connection has failed too, this server goes on offering the route.
            self.links.probe(&self.server.name);
        }
    }

    /// The servers that send requests through this one derive their timeouts from the announced round trip.
    async fn announce_rtt_changes(&self) -> Infallible {
        loop {
            self.uplink.wait_for_rtt_change().await;
            self.links.report_links_to_pool();
        }
    }

    async fn store_records(&self) -> Infallible {
        let MemberConnection { links, server, uplink, introduction, .. } = self;
        records::store_connected_datacenter(links, &server.datacenter, introduction).await;
        let Err(error) = sharing::subscribe(links, uplink, &server.datacenter, &introduction.own_ca).await;
        tracing::debug!(server = %server.name, %error, "the subscription to the server's datacenter records has ended");
        std::future::pending().await
    }

    /// Waits until closing the connection costs no redundancy, and interrupts nothing but blocking queries.
    async fn wait_until_surplus(&self) {
        let MemberConnection { links, server, uplink, .. } = self;
        let activity_if_surplus = || {
            let is_duplicate = links.connection_to(&server.name).is_some_and(|best| best != *uplink);
            let is_surplus = is_duplicate || links.datacenter_links(&server.datacenter).is_surplus(&server.name);
            (is_surplus && uplink.is_responsive() && uplink.tunnel_count() == 0).then(|| uplink.stream_activity())
        };
        loop {
            let before = activity_if_surplus();
            let sent_before = uplink.traffic_counters().bytes_sent;
            sleep(SURPLUS_GRACE_PERIOD).await;
            let is_sending = uplink.traffic_counters().bytes_sent - sent_before > SURPLUS_SENT_BYTES_MAX;
            if before.is_some() && before == activity_if_surplus() && !is_sending {
                return;
            }
        }
    }
}
