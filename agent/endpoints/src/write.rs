//! Performs writes on behalf of a request. Each write is authorized by [`agent_core::acl::effect`] and then proposed.

use agent_core::acl::effect::WriteAuthorizer;
use agent_core::state::{ApplyResult, Command};
use agent_http::message::{ApiError, Request};

use super::ServerApi;
use super::read::{Consistency, barrier};

impl ServerApi {
    /// Proposes a change of keys, sessions or the catalog, if the request's token is authorized to make that change.
    ///
    /// # Errors
    /// Returns 403 if the token is not authorized. Also returns any error from [`ServerApi::write`].
    pub async fn authorize_and_write(&self, request: &Request, command: Command) -> Result<ApplyResult, ApiError> {
        if let Some(token) = request.permissions_to_enforce()? {
            // Catch up before authorizing, because a lagging follower may not know the current owner of a record. KV
            // commands skip this step, because keys have no owner.
            if !matches!(command, Command::Kv(_)) {
                Box::pin(barrier(self, Consistency::Default)).await?;
            }
            let decision =
                self.store.read(|state| WriteAuthorizer::new(&token.rights).authorize_command(state, &command));
            decision.map_err(|_| ApiError::denied())?;
        }
        self.write(command).await
    }
}
