//! Passes the queue of values from one leader of a site to the next, which may be the same server after a restart.

use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::leader::Leader;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use tokio::time::{sleep, timeout};

use super::ValueOutbox;
use super::send::{QueuePhase, ValueQueue};

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);

impl ValueOutbox {
    /// Opens the queue in each of this server's terms as the leader, and saves it afterward. Never returns.
    pub(crate) async fn pass_queue_between_leaders(&self) {
        loop {
            self.context.leader_scope().run_for_one_term(|leader| self.adopt_saved_queues(leader)).await;
            self.enter(QueuePhase::Closed);
            self.save_queue_unless_reelected().await;
        }
    }

    async fn save_queue_unless_reelected(&self) {
        let consensus = &self.context.consensus;
        loop {
            let leadership = consensus.leadership();
            // Raft still calls this server the leader after the quorum is lost, so only a new term counts.
            if self.save_queue().await.is_ok() || consensus.leader_term().is_some() {
                return;
            }
            let _ = timeout(WRITE_RETRY_DELAY, consensus.wait_for_leadership_change(&leadership)).await;
        }
    }

    /// Prepares for a shutdown by saving the values that the hub has not acknowledged.
    pub async fn stop_and_save(&self) {
        self.enter(QueuePhase::Stopped);
        if let Err(error) = self.save_queue().await {
            tracing::warn!(%error, "could not save the measured values that wait for the hub");
        }
    }

    fn enter(&self, phase: QueuePhase) {
        let mut queue = self.queue.lock();
        if queue.phase != QueuePhase::Stopped {
            queue.phase = phase;
        }
        self.changed.send_replace(());
    }

    async fn save_queue(&self) -> Result<(), ServerError> {
        let ops = {
            let ValueQueue { hub, instance, backlog, .. } = &mut *self.queue.lock();
            backlog.ops_to_save(hub, *instance)
        };
        if !ops.is_empty() {
            self.context.server().write_documents(ops).await?;
        }
        self.queue.lock().clear();
        Ok(())
    }

    async fn adopt_saved_queues(&self, leader: Leader) {
        let mut saved = self.context.store.watch(&[Topic::documents(Collection::Applied)]);
        // A new leader may not have applied its predecessor's last write yet. Other datacenters need no barrier.
        while !self.context.hubs().is_empty() && leader.barrier().await.is_err() {
            sleep(WRITE_RETRY_DELAY).await;
        }
        self.adopt();
        if self.context.consensus.servers().len() > 1 {
            self.queue.lock().pacer.expect_handover();
        }
        self.enter(QueuePhase::Open);
        let mut changed = self.changed.subscribe();
        loop {
            let ops = self.queue.lock().backlog.ops_to_delete_delivered();
            if !ops.is_empty() && leader.write_documents(ops).await.is_err() {
                sleep(WRITE_RETRY_DELAY).await;
            }
            tokio::select! {
                biased;
                () = &mut saved => self.adopt(),
                _ = changed.changed() => {}
            }
        }
    }

    fn adopt(&self) {
        let (state, mut queue) = (self.context.store.snapshot(), self.queue.lock());
        queue.configure(&state);
        let ValueQueue { phase, hub, backlog, .. } = &mut *queue;
        if *phase != QueuePhase::Stopped {
            backlog.adopt_saved(&state, hub, self.context.env.now());
        }
        drop(queue);
        self.publish_budget();
        self.changed.send_replace(());
    }
}
