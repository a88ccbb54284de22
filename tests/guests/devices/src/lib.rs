//! A check that uses the capability named in its config: `{"use": "serial", "with": "/dev/ttyS0"}`.
//!
//! With `"then": "hang"` or `"then": "spin"`, the check logs `holding`, keeps the resource open and never returns. The
//! component is also a notifier and a discoverer.

wit_bindgen::generate!({
    inline: "package test:devices; world all {
        include lictor:plugin/health-check@1.3.0;
        export lictor:plugin/notifier@1.3.0;
        export lictor:plugin/discoverer@1.3.0;
    }",
    path: "../../../wit",
    world: "test:devices/all",
    generate_all,
});

use std::any::Any;
use std::io::Read;
use std::net::TcpStream;

use exports::lictor::plugin::{about, check, discoverer, notifier};
use lictor::plugin::device::{Channel, Failure};
use lictor::plugin::{gateway, icmp, key_derivation, logging, serial, state, system, udp, unix};

struct Devices;

/// The check's output and the resource that the check opened, such as a serial port.
type CapabilityResult = Result<(String, Box<dyn Any>), Failure>;

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn io_error_to_failure(error: std::io::Error) -> Failure {
    Failure::Failed(error.to_string())
}

fn exchange_over_channel(channel: Channel, timeout_ms: u32) -> CapabilityResult {
    channel.write(b"hello", timeout_ms)?;
    Ok((lossy_string(&channel.read(100, timeout_ms)?), Box::new(channel)))
}

fn exchange_over_udp(socket: udp::Socket, timeout_ms: u32) -> CapabilityResult {
    socket.send(b"hello")?;
    Ok((lossy_string(&socket.receive(timeout_ms)?.payload), Box::new(socket)))
}

fn ping(host: &str, count: u32, timeout_ms: u32) -> CapabilityResult {
    let target = icmp::open(host)?;
    for _ in 0..count {
        assert!(target.echo(56, timeout_ms)? > 0);
    }
    Ok((format!("reply from {}", target.address()), Box::new(target)))
}

fn use_capability(capability: &str, with: &str, timeout_ms: u32) -> CapabilityResult {
    let nothing = |output: String| -> CapabilityResult { Ok((output, Box::new(()))) };
    match capability {
        "icmp" => ping(with, 2, timeout_ms),
        "icmp flood" => ping(with, 1000, timeout_ms),
        "serial" => {
            let settings = serial::Settings { baud: 19200, data_bits: 8, parity: serial::Parity::None, stop_bits: 2 };
            exchange_over_channel(serial::open(with, settings, timeout_ms)?, timeout_ms)
        }
        "unix" => exchange_over_channel(unix::connect(with, timeout_ms)?, timeout_ms),
        "gateway" => exchange_over_channel(gateway::connect(with, timeout_ms, timeout_ms)?, timeout_ms),
        "pbkdf2" => nothing(lossy_string(&key_derivation::pbkdf2_sha256(b"password", b"salt", u32::MAX)?)),
        "hash" => nothing(lossy_string(&key_derivation::hash_repeated(
            key_derivation::Algorithm::Md5,
            b"password",
            u32::MAX,
        )?)),
        "udp" => exchange_over_udp(udp::connect(with)?, timeout_ms),
        "multicast" => exchange_over_udp(udp::multicast(with, "lo", false)?, timeout_ms),
        "join" => exchange_over_udp(udp::multicast(with, "lo", true)?, timeout_ms),
        "tcp" => {
            let (mut stream, mut greeting) = (TcpStream::connect(with).map_err(io_error_to_failure)?, [0; 7]);
            stream.read_exact(&mut greeting).map_err(io_error_to_failure)?;
            Ok((lossy_string(&greeting), Box::new(stream)))
        }
        "file" => {
            let (mut file, mut content) = (std::fs::File::open(with).map_err(io_error_to_failure)?, String::new());
            file.read_to_string(&mut content).map_err(io_error_to_failure)?;
            Ok((content, Box::new(file)))
        }
        "state" => {
            let previous = state::get()?;
            state::set(with.as_bytes())?;
            nothing(format!("previous={:?}", lossy_string(&previous)))
        }
        "count" => {
            let count = state::get()?.first().map_or(1, |count| count + 1);
            state::set(&[count])?;
            nothing(format!("run {count}"))
        }
        "system" => nothing(format!("{} {}", system::memory()?.total, system::load()?.cpus)),
        "disk" => nothing(system::disk(with)?.total.to_string()),
        _ => panic!("unknown capability {capability}"),
    }
}

impl about::Guest for Devices {
    fn describe() -> about::Description {
        about::Description {
            name: "devices".into(),
            version: "1.0.0".into(),
            summary: "Uses one capability.".into(),
            config_schema: String::new(),
            wants: about::Wants { network: vec![], urls: vec![], directories: vec![], environment: vec![] },
        }
    }
}

impl check::Guest for Devices {
    fn run(config: String) -> check::Outcome {
        let config: serde_json::Value = serde_json::from_str(&config).expect("the config is JSON");
        let field = |name: &str| config[name].as_str().unwrap_or_default();
        let timeout_ms = config["timeout_ms"].as_u64().unwrap_or(20_000) as u32;
        let (status, output, _held) = match use_capability(field("use"), field("with"), timeout_ms) {
            Ok((output, held)) => (check::Status::Passing, output, Some(held)),
            Err(failure) => (check::Status::Critical, format!("{failure:?}"), None),
        };
        // There is a second way to request a hang: allow the plugin to read the environment variable `CARGO_PKG_NAME`,
        // which Cargo always sets. Tests of saved state need this. Each config has its own saved state, so adding
        // `then` to the config would hide the state of earlier runs.
        let then = std::env::var("CARGO_PKG_NAME").map_or(field("then"), |_| "hang");
        if status == check::Status::Passing && !then.is_empty() {
            logging::log(logging::Level::Info, "holding");
            while std::hint::black_box(then) == "spin" {}
            #[expect(clippy::disallowed_methods, reason = "blocks only the guest")]
            std::thread::sleep(std::time::Duration::from_secs(3600));
        }
        check::Outcome { status, output, metrics: vec![] }
    }
}

impl notifier::Guest for Devices {
    fn notify(config: String, notification: notifier::Notification) -> Result<(), String> {
        if config == "{}" { Ok(()) } else { Err(format!("rejected\n{}", notification.title)) }
    }
}

impl discoverer::Guest for Devices {
    fn discover(config: String) -> Result<Vec<discoverer::Service>, String> {
        let config: serde_json::Value = serde_json::from_str(&config).expect("the config is JSON");
        let service = |number: u64| discoverer::Service {
            id: format!("printer-{number}"),
            name: "printer".into(),
            address: "192.0.2.1".into(),
            port: 631,
            tags: vec![],
            meta: vec![],
        };
        Ok((0..config["count"].as_u64().ok_or("count is missing")?).map(service).collect())
    }
}

export!(Devices);
