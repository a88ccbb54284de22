//! Receivers that reject a message or ask the sender to retry later.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use real::http::request;
use real::pool::poll_until;
use real::servers::start_mock_server;
use tokio::time::Instant;

use super::receiver::{ReceivedRequest, read};
use super::{Server, TIMEOUT, notifier_status, notify_block, plugin_block, set_check_status, try_set_check_status};

/// Starts a mock receiver, and an agent whose notifier `ops` posts to that receiver. `respond` takes the body of a
/// request, and returns the status and any headers of the response.
fn start(
    respond: impl Fn(&str) -> &'static str + Send + 'static,
) -> (Server, mpsc::Receiver<(Instant, ReceivedRequest)>) {
    let (sender, requests) = mpsc::channel();
    let address: SocketAddr = start_mock_server(move |mut stream| {
        let Some(posted) = read(&stream) else { return };
        let head = respond(&posted.body);
        // Ignore a send error, because the test may have ended.
        let _ = sender.send((Instant::now(), posted));
        let _ = write!(stream, "HTTP/1.1 {head}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    });
    let url = format!("http://{address}/");
    let config = plugin_block("webhook", &format!("urls = [{url:?}]"))
        + &notify_block("ops", "webhook", format!("url = {url:?}"));
    (Server::start(&config, &[]), requests)
}

#[test]
fn a_rejected_message_is_reported_as_dropped_and_does_not_block_later_messages() {
    let (mut server, requests) = start(|body| if body.contains("<html>") { "400 Bad Request" } else { "200 OK" });
    let next = || requests.recv_timeout(TIMEOUT).expect("a request").1.json();
    assert!(try_set_check_status(&server.agent, "<html>", "warning", ""));
    assert_eq!(next()["severity"], "warning");
    let status = poll_until(Duration::from_secs(20), "dropped message", || {
        Some(notifier_status(&server.agent, "ops")).filter(|status| status["Dropped"] == 1 && status["Queued"] == 0)
    });
    assert_eq!(status["LastError"], "the last message was dropped: the receiver responded with status 400");
    let metrics = request(server.agent.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    assert!(metrics.contains("notify_dropped{notifier=\"ops\"} 1"), "{metrics}");
    assert!(server.agent.wait_for_line("dropped a notification").contains("<html>"));

    // Close the first alert by deregistering its node. Then raise an alert that the receiver rejects only because of
    // the check's output. That alert must be sent again without the output.
    assert_eq!(request(server.agent.address, "PUT", "/v1/catalog/deregister", br#"{"Node": "device"}"#).status, 200);
    assert_eq!(next()["event"], "recovery");
    set_check_status(&server.agent, "critical", "<html>");
    let rejected = next();
    let accepted = next();
    assert_eq!((&rejected["id"], &rejected["checks"][0]["output"]), (&accepted["id"], &"<html>".into()));
    assert!(accepted["checks"][0]["output"].as_str().unwrap().contains("omitted"), "{accepted}");
    poll_until(TIMEOUT, "empty queue without an error", || {
        let status = notifier_status(&server.agent, "ops");
        (status["Queued"] == 0 && status["Dropped"] == 2 && status["LastError"] == "").then_some(())
    });
}

#[test]
fn a_rate_limited_message_is_sent_again_after_the_requested_pause() {
    let (server, requests) = start(|_| "429 Too Many Requests\r\nRetry-After: 3");
    set_check_status(&server.agent, "critical", "");
    let [(first_at, first), (second_at, second)] = [(); 2].map(|()| requests.recv_timeout(TIMEOUT).unwrap());
    assert_eq!(first.body, second.body);
    assert!(second_at - first_at >= Duration::from_secs(3), "{:?}", second_at - first_at);
}
