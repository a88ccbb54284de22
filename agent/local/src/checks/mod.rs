//! Health check probes, one file per kind. A probe runs once and returns an outcome.
//!
//! [`SystemProber`] implements [`Prober`] with real sockets and processes; the simulator has its own implementation. A
//! probe never returns an error: a failure is a critical outcome with Consul's message. Scheduling, thresholds and the
//! catalog are handled elsewhere.

mod dial;
mod docker;
mod grpc;
mod h2ping;
mod http;
mod script;
mod script_memory;
pub(crate) mod secrets;
mod tail;
mod tcp;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;
mod udp;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_node_rules::health::probe_budget::ProbeBudget;
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec};
use agent_node_rules::health::text::OUTPUT_BYTES_MAX;
use agent_node_rules::local::LocalView;
use agent_node_rules::secret::reference;
use agent_runtime::env::BoxFuture;

pub use self::script::HiddenHost;
use crate::plugin::{CheckRunParameters, PluginMetric, Plugins};

/// Runs checks.
pub trait Prober: Send + Sync {
    /// Runs `spec` once, within its timeout. Dropping the future cancels the run and anything it spawned.
    fn probe<'a>(&'a self, spec: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome>;

    /// Returns a variant of this prober that honors `enable_agent_tls_for_checks`, and so may present the agent's
    /// certificate. Returns `None` if this prober makes no TLS connections.
    ///
    /// Only health checks use the variant. Watch handlers also run through a prober, but they keep the original one, so
    /// they never present the certificate.
    fn with_agent_tls(&self, _: &Arc<agent_tls::AgentTls>) -> Option<Arc<dyn Prober>> {
        None
    }

    /// Returns the capacity for concurrent probes.
    fn budget(&self) -> ProbeBudget {
        ProbeBudget::default()
    }

    /// Lets the prober drop what it keeps for checks that are no longer in `view`.
    fn forget_removed_checks(&self, _view: &LocalView) {}

    /// Returns the latest metrics of the checks whose IDs satisfy `is_registered`.
    fn latest_metrics(&self, _is_registered: &dyn Fn(&str) -> bool) -> Vec<PluginMetric> {
        Vec::new()
    }
}

/// Runs checks with real sockets, processes and the agent's plugins.
#[derive(Clone, Default)]
pub struct SystemProber {
    tls: Arc<agent_tls::TlsConnector>,
    agent_tls: Option<Arc<agent_tls::AgentTls>>,
    plugins: Option<Arc<Plugins>>,
    /// The container engine's socket, if configured.
    engine: Option<PathBuf>,
    docker: Arc<docker::DockerProber>,
    budget: ProbeBudget,
    hidden_host: Option<HiddenHost>,
}

impl SystemProber {
    /// Creates a prober that uses `tls` for TLS connections.
    pub fn new(tls: agent_tls::TlsConnector) -> Self {
        SystemProber { tls: Arc::new(tls), ..SystemProber::default() }
    }

    /// Enables plugin checks, run by `plugins`.
    #[must_use]
    pub fn with_plugins(self, plugins: Arc<Plugins>) -> Self {
        SystemProber { plugins: Some(plugins), ..self }
    }

    /// Sets the capacity for concurrent probes.
    #[must_use]
    pub fn with_budget(self, budget: ProbeBudget) -> Self {
        SystemProber { budget, ..self }
    }

    /// Keeps script checks from passing while they cannot see the host.
    #[must_use]
    pub fn with_hidden_host(self, hidden_host: Option<HiddenHost>) -> Self {
        SystemProber { hidden_host, ..self }
    }

    async fn probe_script(
        &self,
        id: &str,
        args: &[String],
        timeout: Duration,
        output_bytes_max: usize,
    ) -> CheckOutcome {
        if let Some(HiddenHost { message, runs_scripts: false }) = &self.hidden_host {
            return critical_outcome(format!("the script did not run, because {message}"));
        }
        let ran = script::probe(args, timeout, output_bytes_max).await;
        let (mut outcome, values) = ran.unwrap_or_else(|output| (critical_outcome(output), Vec::new()));
        if let Some(plugins) = &self.plugins {
            plugins.record_perfdata(id, args, values);
        }
        if let Some(HiddenHost { message, .. }) = &self.hidden_host {
            outcome.status = outcome.status.max(Status::Warning);
            outcome.output = format!("this result may be wrong, because {message}\n{}", outcome.output);
        }
        outcome
    }

    /// Sets the container engine socket for Docker checks.
    #[must_use]
    pub fn with_container_engine_socket(self, engine: Option<PathBuf>) -> Self {
        SystemProber { engine, ..self }
    }
}

impl Prober for SystemProber {
    fn with_agent_tls(&self, tls: &Arc<agent_tls::AgentTls>) -> Option<Arc<dyn Prober>> {
        Some(Arc::new(SystemProber { agent_tls: Some(Arc::clone(tls)), ..self.clone() }))
    }

    fn budget(&self) -> ProbeBudget {
        self.budget
    }

    fn forget_removed_checks(&self, view: &LocalView) {
        if let Some(plugins) = &self.plugins {
            plugins.forget_removed_checks(view);
        }
    }

    fn latest_metrics(&self, is_registered: &dyn Fn(&str) -> bool) -> Vec<PluginMetric> {
        self.plugins.as_ref().map(|plugins| plugins.prune_and_list_metrics(is_registered)).unwrap_or_default()
    }

    fn probe<'a>(&'a self, spec: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        let timeout = timeout_of(spec);
        let output_bytes_max = if spec.output_bytes_max == 0 { OUTPUT_BYTES_MAX } else { spec.output_bytes_max };
        Box::pin(async move {
            let of_agent = self
                .agent_tls
                .as_ref()
                .filter(|_| !spec.permit.withholds_certificate)
                .and_then(|tls| tls.health_check_connector());
            let connector = of_agent.as_deref().unwrap_or(&self.tls);
            match &spec.kind {
                CheckKind::Http { .. } => {
                    probe_http(spec, connector, of_agent.is_some(), timeout, output_bytes_max).await
                }
                CheckKind::Tcp { address, use_tls, tls } => {
                    with_output_as_cause(tcp::probe(address, use_tls.then_some((connector, tls)), timeout).await)
                }
                CheckKind::Udp { address } => with_output_as_cause(udp::probe(address, timeout).await),
                CheckKind::Grpc { target, use_tls, tls } => {
                    with_output_as_cause(grpc::probe(target, use_tls.then_some((connector, tls)), timeout).await)
                }
                CheckKind::H2ping { address, use_tls, tls } => {
                    with_output_as_cause(h2ping::probe(address, use_tls.then_some((connector, tls)), timeout).await)
                }
                CheckKind::Script { args } => self.probe_script(&spec.id, args, timeout, output_bytes_max).await,
                CheckKind::Docker { container, args } => {
                    let command =
                        docker::Command { check: spec.id.clone(), container: container.clone(), args: args.clone() };
                    self.docker.probe(self.engine.clone(), &command, timeout, output_bytes_max).await
                }
                CheckKind::Plugin { .. } => match (&self.plugins, CheckRunParameters::from_spec(spec)) {
                    (Some(plugins), Some(run)) => plugins.probe(&run).await,
                    _ => critical_outcome(
                        "cannot run the plugin check: plugins are not available on this agent".to_owned(),
                    ),
                },
                CheckKind::Ttl { .. } | CheckKind::Alias { .. } | CheckKind::Fixed => critical_outcome(format!(
                    "internal error: the agent tried to run a {} check, but checks of this type have nothing to run",
                    spec.kind.as_str()
                )),
            }
        })
    }
}

/// Runs an HTTP check with its secrets filled in, and removes all credentials from the check's output.
async fn probe_http(
    spec: &CheckSpec,
    tls: &agent_tls::TlsConnector,
    uses_agent_tls: bool,
    timeout: Duration,
    output_bytes_max: usize,
) -> CheckOutcome {
    let (values, mut redactor) = match secrets::read_check_secrets(&spec.permit).await {
        Ok(secrets) => secrets,
        Err(error) => return critical_outcome(error),
    };
    let kind = reference::resolve_check_secrets(&spec.kind, &values);
    redactor.add_check_credentials(&kind);
    let CheckKind::Http { url, method, header, body, disable_redirects, tls: tls_options } = &kind else {
        unreachable!("resolving references keeps the type of a check")
    };
    let follow_redirects = !disable_redirects;
    let permit = &spec.permit;
    let redactor = &redactor;
    let request = http::Request {
        url,
        method,
        header,
        body,
        follow_redirects,
        tls_options,
        output_bytes_max,
        permit,
        redactor,
        uses_agent_tls,
    };
    let outcome = http::probe(&request, tls, timeout).await;
    CheckOutcome { output: redactor.apply(outcome.output), ..outcome }
}

/// Uses the whole output as the cause in the log. For probes whose output has only an address and an error.
fn with_output_as_cause(outcome: CheckOutcome) -> CheckOutcome {
    let cause = outcome.output.clone();
    outcome.with_loggable_cause(&cause)
}

/// Returns the check's timeout. The default is 30 seconds for scripts and 10 for other checks.
fn timeout_of(spec: &CheckSpec) -> Duration {
    match (spec.timeout_ms, &spec.kind) {
        (0, CheckKind::Script { .. } | CheckKind::Docker { .. }) => Duration::from_secs(30),
        (0, _) => Duration::from_secs(10),
        (ms, _) => Duration::from_millis(ms),
    }
}

fn passing_outcome(output: String) -> CheckOutcome {
    CheckOutcome::new(Status::Passing, output)
}

fn critical_outcome(output: String) -> CheckOutcome {
    CheckOutcome::new(Status::Critical, output)
}
