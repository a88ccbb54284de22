//! The site's side of delivery: subscribes to the desired state, and requests chunks.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::fleet::applied::confirmation::OfferedBundle;
use agent_core::fleet::applied::transfer::Batch;
use agent_core::fleet::delivery::{BundleVersion, FetchReply, InlineContents, Terms, UPDATE_BYTES_MAX, Update};
use agent_core::fleet::desired::Bundle;
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_uplink::Uplink;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::wan::exchange::{read_up_to, split_message, write};
use crate::wan::fleet::Fleet;
use crate::wan::fleet::quota::with_transfer_timeout;

/// The delay before a failed subscription is opened again on the same connection.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3600));

/// How long a subscription must last before the backoff is reset. Without this minimum, a subscription that always
/// fails right after it opens would waste traffic on frequent retries.
const BACKOFF_RESET_THRESHOLD: Duration = Duration::from_secs(60);

/// The bundle that a connected hub wants this site to have.
pub(super) struct Offer {
    pub hub: String,
    pub bundle: Bundle,
    pub inline: InlineContents,
    pub terms: Terms,
    uplink: Uplink,
}

impl Offer {
    pub fn as_offered(&self) -> OfferedBundle<'_> {
        OfferedBundle { hub: &self.hub, bundle: &self.bundle, terms: &self.terms }
    }

    /// Requests the chunks of a batch.
    pub async fn fetch(&self, batch: &Batch) -> io::Result<Bytes> {
        let exchange = async {
            let mut stream = self.uplink.open().await.map_err(io::Error::other)?;
            write(&mut stream, &SiteRequest::Fetch(batch.chunks()), &[]).await?;
            read_up_to(&mut stream, batch.size() + 16).await
        };
        match split_message(&with_transfer_timeout(batch.size(), exchange).await?).map_err(io::Error::other)? {
            (FetchReply::Chunks, data) => Ok(data),
            (FetchReply::Denied, _) => Err(io::Error::other("the hub no longer assigns this content to the site")),
            (FetchReply::Busy, _) => Err(io::Error::other("the hub is busy with other transfers")),
        }
    }
}

/// A guard that discards a hub's offer when the subscription to that hub ends. The offer could otherwise become
/// outdated, because the hub may change its target afterward.
struct OfferGuard<'a>(&'a watch::Sender<Option<Arc<Offer>>>, &'a str);

impl Drop for OfferGuard<'_> {
    fn drop(&mut self) {
        self.0.send_if_modified(|offer| offer.take_if(|offer| offer.hub == self.1).is_some());
    }
}

impl Fleet {
    /// Receives the desired state over a connection to `hub`, during the periods in which this site takes its desired
    /// state from that hub.
    pub(in crate::wan::fleet) async fn subscribe_to_desired_state(&self, hub: &str, uplink: &Uplink) -> Infallible {
        resubscribe(|| async {
            loop {
                self.wait_until_hub_provider_status_is(hub, true).await;
                let mut reverts = self.delivery.reverts.subscribe();
                let result = tokio::select! {
                    biased;
                    () = self.wait_until_hub_provider_status_is(hub, false) => continue,
                    // Subscribe again after a revert, so that the hub checks again whether the site may apply a change.
                    // The site's maintenance window may have closed since the last check.
                    Ok(()) = reverts.changed() => Ok(()),
                    result = self.receive_updates(hub, uplink) => result,
                };
                if let Err(error) = result
                    && !uplink.has_ended()
                {
                    tracing::warn!(hub, %error, "could not receive the desired state from the hub; retrying");
                }
                return;
            }
        })
        .await
    }

    async fn wait_until_hub_provider_status_is(&self, hub: &str, is_provider: bool) {
        let mut limits = self.delivery.limits.subscribe();
        let mut changed = self.deps.store.watch(&[Topic::documents(Collection::Site)]);
        while (self.desired_state_hub().as_deref() == Some(hub)) != is_provider {
            tokio::select! {
                biased;
                () = &mut changed => {}
                Ok(()) = limits.changed() => {}
            }
        }
    }

    /// Receives updates until the hub withdraws its offer by ending the stream, which happens when a maintenance window
    /// closes.
    async fn receive_updates(&self, hub: &str, uplink: &Uplink) -> io::Result<()> {
        let _guard = OfferGuard(&self.delivery.offer, hub);
        // Wait for a read barrier, because a new leader's state may not contain the last bundle yet.
        self.server().barrier().await.map_err(io::Error::other)?;
        let mut bundle = self.deps.store.snapshot().applied_bundle();
        let mut stream = uplink.open().await.map_err(io::Error::other)?;
        write(&mut stream, &SiteRequest::Follow(BundleVersion::of(&bundle)), &[]).await?;
        let mut has_offer = false;
        loop {
            let message = match read_up_to(&mut stream, UPDATE_BYTES_MAX).await {
                Err(error) if has_offer && error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                message => message?,
            };
            has_offer = true;
            let (update, terms) = split_message::<Update>(&message).map_err(io::Error::other)?;
            let terms = trailer::decode(&terms).map_err(io::Error::other)?.unwrap_or_default();
            let inline = update.apply_to(&mut bundle).map_err(io::Error::other)?;
            let offer = Offer { hub: hub.to_owned(), bundle: bundle.clone(), inline, terms, uplink: uplink.clone() };
            self.delivery.offer.send_replace(Some(Arc::new(offer)));
        }
    }
}

/// Opens a subscription again whenever it ends.
async fn resubscribe<F: Future<Output = ()>>(subscribe: impl Fn() -> F) -> Infallible {
    let mut backoff = BACKOFF;
    loop {
        let opened = Instant::now();
        subscribe().await;
        if opened.elapsed() >= BACKOFF_RESET_THRESHOLD {
            backoff.reset();
        }
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_backoff_resets_after_a_long_lived_subscription() {
        let (start, opened) = (Instant::now(), RefCell::new(Vec::new()));
        let subscription = || {
            opened.borrow_mut().push(start.elapsed().as_secs());
            sleep(if opened.borrow().len() == 4 { BACKOFF_RESET_THRESHOLD } else { Duration::ZERO })
        };
        let Err(_) = tokio::time::timeout(Duration::from_secs(71), resubscribe(subscription)).await;
        assert_eq!(opened.into_inner(), [0, 1, 3, 7, 68, 70]);
    }
}
