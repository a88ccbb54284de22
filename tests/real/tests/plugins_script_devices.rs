//! Runs the device examples of `docs/plugins/scripts.md`, and the script functions for serial ports, Unix sockets and ping.

use std::fs::File;
use std::io::Write;
use std::os::unix::net::UnixListener;
use std::thread;
use std::time::Duration;

use real::devices::Device;
use real::namespaces::Network;
use real::plugins::{assert_plugin_results, lictor_command, precompiled_component_path};
use real::script_examples::{PASSWORD, example_script, start_web_device};
use real::servers::{Server, start_mock_server};
use serde_json::{Value, json};

#[test]
fn the_camera_example_uses_digest_authentication() {
    let [healthy, broken] = [start_web_device(&[]), start_web_device(&[("ISAPI/ContentMgmt/Storage", b"<hdd/>")])];
    let cases = [
        (example_config("A camera", &healthy, PASSWORD), "passing", "free_percent is 40"),
        (example_config("A camera", &healthy, "wrong"), "critical", "answered 401"),
        (example_config("A camera", &broken, PASSWORD), "critical", "the SD card is missing"),
    ];
    assert_plugin_results("script", &url_grant(&[&healthy, &broken], "/ISAPI/"), &cases);
}

#[test]
fn the_login_example_keeps_its_cookie() {
    let [healthy, broken] = [start_web_device(&[]), start_web_device(&[("boiler", b"St\xf6rung Vorlauf: 9 \xb0C")])];
    let cases = [
        (example_config("A page behind", &healthy, PASSWORD), "passing", "flow_celsius is 61.5"),
        (example_config("A page behind", &healthy, "wrong"), "critical", "could not log in"),
        (example_config("A page behind", &broken, PASSWORD), "critical", "reports a fault"),
    ];
    assert_plugin_results("script", &url_grant(&[&healthy, &broken], "/"), &cases);
}

#[test]
fn the_queue_example_sends_its_encoded_slash_unchanged() {
    let server = start_web_device(&[]);
    let case = (example_config("A RabbitMQ", &server, PASSWORD), "passing", "messages is 3");
    assert_plugin_results("script", &url_grant(&[&server], "/api/queues/%2F/"), &[case]);
}

#[test]
fn the_serial_example_reads_a_ups() {
    let ups = Device::start_serial_ups();
    let config = |source: &str| json!({"source": source, "port": ups.path("port")});
    let example = example_script("A serial device");
    let unterminated = "const port = serial.open(config.port, {baud: 2400});
        port.write('T\\r'); passing(port.read());
        port.write('T\\r'); passing(port.readBytes().length)";
    let cases = [
        (config(&example), "warning", "the UPS is on battery\nload_percent is 34\nbattery_volts is 12.4"),
        (config(&example.replace("2400", "9600")), "critical", "line 3: could not decode"),
        (config(unterminated), "passing", "25.0 °C\n7"),
        (config("passing(serial.open(config.port).readBytes(config.count))"), "critical", "the count must be"),
    ];
    assert_plugin_results("script", &format!("serial = [{:?}]", ups.path("port")), &cases);
}

#[test]
fn a_script_reads_a_unix_socket_until_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    thread::spawn(move || listener.incoming().try_for_each(|stream| stream?.write_all(b"\xe4\xe0")));
    let source = "const socket = unix.connect(config.path, {charset: 'cp1251'}); passing(socket.read()); socket.read()";
    let case = (json!({"source": source, "path": path}), "critical", "closed the connection\nда");
    assert_plugin_results("script", &format!("unix = [{path:?}]"), &[case]);
}

#[test]
fn a_telnet_prompt_in_latin_1_is_decoded() {
    let server = start_mock_server(|mut stream| drop(stream.write_all(b"\xff\xfd\x1f\xff\xfb\x01St\xf6rung> ")));
    let config = json!({"source": format!("passing([tcp.connect('{server}').readUntil('> ')])")});
    assert_plugin_results("script", &format!("network = [\"{server}\"]"), &[(config, "passing", "[\"Störung\"]")]);
}

#[test]
fn a_script_measures_the_age_of_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let day = Duration::from_secs(86_400);
    let now = directory.path().metadata().unwrap().modified().unwrap();
    for (name, time) in [("old", now - day), ("future", now + day)] {
        File::create(directory.path().join(name)).unwrap().set_modified(time).unwrap();
    }
    let config = |name| json!({"source": format!("measure('hours', Math.round(files.age('/data/{name}') / 3600))")});
    let cases = [
        (config("old"), "passing", "hours is 24"),
        (config("future"), "critical", "in the future"),
        (config("missing"), "critical", "no such file"),
    ];
    assert_plugin_results("script", &format!("directories = [\"{}=/data\"]", directory.path().display()), &cases);
}

#[test]
fn a_script_pings_a_host() {
    let network = Network::with_hosts(2);
    network.host(0).enter();
    let config = json!({"source": "passing(ping('10.77.0.2') > 0)\nping('10.77.0.9', {timeout_seconds: 0.1})"});
    let output = run_once("-allow-icmp=10.77.0.0/24", &config);
    let expected = "critical\nline 2: timed out waiting for a ping reply from 10.77.0.9\ntrue\n";
    assert!(output.starts_with(expected), "{output}");
}

/// These tests download and start Erlang, so CI omits them.
mod variations {
    use real::agent::AGENT_TIMEOUT;
    use real::pool::poll_until;

    use super::*;

    #[test]
    fn the_queue_example_reads_a_real_rabbitmq() {
        let network = Network::with_hosts(1);
        let _rabbitmq = Device::start_rabbitmq(network.host(0), PASSWORD);
        network.host(0).enter();
        let url = "http://127.0.0.1:15672";
        let config = json!({"source": example_script("A RabbitMQ"), "url": url, "password": PASSWORD});
        // A queue has no counts until RabbitMQ has collected its first statistics.
        let output = poll_until(AGENT_TIMEOUT, "statistics of the queue", || {
            Some(run_once(&format!("-allow-url={url}/api/queues/%2F/"), &config)).filter(|it| !it.contains("undefined"))
        });
        assert!(output.starts_with("warning\nconsumers is 0, below 1\nmessages is 0"), "{output}");
    }
}

fn example_config(heading: &str, device: &Server, password: &str) -> Value {
    json!({"source": example_script(heading), "url": format!("http://{}", device.address), "password": password})
}

fn url_grant(devices: &[&Server], path: &str) -> String {
    format!("urls = {:?}", devices.iter().map(|device| format!("http://{}{path}", device.address)).collect::<Vec<_>>())
}

fn run_once(grant: &str, config: &Value) -> String {
    let mut command = lictor_command(&["plugin", "run", "-cpu=2s", grant, "-config", &config.to_string()]);
    let done = command.arg(precompiled_component_path("script")).output().expect("the binary starts");
    String::from_utf8([done.stdout, done.stderr].concat()).expect("the output is text")
}
