//! The site's side of delivery: subscribes to the desired state, and requests chunks.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_core::backoff::Backoff;
use agent_core::state::tables::Collection;
use agent_core::trailer;
use agent_core::watch::Topic;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::OfferedBundle;
use agent_fleet_records::applied::transfer::ChunkBatch;
use agent_fleet_records::delivery::{
    BundleApplyOptions, BundleUpdate, BundleVersion, ChunkFetchReply, InlineContents, UPDATE_BYTES_MAX,
};
use agent_fleet_records::desired::Bundle;
use agent_fleet_records::wire::SiteRequest;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::BundleReceiver;
use crate::hub_link::HubLink;
use crate::quota::with_silence_timeout;

/// The backoff with which a site reopens its subscription to the hub's desired state, if the subscription fails but the
/// connection stays open.
const RESUBSCRIBE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3600));

/// How long a subscription must last before the backoff is reset. Without this minimum, a subscription that always
/// fails right after it opens would waste traffic on frequent retries.
const BACKOFF_RESET_THRESHOLD: Duration = Duration::from_secs(60);

/// The bundle that a connected hub wants this site to have.
pub(super) struct BundleOffer {
    pub hub: String,
    pub bundle: Bundle,
    pub inline: InlineContents,
    pub terms: BundleApplyOptions,
    link: HubLink,
}

impl BundleOffer {
    pub fn as_offered_bundle(&self) -> OfferedBundle<'_> {
        OfferedBundle { hub: &self.hub, bundle: &self.bundle, terms: &self.terms }
    }

    /// Downloads the blob chunks that `batch` lists from the hub.
    pub async fn download_chunks(&self, batch: &ChunkBatch) -> io::Result<Bytes> {
        let exchange = async {
            let mut stream = self.link.open_stream().await?;
            write_message(&mut stream, &SiteRequest::Fetch(batch.chunks()), &[]).await?;
            read_message_up_to(&mut stream, batch.size() + 16).await
        };
        match split_message(&with_silence_timeout(exchange).await?).map_err(io::Error::other)? {
            (ChunkFetchReply::Chunks, data) => Ok(data),
            (ChunkFetchReply::Denied, _) => Err(io::Error::other("the hub no longer assigns this content to the site")),
            (ChunkFetchReply::Busy, _) => Err(io::Error::other("the hub is busy with other transfers")),
        }
    }
}

/// A guard that discards the bundle offered by a hub when the subscription to that hub ends. Without a subscription,
/// the site would not learn that the hub has assigned another bundle.
struct DiscardBundleOfferOnDrop<'a>(&'a watch::Sender<Option<Arc<BundleOffer>>>, &'a str);

impl Drop for DiscardBundleOfferOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send_if_modified(|offer| offer.take_if(|offer| offer.hub == self.1).is_some());
    }
}

impl BundleReceiver {
    /// Receives the desired state over a connection to `hub`. Pauses while `hub` is not the hub that provides this
    /// site's desired state.
    pub(crate) async fn subscribe_to_desired_state(&self, hub: &str, link: &HubLink) -> Infallible {
        resubscribe(|| async {
            loop {
                self.wait_for_managing_hub(hub, true).await;
                let mut reverts = self.reverts.subscribe();
                let result = tokio::select! {
                    biased;
                    () = self.wait_for_managing_hub(hub, false) => continue,
                    // After a revert, subscribe again instead of keeping the current offer. The site's maintenance
                    // window may have closed since the hub sent that offer, and a new subscription makes the hub check
                    // the window again.
                    Ok(()) = reverts.changed() => Ok(()),
                    result = self.receive_updates(hub, link) => result,
                };
                if let Err(error) = result
                    && !link.explains_failure(&error)
                {
                    tracing::warn!(hub, %error, "could not receive the desired state from the hub; retrying");
                }
                return;
            }
        })
        .await
    }

    async fn wait_for_managing_hub(&self, hub: &str, is_provider: bool) {
        let mut limits = self.limits.subscribe();
        let mut changed = self.context.store.watch(&[Topic::documents(Collection::Site)]);
        while (self.managing_hub().as_deref() == Some(hub)) != is_provider {
            tokio::select! {
                biased;
                () = &mut changed => {}
                Ok(()) = limits.changed() => {}
            }
        }
    }

    /// Receives updates to the site's bundle until the hub ends the stream. When a maintenance window closes, the hub
    /// ends the stream to withdraw a bundle that the site has not applied yet.
    async fn receive_updates(&self, hub: &str, link: &HubLink) -> io::Result<()> {
        let _guard = DiscardBundleOfferOnDrop(&self.offer, hub);
        // Wait for a read barrier, because a new leader's state may not contain the last bundle yet.
        self.context.server().barrier().await.map_err(io::Error::other)?;
        let mut bundle = self.context.store.snapshot().applied_bundle();
        let mut stream = link.open_stream().await?;
        write_message(&mut stream, &SiteRequest::Follow(BundleVersion::of(&bundle)), &[]).await?;
        let mut has_offer = false;
        loop {
            let message = match read_message_up_to(&mut stream, UPDATE_BYTES_MAX).await {
                Err(error) if has_offer && error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                message => message?,
            };
            has_offer = true;
            let (update, terms) = split_message::<BundleUpdate>(&message).map_err(io::Error::other)?;
            let terms = trailer::decode(&terms).map_err(io::Error::other)?.unwrap_or_default();
            let inline = update.apply_to(&mut bundle).map_err(io::Error::other)?;
            let offer = BundleOffer { hub: hub.to_owned(), bundle: bundle.clone(), inline, terms, link: link.clone() };
            self.offer.send_replace(Some(Arc::new(offer)));
        }
    }
}

/// Opens a subscription again whenever it ends.
async fn resubscribe<F: Future<Output = ()>>(subscribe: impl Fn() -> F) -> Infallible {
    let mut backoff = RESUBSCRIBE_BACKOFF;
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
        let start = Instant::now();
        let opened = RefCell::new(Vec::new());
        let subscription = || {
            opened.borrow_mut().push(start.elapsed().as_secs());
            sleep(if opened.borrow().len() == 4 { BACKOFF_RESET_THRESHOLD } else { Duration::ZERO })
        };
        let Err(_) = tokio::time::timeout(Duration::from_secs(71), resubscribe(subscription)).await;
        assert_eq!(opened.into_inner(), [0, 1, 3, 7, 68, 70]);
    }
}
