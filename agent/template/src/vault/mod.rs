//! Reads secrets from Vault for templates, and keeps them valid.
//!
//! Vault has no blocking queries. Each query has a task that fetches its secret, renews the lease for as long as Vault
//! allows, and fetches a new secret before the old one expires. Another task renews the token.
//!
//! Secrets and tokens stay in memory. Messages contain paths, but no data.

mod certificate;
mod client;
mod clock;
mod endpoint;
mod error_page;
mod lease;
mod login;
mod mounts;
mod settings;
mod stored;
mod token;

use std::sync::Arc;

use agent_render::vault::{self, Operation, VaultQuery};
use agent_render::{Dependency, Value};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::watcher::Update;
pub use certificate::CertificateReuse;
pub use client::Vault;
use client::VaultError;
use lease::{BACKOFF, INTERVAL_MIN, Lease, retry_delay};
pub use settings::VaultSettings;

impl Vault {
    /// Reports the value of a Vault dependency and each change, until the retries are exhausted.
    pub(crate) async fn watch_secret(
        self: Arc<Self>,
        dependency: Arc<Dependency>,
        mut reuse: Option<CertificateReuse>,
        updates: mpsc::Sender<Update>,
    ) {
        let Dependency::Vault(query) = &*dependency else { return };
        let (mut new_tokens, mut failures) = (self.new_tokens.subscribe(), 0);
        let mut overdue_reads = 0;
        loop {
            new_tokens.mark_unchanged();
            let (update, lease) = match self.fetch(query, &mut reuse).await {
                Ok((value, lease)) => {
                    failures = 0;
                    overdue_reads = if matches!(lease, Lease::Overdue) { overdue_reads + 1 } else { 0 };
                    (Update::Known(Arc::clone(&dependency), value), lease)
                }
                Err(error) => {
                    failures += 1;
                    let (dependency, reason) = (Arc::clone(&dependency), error.to_string().into());
                    let Some(wait) = retry_delay(&self.settings.retry, failures) else {
                        // Ignore a send error, because the runner may have stopped already.
                        let _ = updates.send(Update::RetriesExhausted(dependency, reason)).await;
                        return;
                    };
                    (Update::Failed(dependency, reason, wait), Lease::Fixed(wait))
                }
            };
            if updates.send(update).await.is_err() {
                return;
            }
            let expiring = async {
                match lease {
                    Lease::Fixed(wait) => sleep(wait).await,
                    Lease::Overdue => {
                        let wait = retry_delay(&BACKOFF, overdue_reads).unwrap_or(INTERVAL_MIN);
                        sleep(wait.min(self.settings.default_lease_duration)).await;
                    }
                    Lease::Renewable(renewal) => self.keep_renewing_lease(&renewal, &dependency, &updates).await,
                }
            };
            // Fetch the secret again when the token is replaced, because Vault revokes a token's leases when the token
            // expires. Certificates are exempt, because they outlive the token.
            let belongs_to_token = failures > 0 || !matches!(query.operation, Operation::Certificate { .. });
            tokio::select! {
                biased;
                _ = new_tokens.changed(), if belongs_to_token => {}
                () = expiring => {}
            }
        }
    }

    /// Fetches a query's value. Clears `reuse` once the certificate in the template's files has passed the check
    /// against Vault's time, or once Vault has issued a new certificate.
    async fn fetch(
        &self,
        query: &VaultQuery,
        reuse: &mut Option<CertificateReuse>,
    ) -> Result<(Value, Lease), VaultError> {
        let missing = || VaultError::Other(format!("no secret exists at {}", query.path));
        match &query.operation {
            Operation::Read | Operation::Write => {
                let response = self.query(query).await?.ok_or_else(missing)?;
                let is_write = query.operation == Operation::Write;
                let lease = Lease::from_response(&response, is_write, self.clock.now_ms(), &self.settings);
                Ok((vault::secret_value(&response), lease))
            }
            Operation::List => {
                let response = self.query(query).await?.unwrap_or_default();
                Ok((vault::secret_names_value(&response), Lease::Fixed(self.settings.default_lease_duration)))
            }
            Operation::Certificate { .. } => {
                if let Some(stored) = reuse.as_mut()
                    && let Some(reused) = self.reuse_certificate(query, stored).await
                {
                    reuse.take_if(|_| reused.is_confirmed);
                    return Ok((reused.value, reused.lease));
                }
                let response = self.query(query).await?.ok_or_else(missing)?;
                let issued = certificate::parse_issued_certificate(&response, self.clock.now_ms(), &self.settings)?;
                *reuse = None;
                Ok(issued)
            }
        }
    }
}
