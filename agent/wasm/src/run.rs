//! One plugin run: a new wasmtime `Store` with the plugin's grants and its limits on CPU time, wall time and memory.
//!
//! A run is a future. Its CPU time is measured only while the future is being polled, so waiting and other tasks are
//! not counted. The CPU limit is checked after each poll, and periodically (at each epoch tick) while the guest
//! executes.

use crate::capability::Capabilities;
use crate::catalog::Catalog;
use crate::command::Invocation;
use crate::engine::Ticker;
use crate::error::is_out_of_memory;
use crate::failure::{Denials, Failure, FailureKind};
use crate::host::HostState;
use crate::http::HttpClient;
use crate::limits::MemoryMeter;
use crate::quotas::SocketQuotas;
use crate::responder::ResponderHooks;
use crate::run_log::{GuestOutput, RunLog, sanitize_line};
use crate::sockets::ResolvedNames;
use crate::state::RunState;
use crate::{Grants, Limits, ResourceUsage, RunReport};
use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_runtime::crash_guard;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use wasmtime::component::ResourceTable;
use wasmtime::{Engine, FrameInfo, Store, Trap, UpdateDeadline, WasmBacktrace};
use wasmtime_wasi::p2::pipe::MemoryInputPipe;
use wasmtime_wasi::{I32Exit, WasiCtx};
use wasmtime_wasi_http::WasiHttpCtx;

/// The maximum number of host resources (streams, sockets, files, pollables) that a run can hold at once.
const HOST_RESOURCES_MAX: usize = 1024;
/// The base limit on the bytes that one call can pass from guest to host. `limits.files` is added to this value, to
/// leave space for a renderer's files.
const HOSTCALL_BYTES_MAX: u64 = 8 << 20;
/// The maximum number of random bytes per call.
const RANDOM_BYTES_MAX: u64 = 1 << 20;
/// The backoff between retries after the system has denied memory.
pub(crate) const OUT_OF_MEMORY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The parameters of a run.
pub(crate) struct RunParams<'a> {
    pub(crate) shared: &'a Arc<HostState>,
    pub(crate) engine: &'a Engine,
    pub(crate) digest: Digest,
    pub(crate) plugin: Arc<str>,
    pub(crate) subject: &'a str,
    pub(crate) grants: &'a Grants,
    pub(crate) limits: &'a Limits,
    pub(crate) catalog: Option<Arc<dyn Catalog>>,
    pub(crate) command: Option<Arc<Invocation>>,
    /// The memory that a new instance of the plugin uses.
    pub(crate) initial_bytes: u64,
}

/// A prepared run. Call the guest with its store inside [`CpuClock::run_within_limits`], then call
/// [`PluginRun::finish`].
pub(crate) struct PluginRun {
    pub(crate) store: Store<RunState>,
    pub(crate) clock: Arc<CpuClock>,
    limits: Limits,
    started: Instant,
    denials: Arc<Denials>,
    lines: Arc<RunLog>,
}

/// The limit that interrupted a run.
pub(crate) enum Interruption {
    Cpu,
    Wall,
}

impl PluginRun {
    pub(crate) async fn prepare(start: RunParams<'_>) -> PluginRun {
        let RunParams { shared, engine, digest, plugin, subject, grants, limits, catalog, command, initial_bytes } =
            start;
        let denials = Arc::new(Denials::default());
        let job = format!("{plugin}/{subject}");
        let capabilities = Capabilities::new(job.as_str().into());
        let limits = &limits.for_run(engine, command.is_some());
        let meter =
            MemoryMeter::acquire(shared.budget.clone(), denials.clone(), job, initial_bytes, limits.memory_bytes).await;
        let started = Instant::now();
        let opened = SocketQuotas::new(limits.sockets);
        let grants = Arc::new(grants.clone());
        let lines = RunLog::new(shared.settings.log.clone(), plugin, subject);
        let names = Arc::new(ResolvedNames::default());
        let wasi = build_wasi_context(&grants, &names, &denials, &lines, command.as_deref());
        let mut table = ResourceTable::new();
        table.set_max_capacity(HOST_RESOURCES_MAX);
        let lookup = shared.settings.lookup.clone();
        let tls = shared.tls.clone();
        let requests = HttpClient {
            grants: grants.clone(),
            denials: denials.clone(),
            opened: opened.clone(),
            lookup: lookup.clone(),
            tls,
            proxy: shared.proxy.clone(),
        };
        let state = RunState {
            wasi,
            table,
            http: WasiHttpCtx::new(),
            requests,
            responder: shared.responder.get().cloned().map(ResponderHooks),
            meter,
            denials: denials.clone(),
            opened,
            grants,
            lookup,
            names,
            capabilities,
            lines: lines.clone(),
            catalog,
            command,
            reads: BTreeSet::new(),
            file_streams: Default::default(),
            descriptors: Default::default(),
        };
        let clock = Arc::new(CpuClock::new(digest, limits.cpu));
        let store = create_store(engine, state, limits, &clock);
        PluginRun { store, clock, limits: limits.clone(), started, denials, lines }
    }

    /// Returns a future that ends a slow check whose memory other runs need. The check is then retried.
    pub(crate) fn eviction(&self) -> impl Future<Output = Interruption> + use<> {
        let eviction = self.store.data().meter.permit.eviction();
        let denials = Arc::clone(&self.denials);
        async move {
            eviction.await;
            denials.set_starved_of_memory(true);
            Interruption::Wall
        }
    }

    /// Records that a check has failed, so that its next run leaves memory to the others if it was also slow.
    pub(crate) fn record_failed_check(&mut self) {
        self.store.data_mut().meter.permit.record_failure();
    }

    /// Prevents this run from being retried for lack of memory. Call this once the run has done something that must not
    /// be repeated, such as delivering a notification.
    pub(crate) fn prevent_retry(&self) {
        self.denials.set_starved_of_memory(false);
    }

    pub(crate) fn is_starved_of_memory(&self) -> bool {
        self.denials.is_starved_of_memory()
    }

    /// Releases the run's resources and returns its report.
    pub(crate) fn finish<T>(self, ended: Result<wasmtime::Result<T>, Interruption>) -> RunReport<Result<T, Failure>> {
        let PluginRun { store, clock, limits, started, denials, lines } = self;
        let state = store.into_data();
        let memory_bytes_peak = state.meter.peak_memory_bytes();
        let reads = state.reads.iter().cloned().collect();
        let found = match (&ended, &state.command) {
            (Ok(Ok(_)), _) => Box::default(),
            (_, Some(command)) => command.findings(),
            (_, None) => state.capabilities.findings.text(limits.output_bytes),
        };
        let backtrace = if let Ok(Err(error)) = &ended { function_names(error) } else { Box::default() };
        // Dropping the state flushes the guest's unterminated output to the log, and frees the guest's memory.
        drop(state);
        let denied = denials.denial_messages();
        let kind = match ended {
            // If an allocation failed because memory was temporarily unavailable, the run is retried (the first two
            // arms). Discard its result even if the plugin returned normally, because the failed allocation may have
            // affected that result.
            _ if denials.is_starved_of_memory() && denials.is_system_out_of_memory() => {
                Err(FailureKind::NoSystemMemory)
            }
            _ if denials.is_starved_of_memory() => Err(FailureKind::Starved),
            Ok(Err(error)) if is_out_of_memory(&error) => Err(FailureKind::NoSystemMemory),
            _ if let Some(clause) = denials.unavailable_path() => Err(FailureKind::PathUnavailable(clause)),
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(classify_engine_error(&error, &limits, &denials, &lines)),
            Err(Interruption::Cpu) => Err(FailureKind::OutOfCpu(limits.cpu)),
            Err(Interruption::Wall) => Err(FailureKind::TimedOut(limits.wall)),
        };
        let usage = ResourceUsage {
            cpu: clock.used(),
            wall: started.elapsed(),
            memory_bytes_peak,
            log_lines_dropped: lines.report_dropped_lines(),
        };
        let result = kind.map_err(|kind| Failure { kind, denied: denied.clone(), found, backtrace });
        RunReport { result, usage, reads, denied }
    }
}

/// Retries a run until it gets the memory that it needs.
///
/// A run can fail because other runs are using the shared memory budget. The retry then waits until it can reserve
/// twice as much as the failed run needed.
///
/// A run can also fail because the operating system denies the memory. The retry then follows after a delay, which
/// doubles each time.
pub(crate) async fn retry_until_memory_is_available<T, F>(
    shared: &HostState,
    run: impl Fn() -> F,
) -> RunReport<Result<T, Failure>>
where
    F: Future<Output = RunReport<Result<T, Failure>>>,
{
    let mut backoff = OUT_OF_MEMORY_BACKOFF;
    loop {
        let report = run().await;
        match report.result {
            Err(Failure { kind: FailureKind::Starved, .. }) => {}
            Err(Failure { kind: FailureKind::NoSystemMemory, .. }) => {
                shared.budget.queue.delay_job(backoff.next_delay()).await;
            }
            _ => return report,
        }
    }
}

/// Waits for the end of a run, or for its [`PluginRun::eviction`].
pub(crate) async fn unless_evicted<T>(
    run: impl Future<Output = Result<T, Interruption>>,
    eviction: impl Future<Output = Interruption>,
) -> Result<T, Interruption> {
    tokio::select! {
        biased;
        ended = run => ended,
        interruption = eviction => Err(interruption),
    }
}

/// Returns the report of a run that failed to start.
pub(crate) fn report_for_failed_start<T>(failure: Failure) -> RunReport<Result<T, Failure>> {
    RunReport { result: Err(failure), usage: ResourceUsage::default(), reads: Vec::new(), denied: Vec::new() }
}

fn create_store(engine: &Engine, state: RunState, limits: &Limits, clock: &Arc<CpuClock>) -> Store<RunState> {
    let mut store = Store::new(engine, state);
    store.limiter(|state| &mut state.meter);
    let handed = usize::try_from(HOSTCALL_BYTES_MAX + limits.files_bytes).unwrap_or(usize::MAX);
    store.set_hostcall_fuel(handed);
    store.set_epoch_deadline(1);
    let clock = clock.clone();
    store.epoch_deadline_callback(move |_| match clock.is_limit_reached() {
        true => Ok(UpdateDeadline::Interrupt),
        false => Ok(UpdateDeadline::Yield(1)),
    });
    store
}

/// Builds a WASI context with only the granted capabilities.
fn build_wasi_context(
    grants: &Arc<Grants>,
    names: &Arc<ResolvedNames>,
    denials: &Arc<Denials>,
    lines: &Arc<RunLog>,
    command: Option<&Invocation>,
) -> WasiCtx {
    let mut wasi = WasiCtx::builder();
    wasi.max_random_size(RANDOM_BYTES_MAX);
    if let Some(command) = command {
        wasi.args(&command.args).stdin(MemoryInputPipe::new(command.stdin.clone()));
    }
    wasi.stdout(GuestOutput::new(lines.clone(), command.map(|command| command.stdout.clone())));
    wasi.stderr(GuestOutput::new(lines.clone(), command.map(|command| command.stderr.clone())));
    if !grants.network.is_empty() {
        let grants = grants.clone();
        let names = names.clone();
        let denials = denials.clone();
        wasi.allow_tcp(true).allow_udp(true).socket_addr_check(move |address, used| {
            let allowed = crate::sockets::is_socket_use_allowed(&grants, &names, &denials, address, used);
            Box::pin(std::future::ready(allowed))
        });
    }
    if let Some(offsets) = &*crate::time_zone::OFFSETS {
        wasi.env(crate::time_zone::VARIABLE, offsets);
    }
    for name in &grants.environment {
        if let Ok(value) = std::env::var(name) {
            wasi.env(name, value);
        }
    }
    wasi.build()
}

/// Returns the backtrace of a trap. A stripped plugin has only the numbers of its functions.
fn function_names(error: &wasmtime::Error) -> Box<[String]> {
    let name = |frame: &FrameInfo| match frame.func_name() {
        Some(name) => sanitize_line(&format!("{:#}", rustc_demangle::demangle(&sanitize_line(name)))),
        None => format!("function {}", frame.func_index()),
    };
    error.downcast_ref().into_iter().flat_map(WasmBacktrace::frames).map(name).collect()
}

/// Classifies an engine error.
fn classify_engine_error(error: &wasmtime::Error, limits: &Limits, denials: &Denials, lines: &RunLog) -> FailureKind {
    let trap = error.downcast_ref::<Trap>();
    if trap == Some(&Trap::Interrupt) {
        return FailureKind::OutOfCpu(limits.cpu);
    }
    if let Some(failure) = denials.exceeded_memory() {
        return failure;
    }
    let text = error.root_cause().to_string();
    // wasmtime does not export the type of the error for a host call with too much data, so match the error's message.
    // A test of the plugin host fails if that message changes.
    if text.contains("fuel allocated for hostcalls") {
        let max = crate::failure::format_size(HOSTCALL_BYTES_MAX + limits.files_bytes);
        return FailureKind::InvalidResult(format!("the plugin passed more than {max} to the agent in one call"));
    }
    let what = match (trap, error.downcast_ref::<I32Exit>()) {
        (Some(Trap::StackOverflow), _) => "stack overflow (possibly infinite recursion)".to_owned(),
        // Guests keep most of their stack in linear memory, so a stack overflow can show up as an out-of-bounds access.
        (Some(Trap::MemoryOutOfBounds), _) => {
            "out-of-bounds memory access (a bug in the plugin, or infinite recursion)".to_owned()
        }
        (Some(Trap::UnreachableCodeReached), _) => "aborted (possibly a panic)".to_owned(),
        (_, Some(I32Exit(code))) => format!("exited with code {code} instead of returning a result"),
        (Some(trap), None) => trap.to_string(),
        (None, None) => text,
    };
    let printed = lines.recent_output_lines();
    FailureKind::Trapped(match printed.as_slice() {
        [] => what,
        printed => format!("{what}; last output: {}", printed.join(" | ")),
    })
}

/// The CPU time of one run, in nanoseconds.
pub(crate) struct CpuClock {
    /// The digest of the running plugin file.
    digest: Digest,
    max: u64,
    spent: AtomicU64,
    /// The thread's CPU time at the start of the current poll.
    since: AtomicU64,
}

impl CpuClock {
    fn new(digest: Digest, max: Duration) -> CpuClock {
        let max = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        CpuClock { digest, max, spent: AtomicU64::new(0), since: AtomicU64::new(0) }
    }

    /// Runs a future until it completes or exceeds its CPU or wall time limit.
    pub(crate) async fn run_within_limits<T>(
        self: Arc<Self>,
        ticker: &Ticker,
        wall: Duration,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, Interruption> {
        let metered = MeteredFuture { clock: self, ticker, future: Box::pin(future) };
        tokio::time::timeout(wall, metered).await.unwrap_or(Err(Interruption::Wall))
    }

    fn used(&self) -> Duration {
        Duration::from_nanos(self.spent.load(Ordering::Relaxed))
    }

    /// Returns whether the CPU time limit is reached. The result includes the CPU time of the current poll, so call
    /// this only from inside the run's future.
    fn is_limit_reached(&self) -> bool {
        let poll = thread_cpu_ns().saturating_sub(self.since.load(Ordering::Relaxed));
        self.spent.load(Ordering::Relaxed) + poll >= self.max
    }
}

fn thread_cpu_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

struct MeteredFuture<'a, F> {
    clock: Arc<CpuClock>,
    ticker: &'a Ticker,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for MeteredFuture<'_, F> {
    type Output = Result<F::Output, Interruption>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let _blamed = crash_guard::attribute_crashes_to(self.clock.digest);
        let begin = thread_cpu_ns();
        self.clock.since.store(begin, Ordering::Relaxed);
        let running = self.ticker.enter_guest();
        let polled = self.future.as_mut().poll(cx);
        drop(running);
        let took = thread_cpu_ns().saturating_sub(begin);
        let spent = self.clock.spent.fetch_add(took, Ordering::Relaxed) + took;
        match polled {
            Poll::Ready(value) => Poll::Ready(Ok(value)),
            Poll::Pending if spent >= self.clock.max => Poll::Ready(Err(Interruption::Cpu)),
            Poll::Pending => Poll::Pending,
        }
    }
}
