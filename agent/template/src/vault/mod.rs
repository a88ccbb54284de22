//! Reads secrets from Vault for templates, and keeps them valid.
//!
//! Vault has no blocking queries. Each query has a task that fetches its secret, renews the lease for as long as Vault
//! allows, and fetches a new secret before the old one expires. Another task renews the token.
//!
//! Secrets and tokens stay in memory. Log and error messages name a secret's path, but never its value.

mod certificate;
mod client;
mod clock;
mod endpoint;
mod error_page;
mod lease;
mod login;
mod mounts;
mod settings;
mod stored_certificate;
mod token;

use std::sync::Arc;

use agent_render::vault::{self, Operation, VaultQuery};
use agent_render::{Dependency, Value};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::watcher::DependencyUpdate;
pub use certificate::CertificateReuseOptions;
pub use client::Vault;
use client::VaultError;
use lease::{Lease, REQUEST_INTERVAL_MIN, RETRY_POLICY, retry_delay};
pub use settings::VaultSettings;

impl Vault {
    /// Sends the value of a Vault dependency to `updates`, and sends it again after each new fetch. Stops once failed
    /// fetches have used up the retries in `vault.retry`.
    pub(crate) async fn watch_secret(
        self: Arc<Self>,
        dependency: Arc<Dependency>,
        mut reuse: Option<CertificateReuseOptions>,
        updates: mpsc::Sender<DependencyUpdate>,
    ) {
        let Dependency::Vault(query) = &*dependency else { return };
        let mut new_tokens = self.new_tokens.subscribe();
        let mut failures = 0;
        let mut overdue_reads = 0;
        loop {
            new_tokens.mark_unchanged();
            let (update, lease) = match self.fetch(query, &mut reuse).await {
                Ok((value, lease)) => {
                    failures = 0;
                    overdue_reads = if matches!(lease, Lease::Overdue) { overdue_reads + 1 } else { 0 };
                    (DependencyUpdate::Known(Arc::clone(&dependency), value), lease)
                }
                Err(error) => {
                    failures += 1;
                    let dependency = Arc::clone(&dependency);
                    let reason = error.to_string().into();
                    let Some(wait) = retry_delay(&self.settings.retry, failures) else {
                        // Ignore a send error, because the runner may have stopped already.
                        let _ = updates.send(DependencyUpdate::RetriesExhausted(dependency, reason)).await;
                        return;
                    };
                    (DependencyUpdate::Failed(dependency, reason, wait), Lease::Fixed(wait))
                }
            };
            if updates.send(update).await.is_err() {
                return;
            }
            let expiring = async {
                match lease {
                    Lease::Fixed(wait) => sleep(wait).await,
                    Lease::Overdue => {
                        let wait = retry_delay(&RETRY_POLICY, overdue_reads).unwrap_or(REQUEST_INTERVAL_MIN);
                        sleep(wait.min(self.settings.default_lease_duration)).await;
                    }
                    Lease::Renewable(renewal) => self.keep_renewing_lease(&renewal, &dependency, &updates).await,
                }
            };
            // Decide whether a new Vault token triggers an immediate fetch. It does in two cases:
            //
            // - The last fetch failed, and the new token may fix that.
            // - The secret is not a certificate. Vault revokes its lease when the old token expires, whereas a
            //   certificate stays valid.
            let belongs_to_token = failures > 0 || !matches!(query.operation, Operation::Certificate { .. });
            tokio::select! {
                biased;
                _ = new_tokens.changed(), if belongs_to_token => {}
                () = expiring => {}
            }
        }
    }

    /// Fetches a query's value.
    ///
    /// For a certificate query, `reuse` names the files that may hold a certificate from an earlier run. If that
    /// certificate is still usable, it is returned instead of a new one.
    ///
    /// After a successful fetch, `reuse` is set to `None`, so that the next fetch requests a new certificate. The
    /// exception is a stored certificate that was returned while Vault did not respond. The next fetch must check its
    /// age again, using Vault's clock.
    async fn fetch(
        &self,
        query: &VaultQuery,
        reuse: &mut Option<CertificateReuseOptions>,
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
                Ok((vault::secret_list_value(&response), Lease::Fixed(self.settings.default_lease_duration)))
            }
            Operation::Certificate { .. } => {
                if let Some(stored) = reuse.as_mut()
                    && let Some(reused) = self.find_reusable_certificate(query, stored).await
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
