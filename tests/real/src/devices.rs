//! Real devices and services for the check plugins to query: snmpd, pymodbus on a pseudo-terminal or behind a gateway,
//! a serial UPS, RabbitMQ, and systemd with its own bus. Each has a temporary directory, and stops when it is dropped.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::agent::AGENT_TIMEOUT;
use crate::namespaces::Host;
use crate::pool::poll_until;
use crate::tools::{expect_success, installed_tool_command, third_party_cache_dir, tools_dir};

/// A running process that acts as a device or service for a check plugin to query.
pub struct Device {
    process: Child,
    directory: TempDir,
    /// Whether the process cleans up and exits when its standard input closes.
    exits_by_itself: bool,
}

impl Drop for Device {
    fn drop(&mut self) {
        if !self.exits_by_itself {
            let _ = self.process.kill();
        }
        // `wait` closes the process's standard input before it waits, so a process that was not killed above exits too.
        let _ = self.process.wait();
    }
}

impl Device {
    /// Starts Net-SNMP's agent with these lines of `snmpd.conf`.
    pub fn start_snmpd(address: SocketAddr, configuration: &str) -> Device {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("agent.conf");
        fs::write(&file, configuration).expect("the directory is writable");
        let mut command = installed_tool_command("snmpd");
        command.args(["-f", "-Lo", "-r", "-C", "-I", "-smux", "-c"]).arg(file).arg(format!("udp:{address}"));
        command.env("SNMP_PERSISTENT_DIR", directory.path().join("state")).env("MIBS", "");
        Device::start(command, directory, false, |device| device.output().contains("NET-SNMP version"))
    }

    /// Starts `peers/modbus_rtu.py`. Its serial port is the file `port` in the device's temporary directory.
    pub fn start_modbus_rtu(delay_seconds: f64) -> Device {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(tools_dir().join("python/bin/python"));
        command
            .arg(peer_script_path("modbus_rtu.py"))
            .arg(directory.path().join("port"))
            .arg(delay_seconds.to_string());
        Device::start(command, directory, false, |device| device.output().contains("ready"))
    }

    /// Starts `peers/serial_ups.py`. Its serial port is the file `port` in the device's temporary directory.
    pub fn start_serial_ups() -> Device {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(tools_dir().join("python/bin/python"));
        command.arg(peer_script_path("serial_ups.py")).arg(directory.path().join("port"));
        Device::start(command, directory, false, |device| device.output().contains("ready"))
    }

    /// Starts `peers/rabbitmq` on the default ports of `host`. Its user `monitor` has this password.
    pub fn start_rabbitmq(host: &Host, password: &str) -> Device {
        let script = peer_script_path("rabbitmq");
        let packages = third_party_cache_dir().join("rabbitmq");
        expect_success(Command::new(&script).arg(&packages).output().expect("the script runs"));
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = host.command(&script);
        command.arg(packages).arg(directory.path()).arg(password);
        Device::start(command, directory, false, |device| device.output().contains("Server startup complete"))
    }

    /// Starts `peers/modbus_gateway.py`, which uses both the port of `address` and the next higher port.
    pub fn start_modbus_gateway(address: SocketAddr) -> Device {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(tools_dir().join("python/bin/python"));
        command.arg(peer_script_path("modbus_gateway.py")).args([address.ip().to_string(), address.port().to_string()]);
        Device::start(command, directory, false, |device| device.output().contains("ready"))
    }

    /// Starts `peers/systemd` with these units. Each unit is a pair: the unit's name, and the text that follows
    /// `[Unit]` in the unit file. The bus socket is the file `bus` in the device's temporary directory.
    pub fn start_systemd(units: &[(&str, &str)]) -> Device {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(directory.path().join("units")).expect("the directory is writable");
        for (name, content) in units {
            let text = format!("[Unit]\nDefaultDependencies=no\n{content}\n");
            fs::write(directory.path().join("units").join(name), text).expect("the directory is writable");
        }
        let mut command = installed_tool_command(&peer_script_path("systemd").to_string_lossy());
        command.arg(directory.path());
        Device::start(command, directory, true, |device| Path::new(&device.path("bus")).exists())
    }

    fn start(mut command: Command, directory: TempDir, exits_by_itself: bool, is_ready: fn(&Device) -> bool) -> Device {
        let output = File::create(directory.path().join("output")).expect("the directory is writable");
        command.stdin(Stdio::piped()).stderr(output.try_clone().expect("a file descriptor")).stdout(output);
        let process = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}; run tests/setup first"));
        let mut device = Device { process, directory, exits_by_itself };
        poll_until(2 * AGENT_TIMEOUT, "device that is ready", || {
            let status = device.process.try_wait().expect("the child can be waited for");
            assert!(status.is_none(), "{command:?} exited: {}", device.output());
            is_ready(&device).then_some(())
        });
        device
    }

    /// The path of a file in the device's temporary directory.
    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Everything that the device's process has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(self.path("output")).expect("the output is text")
    }
}

fn peer_script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("peers").join(name)
}
