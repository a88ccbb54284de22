//! Watches a proxy's leaf certificate, the CA roots and the TLS policy.

use std::sync::Arc;

use agent_api::call::{Call, Caller, list, text};
use agent_compat::go::escape_path;
use agent_core::mesh::proxy_policy::TlsPolicy;
use agent_tls::mesh::MeshTls;
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::elsewhere::FarRoots;
use super::question::Question;

/// What a proxy proves. Cheap to clone.
#[derive(Clone)]
pub(super) struct Identity {
    own: watch::Receiver<Option<Result<Arc<MeshTls>, String>>>,
    far: Arc<FarRoots>,
}

impl Identity {
    /// Asks for it from now on.
    pub(super) fn follow(tasks: &mut JoinSet<()>, api: Arc<dyn Caller>, service: &str) -> Identity {
        let (told, heard) = watch::channel(None);
        let leaf = Question::new(Call::new("GET", format!("/v1/agent/connect/ca/leaf/{}", escape_path(service))));
        let roots = Question::new(Call::new("GET", "/v1/agent/connect/ca/roots"));
        let far = Arc::new(FarRoots::new(Arc::clone(&api)));
        tasks.spawn(follow(api, leaf, roots, told));
        Identity { own: heard, far }
    }

    /// What holds now; waits for the first.
    pub(super) async fn now(&self) -> Result<Arc<MeshTls>, String> {
        let mut heard = self.own.clone();
        let found = heard.wait_for(Option::is_some).await.map_err(|_| "the proxy is stopping".to_owned())?;
        found.clone().ok_or_else(|| "the proxy has no leaf certificate".to_owned())?
    }

    /// The names that the other side's certificate is valid for, wherever it is, and its peer; empty for a service of this cluster.
    pub(super) async fn names(
        &self,
        tls: &MeshTls,
        chain: &[CertificateDer<'_>],
    ) -> Result<(Vec<String>, String), String> {
        self.far.names(tls, chain).await
    }
}

async fn follow(
    api: Arc<dyn Caller>,
    mut leaves: Question,
    mut roots: Question,
    told: watch::Sender<Option<Result<Arc<MeshTls>, String>>>,
) {
    let mut entries = Question::entry("mesh", "global");
    let (mut leaf, mut trusted, mut mesh) = tokio::join!(leaves.next(&*api), roots.next(&*api), entries.next(&*api));
    loop {
        // The previous configuration is not a fallback: it may allow what the `mesh` entry now forbids.
        let current = tls(&leaf, &trusted, &mesh).map(Arc::new);
        if let Err(error) = &current {
            tracing::error!(%error, "the proxy rejects new connections: its certificate or the mesh entry is unusable");
        }
        told.send_replace(Some(current));
        tokio::select! {
            biased;
            next = entries.next(&*api) => mesh = next,
            next = roots.next(&*api) => trusted = next,
            next = leaves.next(&*api) => leaf = next,
        }
    }
}

fn tls(leaf: &Value, roots: &Value, mesh: &Value) -> Result<MeshTls, String> {
    let policy = TlsPolicy::read(&mesh["TLS"])?;
    let roots: Vec<String> = list(&roots["Roots"]).iter().map(|root| text(root, "RootCert")).collect();
    MeshTls::new(&text(leaf, "CertPEM"), &text(leaf, "PrivateKeyPEM"), roots.iter().map(String::as_str), &policy)
}
