//! Tests of HTTP checks against devices that send malformed responses. Go's client accepts these responses, but hyper's
//! client rejects them. If a test here expects a check to pass, the same check passes in Consul.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use agent_core::state::tables::Status;
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec, TlsOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::percent_decode_credentials;
use crate::checks::{Prober, SystemProber};

/// A mock HTTP device that stops when dropped.
struct Device {
    port: u16,
    /// The request line and headers of each request received.
    seen: Arc<Mutex<Vec<String>>>,
    _loop: JoinSet<()>,
}

/// Starts a mock HTTP server that listens on all local addresses. `answer` maps a request line to the response.
async fn start_mock_device(answer: impl Fn(&str) -> Vec<u8> + Send + 'static) -> Device {
    let listener = TcpListener::bind("0.0.0.0:0").await.expect("a free port");
    let port = listener.local_addr().expect("it is bound").port();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let heads = Arc::clone(&seen);
    let mut running = JoinSet::new();
    running.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.expect("a whole head"));
            }
            let head = String::from_utf8(head).expect("requests are text");
            stream.write_all(&answer(head.lines().next().unwrap_or_default())).await.expect("the check listens");
            heads.lock().expect("no test panics in here").push(head);
        }
    });
    Device { port, seen, _loop: running }
}

impl Device {
    fn url(&self, behind: &str) -> String {
        format!("http://{}{behind}", SocketAddr::from(([127, 0, 0, 1], self.port)))
    }

    /// The heads of the requests since the last call.
    fn take_request_heads(&self) -> Vec<String> {
        std::mem::take(&mut self.seen.lock().expect("no test panics in here"))
    }
}

async fn run_http_check(url: &str, header: &[(&str, &str)]) -> CheckOutcome {
    let header = header.iter().map(|(name, value)| ((*name).to_owned(), vec![(*value).to_owned()]));
    let kind = CheckKind::Http {
        url: url.to_owned(),
        method: String::new(),
        header: header.collect::<BTreeMap<_, _>>(),
        body: String::new(),
        disable_redirects: false,
        tls: TlsOptions::default(),
    };
    SystemProber::default().probe(&CheckSpec { timeout_ms: 60_000, ..CheckSpec::new("c", kind) }).await
}

#[tokio::test]
async fn an_http_check_passes_despite_malformed_response_headers() {
    let many = "X: y\r\n".repeat(500);
    for headers in ["Server : x\r\n", "Server: a\r\n  b\r\n", "Server: \u{1}\u{7f}\r\n", "X Y: \u{e9}\r\n", &many] {
        let answer = format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: 2\r\n\r\nhi").into_bytes();
        let device = start_mock_device(move |_| answer.clone()).await;
        let url = device.url("/");
        let output = format!("HTTP GET {url}: 200 OK Output: hi");
        assert_eq!(run_http_check(&url, &[]).await, CheckOutcome::new(Status::Passing, output), "{headers:.20?}");
    }
}

#[tokio::test]
async fn the_loggable_cause_of_an_http_check_omits_the_url_and_the_body() {
    let redirect = "HTTP/1.1 302 Found\r\nLocation: ftp://device/a\": secret\r\nContent-Length: 0\r\n\r\n";
    for (answer, cause) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", None),
        ("HTTP/1.1 500 Oops\r\nContent-Length: 9\r\n\r\na: secret", Some("500 Oops")),
        ("secret\r\n\r\n", Some("net/http: HTTP/1.x transport connection broken: malformed HTTP response")),
        (redirect, Some("unsupported protocol scheme")),
    ] {
        let device = start_mock_device(move |_| answer.into()).await;
        for path in ["/?key=secret", "/a: secret", "/a\": secret", "/a: secret Output: b"] {
            let outcome = run_http_check(&device.url(path), &[]).await;
            assert_eq!(outcome.loggable_cause.as_deref(), cause, "{}", outcome.output);
        }
    }
    let malformed = run_http_check("http://127.0.0.1:secret/a\": secret", &[]).await;
    assert_eq!(malformed.loggable_cause.as_deref(), Some("invalid port"), "{}", malformed.output);
}

#[tokio::test]
async fn the_loggable_cause_of_an_http_check_omits_credentials_that_the_server_repeats() {
    let device = start_mock_device(|_| b"HTTP/1.1 401 Bad open-sesame\r\nContent-Length: 0\r\n\r\n".to_vec()).await;
    let outcome = run_http_check(&device.url("/"), &[("X-Api-Key", "open-sesame")]).await;
    let cause = outcome.loggable_cause.expect("the check failed");
    assert!(cause.starts_with("401 Bad ") && !cause.contains("sesame"), "{cause}");
}

#[tokio::test]
async fn an_http_check_escapes_special_characters_in_its_url() {
    let device = start_mock_device(|_| b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_vec()).await;
    for (written, sent) in [
        ("?cmd=state", "/?cmd=state"),
        ("/cgi?cmd=get state", "/cgi?cmd=get%20state"),
        ("/cgi?cmd=\"state\"", "/cgi?cmd=%22state%22"),
        ("/{id}", "/%7Bid%7D"),
    ] {
        let outcome = run_http_check(&device.url(written), &[]).await;
        assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
        assert!(device.take_request_heads()[0].starts_with(&format!("GET {sent} HTTP/1.1\r\n")), "{written}");
    }
    let outcome = run_http_check("http://a host/", &[]).await;
    assert_eq!(outcome.output, "parse \"http://a host/\": invalid character \" \" in host name");
}

#[tokio::test]
async fn a_redirect_is_followed_even_if_its_url_is_unescaped_or_relative() {
    for (location, sent) in [("/get state", "/get%20state"), ("?cmd=\"x\"", "/start?cmd=%22x%22"), ("a/../b", "/b")] {
        let device = start_mock_device(move |line| match line.starts_with("GET /start HTTP") {
            true => format!("HTTP/1.1 302 Found\r\nLocation : {location}\r\n\r\n").into_bytes(),
            false => b"HTTP/1.1 200 OK\r\n\r\n".to_vec(),
        })
        .await;
        assert_eq!(run_http_check(&device.url("/start"), &[]).await.status, Status::Passing, "{location}");
        assert!(device.take_request_heads()[1].starts_with(&format!("GET {sent} HTTP/1.1\r\n")), "{location}");
    }
}

#[tokio::test]
async fn the_zone_of_a_link_local_address_selects_the_interface() {
    for zone in ["%25lo", "%lo"] {
        let output = run_http_check(&format!("http://[fe80::1{zone}]:1/"), &[]).await.output;
        assert!(output.contains("dial tcp [fe80::1%1]:1: connect: "), "{output}");
    }
}

#[tokio::test]
async fn header_names_keep_their_configured_case() {
    let device = start_mock_device(|_| b"HTTP/1.1 200 OK\r\n\r\n".to_vec()).await;
    let header = [("SOAPAction", "\"urn:state\""), ("x-key", "k"), ("user-agent", "me")];
    assert_eq!(run_http_check(&device.url("/"), &header).await.status, Status::Passing);
    let expected = format!(
        "GET / HTTP/1.1\r\nHost: 127.0.0.1:{}\r\nAccept: text/plain, text/*, */*\r\nConnection: close\r\n\
         SOAPAction: \"urn:state\"\r\nuser-agent: me\r\nx-key: k\r\n\r\n",
        device.port
    );
    assert_eq!(device.take_request_heads(), [expected]);
}

#[tokio::test]
async fn header_values_with_line_breaks_are_rejected() {
    let device = start_mock_device(|_| b"HTTP/1.1 200 OK\r\n\r\n".to_vec()).await;
    for name in ["Host", "X-Key", "Content-Length"] {
        let outcome = run_http_check(&device.url("/"), &[(name, "a\r\nX-Other: b")]).await;
        let expected = format!("net/http: invalid header field value for {name:?}");
        assert!(outcome.status == Status::Critical && outcome.output.ends_with(&expected), "{}", outcome.output);
    }
    assert!(device.take_request_heads().is_empty(), "nothing was sent");
}

#[tokio::test]
async fn a_redirect_to_another_host_drops_credentials() {
    let device = start_mock_device(|line| {
        let port = line.split(['/', ' ']).nth(2).expect("a path");
        match line.contains("/end") {
            true => b"HTTP/1.1 200 OK\r\n\r\n".to_vec(),
            false => format!("HTTP/1.1 302 Found\r\nLocation: http://127.0.0.2:{port}/end\r\n\r\n").into_bytes(),
        }
    })
    .await;
    let header = [("Authorization", "Bearer secret"), ("cookie", "secret"), ("X-Key", "secret"), ("X-Zone", "a")];
    let outcome = run_http_check(&device.url(&format!("/{}", device.port)), &header).await;
    assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
    let told = device
        .take_request_heads()
        .iter()
        .map(|head| (head.contains("secret"), head.contains("X-Zone")))
        .collect::<Vec<_>>();
    assert_eq!(told, [(true, true), (false, true)]);
}

#[test]
fn url_credentials_are_percent_decoded_and_invalid_escapes_are_kept() {
    for (written, meant) in [("us%40er:p%3aw", "us@er:p:w"), ("u:100%", "u:100%"), ("u:%zz%+4%", "u:%zz%+4%")] {
        assert_eq!(percent_decode_credentials(written), meant.as_bytes(), "{written}");
    }
}
