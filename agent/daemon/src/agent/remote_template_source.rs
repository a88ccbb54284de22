//! Another agent, which the `consul` block names, as the data source of this agent's templates.
//!
//! Requests carry only the block's token, or a template's own. Neither this agent's tokens nor the `CONSUL_*` variables
//! of its process are used, because they belong to another cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{ChangeStreams, Client, Config, HttpTransport};
use agent_runtime::task::spawn_blocking;
use agent_template::{DataSource, RemoteDataSource, Settings};

const IDENTITY_TIMEOUT: Duration = Duration::from_secs(30);

/// The agent at `consul.address`.
pub(super) struct OtherAgent {
    shared: RemoteDataSource,
    /// The sources of the templates that have their own token.
    by_token: BTreeMap<String, Arc<RemoteDataSource>>,
}

impl OtherAgent {
    /// Reads the token and certificate files. Opens no connection yet.
    pub(super) async fn prepare(settings: &Settings) -> Result<OtherAgent, String> {
        let consul = settings.consul.clone();
        let config = spawn_blocking(move || agent_cli::build_client_config(&consul, &|_| None));
        let config = config.await.map_err(|error| error.to_string())??;
        let mut by_token = BTreeMap::new();
        for token in settings.templates.iter().map(|template| &template.token.0).filter(|token| !token.is_empty()) {
            if !by_token.contains_key(token) {
                let source = open(Config { token: token.clone(), ..config.clone() }).await?;
                by_token.insert(token.clone(), Arc::new(source));
            }
        }
        Ok(OtherAgent { shared: open(config).await?, by_token })
    }

    /// Returns the agent's datacenter and node name; `None` if the token may not read them.
    pub(super) async fn datacenter_and_node_name(&self) -> Result<Option<(String, String)>, String> {
        match tokio::time::timeout(IDENTITY_TIMEOUT, self.shared.client.agent().info()).await {
            Ok(Ok(info)) => Ok(Some((info.datacenter, info.node_name))),
            Ok(Err(error)) if matches!(error.status(), Some(403 | 404)) => Ok(None),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the agent does not respond".to_owned()),
        }
    }
}

async fn open(config: Config) -> Result<RemoteDataSource, String> {
    let transport = HttpTransport::new(config).await?;
    let client = Client::new(transport.clone().with_connection_reuse());
    Ok(RemoteDataSource { client, streams: ChangeStreams::new(transport) })
}

impl DataSource for OtherAgent {
    fn client(&self) -> Client {
        self.shared.client()
    }

    fn with_token(&self, token: &str) -> Option<Arc<dyn DataSource>> {
        self.by_token.get(token).map(|source| Arc::clone(source) as _)
    }

    fn streams(&self) -> Option<Arc<ChangeStreams>> {
        self.shared.streams()
    }
}
