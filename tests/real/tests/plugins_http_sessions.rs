//! Charsets, compression, cookies and authentication in the SDK's HTTP client, through `http-json` and `script`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};

use real::plugins::{lictor_command, precompiled_component_path};
use real::script_examples::{ESCAPED_PASSWORD, PASSWORD, start_web_device};
use real::servers::start_mock_server;
use serde_json::{Value, json};

const DIGEST_CHALLENGE: &str =
    "401 No\r\nWWW-Authenticate: Basic realm=a\r\nWWW-Authenticate: Digest realm=a, qop=auth, nonce=";

#[test]
fn a_fault_is_found_in_a_page_that_is_not_utf_8() {
    let page = b"\"St\xf6rung\"";
    assert_pages_are_critical(&[("a.latin1", page, "Störung"), ("undeclared", page, "Störung")]);
}

#[test]
fn a_fault_is_found_in_a_compressed_page() {
    assert_pages_are_critical(&[("a.gz", &gzip("\"Störung\"".as_bytes()), "Störung")]);
}

#[test]
fn a_page_that_cannot_be_decoded_is_critical() {
    let compressed = gzip(b"\"fine\"");
    assert_pages_are_critical(&[
        ("a.utf8", b"\"St\xf6rung\"", "not valid UTF-8: set charset"),
        ("a.br", b"\x8b\x02\x80\"fine\"\x03", "only gzip and deflate"),
        ("cut.gz", &compressed[..compressed.len() - 9], "corrupt or incomplete"),
        ("large.gz", &gzip(&vec![b' '; 20 << 20]), "after decompression"),
        ("undeclared", &compressed, "neither UTF-8 nor Latin-1"),
    ]);
}

#[test]
fn a_flaw_that_cannot_hide_a_fault_does_not_fail_a_check() {
    let pages: [(&str, &[u8]); 6] = [
        ("degrees.utf8", b"[\"OK\", \"4\xb0C\"]"),
        ("name.utf8", b"[\"OK\", \"K\xfcche\"]"),
        ("cyrillic", b"[\"OK\", \"\xea\xe0\xf1\xf1\xe0\"]"),
        ("plain.gz", b"[\"OK\"]"),
        ("degrees.gz", b"[\"OK\", \"4\xb0C\"]"),
        ("plain.br", b"[\"OK\"]"),
    ];
    let device = start_web_device(&pages);
    for (name, _) in pages {
        let servers = [device.address];
        let url = format!("http://{}/{name}", device.address);
        assert_script(&servers, &format!("passing(http.get('{url}').text())"), "OK");
        let config = json!({"url": url, "pointer": "/0", "not_equals": "Störung"});
        assert_run("http-json", &servers, &config, "passing", "OK");
    }
}

#[test]
fn an_unreadable_body_fails_only_a_check_that_reads_it() {
    let compressed = gzip(&b"ALARM".repeat(9));
    let device = start_web_device(&[("a.gz", &compressed), ("a.br", &compressed), ("a.utf8", &compressed)]);
    let servers = [device.address];
    assert_script(&servers, "passing(http.get(config.url + '/a.gz').headers['content-encoding'])", "gzip");
    for url in ["a.br", "a.utf8"].map(|name| format!("http://{}/{name}", device.address)) {
        assert_run("http-json", &servers, &json!({"url": url}), "passing", "answered 200");
        assert_script(&servers, &format!("passing(http.get('{url}').status)"), "200");
        let source = format!("if (!http.get('{url}').text().includes('ALARM')) passing()");
        assert_run("script", &servers, &json!({"source": source}), "critical", "the response");
    }
}

#[test]
fn the_charset_setting_overrides_a_wrong_declaration() {
    let device = start_web_device(&[("a.utf8", b"\"\xe4\xe0\"")]);
    let servers = [device.address];
    let url = format!("http://{}/a.utf8", device.address);
    assert_run("http-json", &servers, &json!({"url": url, "pointer": "", "charset": "cp1251"}), "passing", "да");
    assert_script(&servers, "passing(http.get(config.url + '/a.utf8', {charset: 'cp1251'}).json())", "да");
}

#[test]
fn http_json_authenticates_as_the_server_asks() {
    let device = start_web_device(&[("ISAPI/md5", b"1"), ("sha256", b"1"), ("basic", b"1")]);
    let address = device.address;
    let run = |config, status, part| assert_run("http-json", &[device.address], &config, status, part);
    for path in ["ISAPI/md5?a=%2F", "sha256", "basic"] {
        run(json!({"url": format!("http://monitor:{ESCAPED_PASSWORD}@{address}/{path}")}), "passing", "answered 200");
        run(json!({"url": format!("http://monitor:hunter2@{address}/{path}")}), "critical", "answered 401");
        let url = format!("http://{address}/{path}");
        run(json!({"url": url, "username": "monitor", "password": PASSWORD}), "passing", "answered 200");
    }
    run(json!({"url": format!("http://monitor:hunter2@{address}/basic"), "auth": "digest"}), "critical", "only Basic");
    run(json!({"url": format!("http://monitor:hunter2/@{address}/basic")}), "critical", "percent-encode");
}

#[test]
fn http_json_submits_a_login_form_and_keeps_its_cookie_over_the_redirect() {
    let device = start_web_device(&[("status", br#"printf 'Status: 200\n\n"%s"' "$HTTP_COOKIE""#)]);
    let config =
        json!({"url": format!("http://{}/login", device.address), "form": {"password": PASSWORD}, "pointer": ""});
    assert_run("http-json", &[device.address], &config, "passing", "session=7");
}

#[test]
fn a_challenge_is_reused_until_its_nonce_is_stale() {
    let (server, requests) = start_recorder(|head| match head.contains("Authorization: Digest") {
        false => format!("{DIGEST_CHALLENGE}first"),
        true if head.contains("nc=00000004") => format!("{DIGEST_CHALLENGE}second, stale=true"),
        true => "200 OK".to_owned(),
    });
    let source = "for (let n = 0; n < 5; n++) http.get(`${config.url}/${n}`, config.login); passing('done')";
    assert_script(&[server], source, "done");
    let requests: Vec<_> = requests.try_iter().collect();
    assert!(requests.len() == 7 && !requests.concat().contains("Basic"), "{requests:#?}");
}

#[test]
fn the_credentials_in_a_url_reach_a_server_that_sends_no_challenge() {
    for refusal in ["302 Go\r\nLocation: /login", "401 No", "403 No", "404 No"] {
        let (server, _requests) = start_recorder(move |head| {
            if head.contains("Authorization: Basic") { "202 OK" } else { refusal }.to_owned()
        });
        assert_script(&[server], &format!("passing('got', http.get('http://a:b@{server}').status)"), "got 202");
    }
}

#[test]
fn a_request_that_succeeds_without_the_password_in_its_url_is_sent_once() {
    for response in ["200 OK", "302 Go\r\nLocation: /done"] {
        let (server, requests) = start_recorder(move |_| response.to_owned());
        let source = format!("passing('got', http.get('http://a:b@{server}', {{follow_redirects: false}}).status)");
        assert_script(&[server], &source, &format!("got {}", &response[..3]));
        assert_eq!(requests.try_iter().count(), 1, "{response}");
    }
}

#[test]
fn a_host_header_selects_a_virtual_host_and_a_sloppy_charset_is_understood() {
    let (server, requests) = start_recorder(|_| "200 OK".to_owned());
    let source = "passing(http.get(config.url, {headers: {Host: 'shop.test'}, charset: 'latin-1'}).ok)";
    assert_script(&[server], source, "true");
    let head = requests.recv().unwrap();
    assert_eq!(head.lines().filter(|line| line.starts_with("Host")).collect::<Vec<_>>(), ["Host: shop.test"]);
}

#[test]
fn a_password_with_a_slash_is_not_shown() {
    for password in ["123/hunter2", "p@hunter2/x", "hunter2/x", "1/hunter2?a=b", "1/hunter2#x", "p@hunter2/x#y"] {
        let source = format!("http.get('http://monitor:{password}@127.0.0.1/')");
        assert_run("script", &[], &json!({"source": source}), "critical", "could not request");
    }
}

#[test]
fn a_rejected_password_is_sent_once() {
    let (server, requests) = start_recorder(|_| format!("{DIGEST_CHALLENGE}a"));
    assert_script(&[server], "fetch(config.url, config.login).then(it => passing(it.ok, it.status))", "false 401");
    assert_eq!(requests.try_iter().count(), 2);
}

#[test]
fn a_script_reads_100_pages_with_digest_authentication() {
    let device = start_web_device(&[("sha256", b"21")]);
    let source = "for (let sensor = 0; sensor < 100; sensor++)
        measure('celsius', http.get(`${config.url}/sha256?${sensor}`, config.login).json(), {}, {sensor})";
    assert_script(&[device.address], source, "sensor=99 is 21");
}

#[test]
fn another_server_gets_neither_cookies_nor_credentials() {
    let (other, leaked) = start_recorder(|_| "401 No\r\nWWW-Authenticate: Basic realm=a".to_owned());
    let (first, sent) = start_recorder(move |_| format!("302 Go\r\nSet-Cookie: a=1\r\nLocation: http://{other}/"));
    let source = "const url = Object.assign(new URL(config.url), config.login);
        for (const auth of ['auto', 'basic']) passing((await fetch(url, {auth})).status)";
    assert_script(&[first, other], source, "401\n401");
    let [sent, leaked] = [sent, leaked].map(|requests| requests.try_iter().collect::<String>());
    for header in ["Cookie", "Authorization"] {
        assert!(sent.contains(header) && !leaked.contains(header), "{sent}\n{leaked}");
    }
}

#[test]
fn fetch_takes_its_usual_options() {
    let (server, requests) = start_recorder(|_| "302 Go\r\nLocation: /next".to_owned());
    let source = "await new Promise(resolve => setTimeout(resolve, 1));
        const response = await fetch(new URL('/a', config.url), {
            method: 'delete', headers: new Headers({Key: 7}), redirect: 'manual', signal: AbortSignal.timeout(9000)});
        passing(response.headers.get('Location'), await response.json().catch(() => 'empty'))";
    assert_script(&[server], source, "/next empty");
    let request = requests.recv().unwrap();
    assert!(request.starts_with("DELETE /a ") && request.contains("Key: 7"), "{request}");
}

/// Looks for a fault in each page with both plugins. A page is a name, its content and a part of the expected output.
fn assert_pages_are_critical(pages: &[(&str, &[u8], &str)]) {
    let device = start_web_device(&pages.iter().map(|(name, bytes, _)| (*name, *bytes)).collect::<Vec<_>>());
    let source = "if (http.get(config.url).text().includes('Störung')) critical('Störung'); else passing()";
    for (name, _, part) in pages {
        let servers = [device.address];
        let url = format!("http://{}/{name}", device.address);
        assert_run("script", &servers, &json!({"url": url, "source": source}), "critical", part);
        let config = json!({"url": url, "pointer": "", "not_equals": "Störung"});
        assert_run("http-json", &servers, &config, "critical", part);
    }
}

/// Runs a script that must pass. `config.url` is the first server.
fn assert_script(servers: &[SocketAddr], source: &str, part: &str) {
    let login = json!({"username": "monitor", "password": PASSWORD});
    let config = json!({"source": source, "url": format!("http://{}", servers[0]), "login": login});
    assert_run("script", servers, &config, "passing", part);
}

/// Runs a plugin exactly once, and verifies its result and that it does not show the password.
fn assert_run(plugin: &str, servers: &[SocketAddr], config: &Value, status: &str, part: &str) {
    let mut command = lictor_command(&["plugin", "run", "-cpu=5s", "-wall=30s", "-config", &config.to_string()]);
    command.args(servers.iter().map(|server| format!("-allow-url=http://{server}")));
    let done = command.arg(precompiled_component_path(plugin)).output().expect("the binary starts");
    let output = String::from_utf8([done.stdout, done.stderr].concat()).expect("the output is text");
    assert!(output.starts_with(status) && output.contains(part) && !output.contains("hunter2"), "{config}: {output}");
}

/// Starts a server that records the head of each request. `respond` returns the response's status and headers.
fn start_recorder(respond: impl Fn(&str) -> String + Send + 'static) -> (SocketAddr, Receiver<String>) {
    let (tx, rx) = channel();
    let address = start_mock_server(move |mut stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let head = lines.collect::<Vec<_>>().join("\n");
        tx.send(head.clone()).expect("the test is running");
        write!(stream, "HTTP/1.0 {}\r\n\r\n", respond(&head)).expect("the client is waiting");
    });
    (address, rx)
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&file, bytes).expect("the file is writable");
    Command::new("gzip").arg("-c").arg(file.path()).output().expect("gzip runs").stdout
}
