//! The wasmtime engine configuration and its epoch thread.
//!
//! All native-code runs of a host share one engine. A second engine for Pulley bytecode is created when a portable
//! plugin is loaded. While guests run, the epoch advances every [`EPOCH_TICK_INTERVAL`], which interrupts a guest in a
//! busy loop.

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use wasmtime::{Config, Engine, EngineWeak};

/// The epoch interval. It bounds how long a guest can hold a thread and how late a CPU limit is enforced.
const EPOCH_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// The stack size of a guest. wasmtime's default of 512 KiB is enough for CPython and SpiderMonkey, but leaves little
/// space for deep recursion in scripts. Stack pages use memory only once they are touched.
const GUEST_STACK_BYTES: usize = 1 << 20;

/// The additional stack space for host functions, which run on the guest's stack.
const HOST_STACK_BYTES: usize = 512 << 10;

/// The stack that is mapped for each run.
pub(crate) const RUN_STACK_BYTES: usize = GUEST_STACK_BYTES + HOST_STACK_BYTES;

/// The number of functions in the backtrace of a trap. A panic in Rust takes about ten of them.
const BACKTRACE_FRAMES_MAX: usize = 32;

/// The compilation target for portable plugins: Pulley, the bytecode of wasmtime's interpreter.
const PORTABLE_TARGET: &str = "pulley64";

/// Returns the engine configuration. It is recorded in every compiled file, and code compiled with another
/// configuration fails to load.
///
/// Linear memories reserve no extra address space and have no guard pages, so that thousands of instances work on hosts
/// with strict overcommit. This requires explicit bounds checks, but they cost less than the additional page tables
/// would. Backtraces have function names, but no line numbers.
pub(crate) fn config(target: Option<&str>) -> wasmtime::Result<Config> {
    let mut config = Config::new();
    config
        .epoch_interruption(true)
        .memory_reservation(0)
        .memory_reservation_for_growth(1 << 20)
        .memory_guard_size(0)
        .guard_before_linear_memory(false)
        .memory_init_cow(true)
        .max_wasm_stack(GUEST_STACK_BYTES)
        .async_stack_size(RUN_STACK_BYTES)
        .wasm_backtrace_max_frames(std::num::NonZero::new(BACKTRACE_FRAMES_MAX))
        .native_unwind_info(false)
        .generate_address_map(false);
    if let Some(target) = target {
        config.target(target)?;
    }
    Ok(config)
}

pub(crate) fn native_engine() -> wasmtime::Result<Engine> {
    Engine::new(&config(None)?)
}

pub(crate) fn portable_engine() -> wasmtime::Result<Engine> {
    Engine::new(&config(Some(PORTABLE_TARGET))?)
}

/// Returns the target triple to compile for.
#[cfg(feature = "compiler")]
pub(crate) fn target_triple(target: crate::CompileTarget) -> &'static str {
    match target {
        crate::CompileTarget::Aarch64 => "aarch64-unknown-linux-musl",
        crate::CompileTarget::X86_64 => "x86_64-unknown-linux-musl",
        crate::CompileTarget::Portable => PORTABLE_TARGET,
    }
}

/// A thread that advances wasmtime's epoch counter while guests are executing, so that they can be interrupted. The
/// thread exits when the `Ticker` is dropped.
///
/// The thread sleeps on a kernel timer, which is armed only while at least one guest is executing. A run that is
/// blocked, or that finishes within one tick, therefore does not wake the thread. This matters because on an idle
/// machine, waking a thread costs more than a short run.
pub(crate) struct Ticker(Arc<TickerState>);

struct TickerState {
    /// The number of executing guests. The timer is armed and disarmed under this lock, so the count and the timer stay
    /// consistent.
    running: Mutex<usize>,
    timer: OwnedFd,
    ended: AtomicBool,
    engines: Mutex<Vec<EngineWeak>>,
}

impl Ticker {
    pub(crate) fn start() -> io::Result<Ticker> {
        let ticks = Arc::new(TickerState {
            running: Mutex::new(0),
            timer: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
            ended: AtomicBool::new(false),
            engines: Mutex::new(Vec::new()),
        });
        let same = ticks.clone();
        let thread = std::thread::Builder::new().name("plugin-ticks".to_owned()).stack_size(64 << 10);
        thread.spawn(move || same.run_tick_loop())?;
        Ok(Ticker(ticks))
    }

    pub(crate) fn add_engine(&self, engine: &Engine) {
        self.0.engines.lock().push(engine.weak());
    }

    /// Marks a guest as executing until the returned guard is dropped.
    pub(crate) fn enter_guest(&self) -> GuestExecutionGuard<'_> {
        let mut running = self.0.running.lock();
        if *running == 0 {
            self.0.set_timer_interval(Some(EPOCH_TICK_INTERVAL));
        }
        *running += 1;
        GuestExecutionGuard(&self.0)
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::SeqCst);
        self.0.set_timer_interval(Some(Duration::from_nanos(1)));
    }
}

/// A guard that keeps the epoch timer armed while a guest is executing.
pub(crate) struct GuestExecutionGuard<'a>(&'a TickerState);

impl Drop for GuestExecutionGuard<'_> {
    fn drop(&mut self) {
        let mut running = self.0.running.lock();
        *running -= 1;
        if *running == 0 {
            self.0.set_timer_interval(None);
        }
    }
}

impl TickerState {
    /// Arms the timer with this interval, or disarms it for `None`. Pending expirations are discarded.
    fn set_timer_interval(&self, every: Option<Duration>) {
        let every = every.unwrap_or_default();
        let every = Timespec { tv_sec: every.as_secs() as i64, tv_nsec: every.subsec_nanos().into() };
        let times = Itimerspec { it_interval: every, it_value: every };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &times)
            .expect("setting a valid interval on an open timer cannot fail");
    }

    fn run_tick_loop(&self) {
        let mut passed = [0; 8];
        while !self.ended.load(Ordering::SeqCst) {
            match rustix::io::read(&self.timer, &mut passed) {
                Ok(_) => {}
                // Retry if a signal interrupted the read. Other errors should be impossible. If such an error does end
                // this thread, a guest's limits are still checked whenever the guest is polled.
                Err(Errno::INTR) => continue,
                Err(_) => return,
            }
            let engines = self.engines.lock();
            engines.iter().filter_map(EngineWeak::upgrade).for_each(|engine| engine.increment_epoch());
        }
    }
}
