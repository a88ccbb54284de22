//! Performs writes on behalf of a request. Each write is authorized by [`agent_core::acl::effect`] and then proposed.

use agent_cluster::ServerError;
use agent_cluster::leader::propose::propose_checked;
use agent_core::acl::effect::WriteAuthorizer;
use agent_core::acl::{Access, Resource};
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Reply, State};
use agent_http::message::{ApiError, Request};

use super::ServerApi;

impl ServerApi {
    /// Proposes a change of keys, sessions or the catalog, if the request's token is authorized to make that change.
    ///
    /// # Errors
    /// Returns 403 if the token is not authorized. Also returns any error from [`ServerApi::write`].
    pub async fn authorize_and_write(&self, request: &Request, command: Command) -> Result<Reply, ApiError> {
        let written = self
            .write_if_authorized(request, command, |writer, state, command| writer.authorize_command(state, command));
        written.await?.map_err(|missing| request.authorizer.denial(&missing))
    }

    /// Proposes a command if `authorize` accepts it. The decision still holds when the command is applied, even if a
    /// concurrent write registers the same service or check. The inner error is that of `authorize`.
    pub(crate) async fn write_if_authorized<E>(
        &self,
        request: &Request,
        command: Command,
        authorize: impl Fn(WriteAuthorizer<'_>, &State, &Command) -> Result<(), E>,
    ) -> Result<Result<Reply, E>, ApiError> {
        if let Some(token) = request.permissions_to_enforce()? {
            let check = |state: &State, _| authorize(WriteAuthorizer::new(&token.rights), state, &command);
            let depends_on_owners =
                matches!(command, Command::Register(_) | Command::Deregister { .. } | Command::Txn(_))
                    && !(token.rights.allows_all_names(Access::Write, |name| Resource::Service(name))
                        && token.rights.allows_all_names(Access::Write, |name| Resource::Node(name)));
            if depends_on_owners {
                return match Box::pin(propose_checked(
                    &self.consensus,
                    &self.levels,
                    &self.metrics,
                    &self.store,
                    &command,
                    check,
                ))
                .await?
                {
                    Ok(Reply::Refused(refusal)) => Err(ServerError::Refused(refusal).into()),
                    outcome => Ok(outcome),
                };
            }
            if let Err(denial) = self.store.read(|state| check(state, 0)) {
                return Ok(Err(denial));
            }
        }
        Ok(Ok(self.write(command).await?.reply))
    }
}

/// Computes a change from the current state and writes it. After a concurrent write, computes the change again.
pub(crate) async fn update_documents_with_retry<Ops: IntoIterator<Item = DocumentOp>>(
    api: &ServerApi,
    change: impl Fn(&State) -> Result<Ops, ApiError>,
) -> Result<(), ApiError> {
    api.server().barrier().await?;
    loop {
        let ops: Vec<DocumentOp> = api.store.read(&change)?.into_iter().collect();
        if ops.is_empty() || api.server().write_documents(ops).await? {
            return Ok(());
        }
    }
}
