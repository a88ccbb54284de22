//! Inbound connections: authenticates the client with mTLS and checks intentions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_api::call::{Call, Caller, text};
use agent_core::mesh::authority::ServiceName;
use agent_runtime::accept;
use agent_runtime::dial::connect;
use agent_runtime::env::{Env, Listener, Stream};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;

use super::identity::Identity;
use super::limits::ConnectionLimits;
use super::question::Question;
use super::{DRAIN, HANDSHAKE_TIME, Inbound, ProxySpec, carry};

/// How long the service may take to accept a connection.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// For how long nobody asks again about the same service: peers may go without a change of entries.
const VERDICT_AGE_MAX: Duration = Duration::from_secs(5);

/// How long a server may take to say again what is known.
const PATIENCE: Duration = Duration::from_millis(500);

/// Verdicts that are remembered.
const VERDICTS_MAX: usize = 4_096;

/// Decides who is let in. Cheap to clone.
#[derive(Clone)]
pub(super) struct InboundAuthorizer {
    api: Arc<dyn Caller>,
    env: Env,
    identity: Identity,
    service: Arc<str>,
    /// How often somebody changed who may. With each change those who are in are looked at again.
    changed: watch::Receiver<u64>,
    /// What was last said of the service of each certificate. It counts until the next change while no server answers.
    verdicts: Arc<Mutex<BTreeMap<String, Verdict>>>,
}

/// Whether a service may come in.
#[derive(Clone, Copy)]
struct Verdict {
    /// After how many changes that was said.
    changes: u64,
    at: Instant,
    allowed: bool,
}

impl InboundAuthorizer {
    pub(super) fn new(
        tasks: &mut JoinSet<()>,
        api: Arc<dyn Caller>,
        env: Env,
        identity: Identity,
        what: &ProxySpec,
    ) -> InboundAuthorizer {
        let (tell, changed) = watch::channel(0);
        let call = Call::new("GET", "/v1/connect/intentions/match");
        let mut question =
            Question::new(call.with("by", "destination").with("name", what.service.as_str())).reporting_denial();
        let asked = Arc::clone(&api);
        tasks.spawn(async move {
            let mut before = None;
            loop {
                question.next(&*asked).await;
                if question.index() != before {
                    tell.send_modify(|changes| *changes += 1);
                    before = question.index();
                }
            }
        });
        let (service, verdicts) = (what.service.as_str().into(), Arc::default());
        InboundAuthorizer { api, env, identity, service, changed, verdicts }
    }

    /// Whether the service of a certificate may come in.
    async fn allows(&self, uri: &str, peer: &str) -> Result<bool, String> {
        let changes = *self.changed.borrow();
        let known = lock(&self.verdicts).get(uri).copied().filter(|known| known.changes == changes);
        if let Some(Verdict { allowed, .. }) = known.filter(|known| known.at.elapsed() < VERDICT_AGE_MAX) {
            return Ok(allowed);
        }
        let allowed = match known {
            // A server that is away is not waited for.
            Some(known) => {
                timeout(PATIENCE, self.ask(uri, peer)).await.ok().and_then(Result::ok).unwrap_or(known.allowed)
            }
            None => self.ask(uri, peer).await?,
        };
        let mut verdicts = lock(&self.verdicts);
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }
        verdicts.insert(uri.to_owned(), Verdict { changes, at: Instant::now(), allowed });
        Ok(allowed)
    }

    async fn ask(&self, uri: &str, peer: &str) -> Result<bool, String> {
        let body = json!({"Target": &*self.service, "ClientCertURI": uri, "Peer": peer});
        let call = Call::new("POST", "/v1/agent/connect/authorize").body(body.to_string().into_bytes());
        let answer = self.api.call(call).await?;
        if answer.status == 403 {
            // Not an outage: a cached decision would outlive every later deny intention.
            tracing::warn!(
                service = &*self.service,
                "connection rejected: the proxy's token is deleted or lacks service:write"
            );
            return Ok(false);
        }
        let verdict: Value = answer.ok()?.json()?;
        if verdict["Authorized"] != true {
            tracing::info!(
                service = &*self.service,
                from = uri,
                reason = text(&verdict, "Reason"),
                "Connection refused"
            );
        }
        Ok(verdict["Authorized"] == true)
    }

    /// Ends when the service of a certificate may not be here any more.
    async fn until_refused(&self, uri: &str, peer: &str) {
        let mut changed = self.changed.clone();
        changed.mark_unchanged();
        loop {
            if changed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            // An agent that does not answer ends no connection.
            if self.allows(uri, peer).await == Ok(false) {
                return;
            }
        }
    }
}

/// Each change of them is complete in itself, so a panic elsewhere leaves them usable.
fn lock<T>(verdicts: &Mutex<T>) -> MutexGuard<'_, T> {
    verdicts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes connections for as long as it is polled.
pub(super) async fn serve(
    listener: Box<dyn Listener>,
    lets_in: InboundAuthorizer,
    inbound: Inbound,
    mut limits: ConnectionLimits,
) {
    if !limits.loaded().await {
        return;
    }
    let admit = |open: &mut JoinSet<()>, stream: Box<dyn Stream>, _| {
        let limit = limits.inbound(&inbound);
        if open.len() >= limit {
            tracing::warn!(service = &*lets_in.service, limit, "connection rejected: the proxy is at its limit");
            return;
        }
        let (lets_in, local) = (lets_in.clone(), inbound.local.clone());
        open.spawn(async move {
            if let Err(error) = connection(&lets_in, stream, &local).await {
                tracing::debug!(service = &*lets_in.service, error, "inbound proxy connection failed");
            }
        });
    };
    accept::connections(listener, "an inbound proxy connection", admit, std::future::pending(), DRAIN).await;
}

async fn connection(lets_in: &InboundAuthorizer, stream: Box<dyn Stream>, local: &str) -> Result<(), String> {
    let tls = lets_in.identity.now().await?;
    let shaken = timeout(HANDSHAKE_TIME, TlsAcceptor::from(Arc::clone(&tls.incoming)).accept(stream)).await;
    let secured = shaken.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
    let (names, peer) =
        lets_in.identity.names(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
    let uri = names
        .iter()
        .find(|name| ServiceName::parse(name).is_some())
        .ok_or("the client certificate has no service identity")?;
    if !lets_in.allows(uri, &peer).await? {
        return Ok(());
    }
    let service = connect(&lets_in.env, local, CONNECT_TIME).await?;
    tokio::select! {
        biased;
        () = carry(secured, service) => {}
        () = lets_in.until_refused(uri, &peer) => {}
    }
    Ok(())
}
