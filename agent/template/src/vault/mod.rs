//! Reads secrets from Vault for templates, and keeps them valid.
//!
//! Vault has no blocking queries. Each query has a task that fetches its secret, renews the lease for as long as Vault
//! allows, and fetches a new secret before the old one expires. Another task renews the token.
//!
//! Secrets and tokens stay in memory. Messages contain paths, but no data.

mod certificate;
mod client;
mod lease;
mod login;
mod settings;
mod token;

use std::sync::Arc;

use agent_render::vault::{self, Operation, VaultQuery};
use agent_render::{Dependency, Value};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::watcher::Update;
pub use client::Vault;
use client::VaultError;
use lease::Lease;
pub use settings::VaultSettings;

impl Vault {
    /// Reports the value of a Vault dependency and each change, until the retries are exhausted.
    pub(crate) async fn watch_secret(self: Arc<Self>, dependency: Arc<Dependency>, updates: mpsc::Sender<Update>) {
        let Dependency::Vault(query) = &*dependency else { return };
        let (mut new_tokens, mut failures, mut is_first) = (self.new_tokens.subscribe(), 0, true);
        loop {
            new_tokens.mark_unchanged();
            let (update, lease) = match self.fetch(query, is_first).await {
                Ok((value, lease)) => {
                    (failures, is_first) = (0, false);
                    (Update::Known(Arc::clone(&dependency), value), lease)
                }
                Err(error) => {
                    failures += 1;
                    let (dependency, reason) = (Arc::clone(&dependency), error.to_string().into());
                    let Some(wait) = self.settings.retry.delay_after_failures(failures) else {
                        // The runner may have stopped already.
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

    async fn fetch(&self, query: &VaultQuery, is_first: bool) -> Result<(Value, Lease), VaultError> {
        let missing = || VaultError::Other(format!("no secret exists at {}", query.path));
        match &query.operation {
            Operation::Read | Operation::Write => {
                let response = self.query(query).await?.ok_or_else(missing)?;
                let lease = Lease::from_response(&response, query.operation == Operation::Write, &self.settings);
                Ok((vault::secret_value(&response), lease))
            }
            Operation::List => {
                let response = self.query(query).await?.unwrap_or_default();
                Ok((vault::secret_names_value(&response), Lease::Fixed(self.settings.default_lease_duration)))
            }
            Operation::Certificate { destination } => {
                if is_first
                    && let Some(reused) = certificate::read_reusable_certificate(destination, &self.settings).await
                {
                    return Ok(reused);
                }
                certificate::parse_issued_certificate(&self.query(query).await?.ok_or_else(missing)?, &self.settings)
            }
        }
    }
}
