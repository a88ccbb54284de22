//! Tests the event loop with an in-memory catalog and a fake prober.

use std::sync::atomic::{AtomicU32, Ordering};

use agent_core::state::tables::{Index, Node, Service, State, Status};
use agent_core::state::{Command, Proposal, apply};
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec, ServiceSpec};
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_node_rules::local::{DefinitionSource, SyncResult};
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;

use super::*;

#[derive(Default)]
struct MemoryCatalog {
    state: watch::Sender<State>,
    /// The number of times that the servers have been replaced. See `simulate_new_servers`.
    replaced: watch::Sender<u64>,
}

impl MemoryCatalog {
    /// Replaces the servers with new ones that have an empty catalog.
    fn simulate_new_servers(&self) {
        self.state.send_replace(State::default());
        self.replaced.send_modify(|count| *count += 1);
    }

    fn status(&self, check: &str) -> Option<Status> {
        self.state.borrow().checks.get(&("n1".to_owned(), check.to_owned())).map(|check| check.status)
    }
}

impl Catalog for MemoryCatalog {
    fn write<'a>(&'a self, command: Command, _: &'a str) -> BoxFuture<'a, SyncResult> {
        let mut reply = None;
        self.state.send_modify(|state| {
            let index = state.index + 1;
            reply = Some(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply);
        });
        Box::pin(async move { agent_cluster::catalog::to_sync_result(reply.ok_or(WriteError::NoLeader)) })
    }

    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>> {
        Box::pin(async move {
            let mut changes = self.state.subscribe();
            let state = changes.wait_for(|state| state.node(name).index > past).await;
            let state = state.map_err(|_| ReadError::NoLeader)?;
            Ok((state.node(name).index, CatalogNodeRecords::of(&state, name)))
        })
    }

    fn members(&self) -> usize {
        self.state.borrow().nodes.len()
    }

    fn wait_for_new_server<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut replaced = self.replaced.subscribe();
            let changed = replaced.wait_for(|count| *count + 1 != *seen).await.map(|count| *count + 1);
            *seen = changed.expect("the test has the sender");
        })
    }
}

/// A prober that panics on its first run and passes on every later run.
#[derive(Default)]
struct PanicOnceProber {
    runs: AtomicU32,
}

impl Prober for PanicOnceProber {
    fn probe<'a>(&'a self, _spec: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        Box::pin(async move {
            assert!(self.runs.fetch_add(1, Ordering::Relaxed) > 0, "clumsy");
            CheckOutcome::new(Status::Passing, "fine".into())
        })
    }
}

fn deps(catalog: &Arc<MemoryCatalog>, persist: Option<RecordStore>, config: Definitions) -> SyncDependencies {
    let node = Node { id: "id-1".into(), name: "n1".into(), address: "10.0.0.1".into(), ..Node::default() };
    let catalog = catalog.clone();
    let prober = Arc::new(PanicOnceProber::default());
    SyncDependencies { env: Env::real(), catalog, prober, persist, settings: Settings::new(node, 1), config }
}

async fn start_with_empty_catalog(persist: Option<RecordStore>) -> (LocalHandle, JoinHandle<()>, Arc<MemoryCatalog>) {
    let catalog = Arc::new(MemoryCatalog::default());
    let started = start(deps(&catalog, persist, Definitions::default())).await;
    let (handle, task) = started.expect("no file defines anything");
    (handle, task, catalog)
}

fn web_service_registration() -> Input {
    let kind = CheckKind::Udp { address: "a:1".into() };
    let service = Service { id: "web".into(), name: "web".into(), ..Service::default() };
    let checks = vec![CheckSpec { interval_ms: 10_000, ..CheckSpec::new("c", kind) }];
    let spec = Box::new(ServiceSpec::new(service, checks));
    Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false }
}

async fn wait_for_check_result(handle: &LocalHandle, wanted: (Status, &str)) {
    let mut view = handle.view();
    while view.checks.get("c").is_none_or(|c| (c.check.status, c.check.output.as_str()) != wanted) {
        view = handle.wait_for_view_change(view.version).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_panic_makes_the_check_critical_but_does_not_stop_later_probes() {
    let (handle, _task, catalog) = start_with_empty_catalog(None).await;
    assert_eq!(handle.send(web_service_registration()).await, Ok(()));
    let defect = "could not run the check because of a bug in the agent; the service's health is unknown";
    wait_for_check_result(&handle, (Status::Critical, defect)).await;
    wait_for_check_result(&handle, (Status::Passing, "fine")).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let check = catalog.state.borrow().checks.find("n1", "c").unwrap().clone();
    assert_eq!((check.status, check.service_name.as_str()), (Status::Passing, "web"));
}

#[tokio::test(start_paused = true)]
async fn lost_catalog_records_are_restored_within_seconds() {
    let (handle, _task, catalog) = start_with_empty_catalog(None).await;
    assert_eq!(handle.send(web_service_registration()).await, Ok(()));
    wait_for_check_result(&handle, (Status::Passing, "fine")).await;
    let node = || Command::Deregister { node: "n1".into(), service_id: None, check_id: None };
    let losses: [&dyn Fn(); 2] = [&|| drop(catalog.write(node(), "")), &|| catalog.simulate_new_servers()];
    for lose in losses {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(catalog.status("c"), Some(Status::Passing));
        lose();
        assert_eq!(catalog.status("c"), None);
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(catalog.status("c"), Some(Status::Passing));
    }
}

#[tokio::test]
async fn api_registrations_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let persist = || Some(RecordStore::new(folder.path()));
    let (handle, task, _catalog) = start_with_empty_catalog(persist()).await;
    handle.send(web_service_registration()).await.unwrap();
    drop(handle);
    task.await.unwrap();

    let (handle, _task, _catalog) = start_with_empty_catalog(persist()).await;
    let view = handle.wait_for_view_change(0).await;

    assert_eq!(view.services["web"].source, DefinitionSource::Api);
    assert_eq!(view.checks["c"].check.service_id, "web");
}

#[tokio::test]
async fn a_registration_that_cannot_be_persisted_returns_an_error() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("services"), "in the way").unwrap();
    let (handle, _task, _catalog) = start_with_empty_catalog(Some(RecordStore::new(folder.path()))).await;
    let error = handle.send(web_service_registration()).await.unwrap_err();
    assert!(matches!(error, LocalStateError::NotPersisted(_)), "{error}");
    assert!(handle.view().services.contains_key("web"));
}

#[tokio::test]
async fn startup_fails_if_a_definition_in_the_config_is_rejected() {
    let kind = CheckKind::Ttl { ttl_ms: 1000 };
    let orphan = CheckSpec { name: "orphan".into(), service_id: "nope".into(), ..CheckSpec::new("o", kind) };
    let config = Definitions { services: Vec::new(), checks: vec![orphan] };
    let error = start(deps(&Arc::default(), None, config)).await.map(|_| ()).unwrap_err();
    assert_eq!(error.to_string(), "Failed to register check 'orphan': ServiceID \"nope\" does not exist");
}
