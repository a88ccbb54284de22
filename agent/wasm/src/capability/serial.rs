//! Serial ports. Only one plugin run or process can use a bus at a time.
//!
//! Plugin runs in this process wait in one queue per device number, so two paths to one port share a queue. Other
//! processes are excluded with `flock`, which picocom, pyserial and libserialport also use.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::isolated;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::termios::{self, ControlModes, InputModes, OptionalActions, QueueSelector};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use wasmtime::component::Resource;

use super::channel::{Channel, Stream};
use super::device_queues::{DeviceGuard, DeviceQueues};
use super::{Reply, failure_at_path, with_timeout_ms};
use crate::bindings::device::Failure;
use crate::bindings::serial::{self, Parity, Settings};
use crate::state::RunState;

/// How often to check whether another process has released the port.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

static BUS_QUEUES: DeviceQueues<u64> = DeviceQueues::new();

impl serial::Host for RunState {
    async fn open(&mut self, path: String, settings: Settings, timeout_ms: u32) -> Reply<Resource<Channel>> {
        let opened = open(self, &path, settings, timeout_ms).await;
        self.register_resource(opened)
    }
}

async fn open(run: &mut RunState, path: &str, settings: Settings, timeout_ms: u32) -> Result<Channel, Failure> {
    let granted = run.granted_path(&run.grants.serial, "serial", path)?;
    let Settings { baud, data_bits, stop_bits, .. } = settings;
    if baud == 0 || !(5..=8).contains(&data_bits) || !(1..=2).contains(&stop_bits) {
        let message = "a serial port needs a baud rate above 0, 5 to 8 data bits, and 1 or 2 stop bits";
        return Err(Failure::Failed(message.to_owned()));
    }
    run.consume_socket_quota()?;
    let job = run.capabilities.job.clone();
    let opened = async {
        match Port::open(granted.clone(), settings, job).await {
            Ok(port) => Ok(port),
            Err(error) => Err(failure_at_path(format!("could not open {path}"), error, granted).await),
        }
    };
    match with_timeout_ms(timeout_ms, opened).await {
        Ok(port) => Ok(Channel(Stream::Serial(port))),
        Err(Failure::TimedOut) => Err(Failure::Failed(format!(
            "could not open {path} within {timeout_ms} ms: another check or process is using the port"
        ))),
        Err(failure) => Err(failure),
    }
}

/// An open port, with the guard for exclusive access to the bus. The field is `None` only while the port is being
/// dropped.
pub(super) struct Port(Option<(AsyncFd<OwnedFd>, DeviceGuard)>, PathBuf);

impl Port {
    async fn open(path: PathBuf, settings: Settings, job: Arc<str>) -> io::Result<Port> {
        let device = path.clone();
        let metadata = isolated::run(&path, move || device.metadata()).await??;
        if !metadata.file_type().is_char_device() {
            return Err(not_a_serial_port_error());
        }
        let mut turn = BUS_QUEUES.wait_for_turn(metadata.rdev(), job).await;
        loop {
            // Open the port on a blocking thread, because USB drivers block during the call. Move the bus lock (`turn`)
            // to that thread, so that it stays held even if this run is canceled. If the driver hangs, later runs then
            // wait for the lock instead of each blocking another thread.
            let device = path.clone();
            match isolated::run(&path, move || (open_and_lock(&device, settings), turn)).await? {
                #[expect(deprecated, reason = "sound for an OwnedFd, and the replacement is unsafe")]
                (Ok(Some(fd)), turn) => return Ok(Port(Some((AsyncFd::new(fd)?, turn)), path)),
                (Ok(None), returned) => turn = returned,
                (Err(error), _) => return Err(error),
            }
            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    fn fd(&self) -> &AsyncFd<OwnedFd> {
        &self.0.as_ref().expect("the port is open until it is dropped").0
    }

    pub(super) async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (fd, turn) = self.0.as_mut().expect("the port is open until it is dropped");
        let read = fd.async_io(Interest::READABLE, |fd| Ok(rustix::io::read(fd, &mut *buffer)?)).await;
        read.inspect(|_| turn.record_device_activity())
    }

    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = self.fd().async_io(Interest::WRITABLE, |fd| Ok(rustix::io::write(fd, bytes)?)).await?;
            bytes = &bytes[written..];
        }
        Ok(())
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let Some((fd, turn)) = self.0.take() else { return };
        let fd = fd.into_inner();
        // Close the port outside the async runtime, because closing waits for the driver. The bus stays locked until
        // the port is closed.
        isolated::detach(std::mem::take(&mut self.1), move || {
            let _ = termios::tcflush(&fd, QueueSelector::OFlush);
            drop(fd);
            drop(turn);
        });
    }
}

/// Opens and configures a port. Returns `None`, and changes no setting, if another process has locked the port.
fn open_and_lock(path: &Path, settings: Settings) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let fd = match rustix::fs::open(path, flags, Mode::empty()) {
        Err(Errno::BUSY) => return Ok(None),
        other => other?,
    };
    let mut line = termios::tcgetattr(&fd).map_err(|_| not_a_serial_port_error())?;
    match rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Ok(None),
        other => other?,
    }
    line.make_raw();
    line.set_speed(settings.baud)?;
    line.input_modes.remove(InputModes::IXOFF | InputModes::IXANY);
    let control = &mut line.control_modes;
    control.remove(ControlModes::CSIZE | ControlModes::CRTSCTS | ControlModes::CMSPAR);
    control.insert(ControlModes::CLOCAL | ControlModes::CREAD);
    control.insert(match settings.data_bits {
        5 => ControlModes::CS5,
        6 => ControlModes::CS6,
        7 => ControlModes::CS7,
        _ => ControlModes::CS8,
    });
    control.set(ControlModes::PARENB, settings.parity != Parity::None);
    control.set(ControlModes::PARODD, settings.parity == Parity::Odd);
    control.set(ControlModes::CSTOPB, settings.stop_bits == 2);
    termios::tcsetattr(&fd, OptionalActions::Now, &line)?;
    // Discard pending input, so that a late reply to the port's previous user is not taken for a reply to this run.
    termios::tcflush(&fd, QueueSelector::IFlush)?;
    Ok(Some(fd))
}

fn not_a_serial_port_error() -> io::Error {
    io::Error::other("the file is not a serial port")
}
