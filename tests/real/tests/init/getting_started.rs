//! Runs `docs/guide/fleet.md` as printed, on a hub and on a site behind NAT.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use real::machines::{Machine, SimulatedInternet, make_release};
use real::readme;

use super::TIMEOUT;

const GETTING_STARTED_PAGE: &str = include_str!("../../../../docs/guide/fleet.md");

/// Counts the commands of a script, without the lines of its here-documents.
pub(crate) fn count_commands(script: &str) -> usize {
    let mut lines = script.lines();
    let mut count = 0;
    while let Some(line) = lines.next() {
        if line.contains("<<'END'") {
            lines.find(|line| *line == "END");
        }
        assert!(!line.contains("; ") && !line.contains(" && "), "one command for each line: {line}");
        count += usize::from(!line.starts_with('#') && !line.ends_with('\\') && !line.is_empty());
    }
    count
}

/// Starts a webhook receiver, and returns the requests that it gets.
pub(super) fn receive_alerts(listener: TcpListener) -> mpsc::Receiver<String> {
    let (tx, rx) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = String::new();
            let mut buffer = [0; 4096];
            while !request.contains("\"title\"")
                && let Ok(length @ 1..) = stream.read(&mut buffer)
            {
                request += &String::from_utf8_lossy(&buffer[..length]);
            }
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n");
            let _ = stream.read_to_end(&mut Vec::new());
            let _ = tx.send(request);
        }
    });
    rx
}

#[test]
fn the_getting_started_guide_works_as_printed_in_at_most_ten_commands() {
    let internet = SimulatedInternet::with_names(&[("hub.example.com", 2), ("alerts.example.com", 3)]);
    let hub = internet.add(Machine::boot("hub1", None), 2);
    let receiver = internet.add(Machine::boot("alerts", None), 3);
    let lan = internet.add_lan(4);
    let site = lan.add(Machine::boot("box", None), 2);
    make_release(&hub.home().join("dist"), &["script", "webhook"]);
    std::os::unix::fs::symlink(hub.home().join("dist"), site.home().join("dist")).unwrap();
    let alerts = receive_alerts(receiver.open_socket(|| TcpListener::bind("0.0.0.0:80")).unwrap());
    let ssh = site.open_socket(|| TcpListener::bind("127.0.0.1:22")).unwrap();
    let is_broken = Arc::new(AtomicBool::new(false));
    let broken = Arc::clone(&is_broken);
    thread::spawn(move || {
        for mut stream in ssh.incoming().flatten() {
            let _ =
                stream.write_all(if broken.load(Ordering::Relaxed) { b"Not allowed\r\n" } else { b"SSH-2.0-test\r\n" });
        }
    });

    let blocks = readme::blocks(GETTING_STARTED_PAGE);
    let scripts = || blocks.iter().filter(|block| block.language == "sh");
    assert!(scripts().map(|block| count_commands(&block.text)).sum::<usize>() <= 10);
    let mut invitation = String::new();
    let mut output = String::new();
    for block in &blocks {
        if block.language == "text" {
            assert!(readme::contains_lines(&output, &block.text), "expected:\n{}\nprinted:\n{output}", block.text);
            continue;
        }
        let machine = if block.text.starts_with("# On the hub") { &hub } else { &site };
        // Replace the placeholder with the invitation, as a reader of the guide would.
        output = machine.run_ok(&format!("exec 2>&1\n{}", block.text.replace("INVITATION", &invitation)));
        invitation.extend(output.lines().filter(|line| line.starts_with("lictor-invitation:")));
    }

    is_broken.store(true, Ordering::Relaxed);
    while !alerts.recv_timeout(TIMEOUT).expect("an alert").contains("shop-1 is unhealthy") {}
}
