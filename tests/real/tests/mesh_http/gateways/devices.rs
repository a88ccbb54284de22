//! The HTTP quirks of embedded web servers and their clients, tested through sidecars and each kind of gateway.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener};
use std::thread;

use super::*;

/// The upstream port for the service behind the terminating gateway.
const EXTERNAL_UPSTREAM_PORT: u16 = 9192;

/// The ports that lead to the device: through two sidecars, an ingress gateway, an API gateway, and a terminating
/// gateway.
const DEVICE_ACCESS_PORTS: [u16; 4] = [UPSTREAM_PORT, HTTP_GATEWAY_PORT, API_GATEWAY_PORT, EXTERNAL_UPSTREAM_PORT];

const API_GATEWAY_PORT: u16 = 8082;

/// Answers one request, and closes the connection without reading the rest of the request.
fn serve_one_device_request(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut echo = String::new();
    while reader.read_line(&mut echo)? > 2 {}
    let head = match echo.split(' ').nth(1).unwrap_or_default() {
        "/reject" => "HTTP/1.1 413 Too Large",
        "/accept" => {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
            reader.take(4).read_to_string(&mut echo)?;
            "HTTP/1.1 200 OK"
        }
        "/reject-slowly" => {
            stream.write_all(b"HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 2\r\n\r\n")?;
            // Like a device that drains its socket first.
            stream.set_read_timeout(Some(std::time::Duration::from_millis(100)))?;
            let _ = io::copy(&mut reader.take(1 << 20), &mut io::sink());
            return stream.write_all(b"no");
        }
        "/reject-unsized" => return stream.write_all(b"HTTP/1.0 413 Too Large\r\n\r\nno"),
        "/reject-in-chunks" => {
            let chunks = "1\r\nx\r\n".repeat(500);
            write!(
                stream,
                "HTTP/1.1 413 Too Large\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n"
            )?;
            return io::copy(&mut reader, &mut io::sink()).map(drop);
        }
        "/twice" => return stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 2, 2\r\n\r\nok"),
        "/sized-chunks" => {
            return stream.write_all(b"HTTP/1.0 200 OK\nContent-Length: 9\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n");
        }
        "/app/ui/login" => "HTTP/1.1 200 OK\r\nSet-Cookie: id=1; Path=/app",
        "/identity" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: identity",
        "/chunks" => return stream.write_all(b"HTTP/1.0 200 OK\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n"),
        "/login" => "HTTP/1.1 200 OK\r\nSet-Cookie: path=/a; path=/admin; HttpOnly",
        "/shared-login" => "HTTP/1.1 200 OK\r\nSet-Cookie: __Host-id=1; Path=/",
        "/sloppy" => "HTTP/1.0  200  OK\nX-Folded: a\r\n b\r\nX-Spaced : c\r\nnot a header",
        "/ambiguous" => "HTTP/1.1 200 OK\r\nX-Folded: a\r\n Transfer-Encoding: chunked",
        "/redirect" => "HTTP/1.1 302 Found\r\nLocation: /login?a=1",
        "/prefixed" => "HTTP/1.1 302 Found\r\nLocation: /site/camera/login",
        _ => "HTTP/1.1 200 OK",
    };
    stream.write_all(format!("{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{echo}", echo.len()).as_bytes())
}

/// Starts a mock embedded web server on the agent's IP address, and returns its port.
fn start_device(mesh: &Mesh) -> u16 {
    let listener = TcpListener::bind((mesh.agent.address, 0)).expect("a free port");
    let port = listener.local_addr().expect("it is bound").port();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve_one_device_request(stream));
        }
    });
    port
}

/// Starts a mesh with a mock device behind each port in [`DEVICE_ACCESS_PORTS`].
///
/// Two path prefixes are removed on the way. The API gateway removes `/site`, and the `service-router` entry for `api`
/// removes `/camera`.
fn start_mesh_with_device() -> Mesh {
    let mesh = Mesh::with_gateways("");
    let address = mesh.agent.address.to_string();
    mesh.register("api", "api", start_device(&mesh), json!({}));
    // Start a second web server for the terminating gateway. The gateway is not allowed to connect to the first one,
    // because that local port belongs to a service with a sidecar.
    let port = start_device(&mesh);
    let external = json!({"Node": "device", "Address": address, "Service": {"Service": "external", "Port": port}});
    mesh.send_api_write("PUT", "/v1/catalog/register", &external);
    for (kind, port) in [("ingress-gateway", 0), ("api-gateway", 0), ("terminating-gateway", TLS_GATEWAY_PORT)] {
        let gateway = json!({"Kind": kind, "Name": kind, "Address": address, "Port": port});
        mesh.send_api_write("PUT", "/v1/agent/service/register", &gateway);
    }
    let services = json!([{"Name": "api", "Hosts": ["*"]}]);
    for entry in [
        json!({"Kind": "service-router", "Name": "api", "Routes": [
            {"Match": {"HTTP": {"PathPrefix": "/camera/"}}, "Destination": {"PrefixRewrite": "/"}},
            {"Match": {"HTTP": {"PathPrefix": "/ui/"}}, "Destination": {"PrefixRewrite": "/app/ui/"}},
            {"Match": {"HTTP": {"PathExact": "/start"}}, "Destination": {"PrefixRewrite": "/redirect"}},
        ]}),
        json!({"Kind": "terminating-gateway", "Name": "terminating-gateway", "Services": [{"Name": "external"}]}),
        json!({"Kind": "ingress-gateway", "Name": "ingress-gateway",
            "Listeners": [{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": services}]}),
        json!({"Kind": "api-gateway", "Name": "api-gateway",
            "Listeners": [{"Name": "http", "Port": API_GATEWAY_PORT, "Protocol": "http"}]}),
        json!({"Kind": "http-route", "Name": "routes", "Parents": [{"Name": "api-gateway"}], "Rules": [
            {"Matches": [{"Path": {"Match": "prefix", "Value": "/site"}}], "Filters": {"URLRewrite": {"Path": "/"}},
                "Services": [{"Name": "api"}]},
            {"Services": [{"Name": "api"}]},
        ]}),
    ] {
        mesh.write_config_entry(&entry);
    }
    mesh.register_caller(&[
        mesh.upstream_definition("api", UPSTREAM_PORT),
        mesh.upstream_definition("external", EXTERNAL_UPSTREAM_PORT),
    ]);
    for port in DEVICE_ACCESS_PORTS {
        mesh.wait_for_status(port, "api", if port == EXTERNAL_UPSTREAM_PORT { "/redirect" } else { "/start" }, 302);
    }
    mesh
}

#[test]
fn a_client_receives_an_upload_rejection_even_if_it_sends_the_whole_body_first() {
    let mesh = start_mesh_with_device();
    let upload = "x".repeat(16 << 20);
    for port in DEVICE_ACCESS_PORTS {
        let response = mesh.send_to(port, "PUT /reject", "", &upload).unwrap();
        assert_eq!((response.status, response.header("connection")), (413, Some("close")), "{port}");
    }
}

#[test]
fn an_http2_client_receives_a_413_when_a_device_rejects_an_upload() {
    let mesh = start_mesh_with_device();
    let upload = tempfile::NamedTempFile::new().unwrap();
    upload.as_file().set_len(16 << 20).unwrap();
    for port in DEVICE_ACCESS_PORTS.repeat(5) {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-m", "30", "--http2-prior-knowledge", "-o", "/dev/null"]);
        curl.args(["-w", "%{http_code}", "-T"]).arg(upload.path());
        let output = curl.arg(format!("http://{}:{port}/reject", mesh.agent.address)).output().unwrap();
        assert_eq!(real::tools::expect_success(output), "413", "{port}");
    }
}

#[test]
fn the_service_decides_whether_to_send_100_continue() {
    let mesh = start_mesh_with_device();
    for port in DEVICE_ACCESS_PORTS {
        let ask = |path: &str| {
            let mut connection = mesh.open_connection(port).unwrap();
            let head = format!("PUT {path} HTTP/1.1\r\nHost: api\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n");
            connection.send(head.as_bytes()).unwrap();
            (connection.read_response_head().unwrap().status, connection)
        };
        assert_eq!(ask("/reject").0, 413, "{port}");
        let (status, mut connection) = ask("/accept");
        assert_eq!(status, 100, "{port}");
        connection.send(b"data").unwrap();
        assert!(connection.read_response().unwrap().text().ends_with("\r\n\r\ndata"), "{port}");
    }
}

#[test]
fn a_client_still_receives_responses_after_half_closing_the_connection() {
    let mesh = start_mesh_with_device();
    for port in DEVICE_ACCESS_PORTS {
        let mut stream = TcpStream::connect((mesh.agent.address, port)).unwrap();
        stream.write_all(b"GET /redirect HTTP/1.1\r\nHost: api\r\n\r\nGET / HTTP/1.1\r\nHost: api\r\n\r\n").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut connection = Connection::from_stream(stream).unwrap();
        assert_eq!([(); 2].map(|()| connection.read_response().unwrap().status), [302, 200], "{port}");
    }
}

#[test]
fn malformed_headers_are_repaired_only_in_responses_with_unambiguous_framing() {
    let mesh = start_mesh_with_device();
    for port in DEVICE_ACCESS_PORTS {
        let send = |target: &str, headers: &str| mesh.send_to(port, target, headers, "").unwrap();
        let response = send("GET /sloppy", "");
        let repaired = (response.status, response.header("x-folded"), response.header("x-spaced"));
        assert_eq!(repaired, (200, Some("a b"), Some("c")), "{port}");
        assert_eq!(send("GET /ambiguous", "").status, 502, "{port}");
        for headers in ["X-Folded: a\r\n b\r\n", "X-Spaced : c\r\n", "not a header\r\n"] {
            assert_eq!(send("GET /", headers).status, 400, "{port}: {headers}");
        }
    }
}

#[test]
fn header_names_from_an_http2_client_are_capitalized_for_the_service() {
    let mesh = start_mesh_with_device();
    for port in DEVICE_ACCESS_PORTS {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "-m", "30", "--http2-prior-knowledge"]);
        let output = curl.arg(format!("http://{}:{port}/", mesh.agent.address)).output().unwrap();
        let echo = real::tools::expect_success(output);
        for name in ["Host", "User-Agent", "X-Forwarded-Client-Cert"] {
            assert!(echo.contains(&format!("\r\n{name}: ")), "{port}: {echo}");
        }
    }
}

#[test]
fn a_stripped_route_prefix_is_restored_in_the_location_header_of_a_redirect() {
    let mesh = start_mesh_with_device();
    for (port, path, expected) in [
        (UPSTREAM_PORT, "/camera/redirect", "/camera/login?a=1"),
        (UPSTREAM_PORT, "/start", "/login?a=1"),
        (HTTP_GATEWAY_PORT, "/camera/redirect", "/camera/login?a=1"),
        (API_GATEWAY_PORT, "/site/redirect", "/site/login?a=1"),
        (API_GATEWAY_PORT, "/site/camera/redirect", "/site/camera/login?a=1"),
        (API_GATEWAY_PORT, "/site/camera/prefixed", "/site/camera/login"),
    ] {
        let response = mesh.get_with_host_header(port, "api", path).unwrap();
        assert_eq!(response.header("location"), Some(expected), "{port}{path}");
    }
}

#[test]
fn x_forwarded_prefix_is_set_by_routes_and_cannot_be_forged_by_clients() {
    let mesh = start_mesh_with_device();
    let rewritten = [
        (UPSTREAM_PORT, "/camera/a", Some("/camera")),
        (HTTP_GATEWAY_PORT, "/camera/a", Some("/camera")),
        (API_GATEWAY_PORT, "/site/a", Some("/site")),
        (API_GATEWAY_PORT, "/site/camera/a", Some("/site/camera")),
    ];
    for (port, path, expected) in DEVICE_ACCESS_PORTS.map(|port| (port, "/a", None)).into_iter().chain(rewritten) {
        let forged = "X-Forwarded-Prefix: /forged\r\nX_Forwarded_Prefix: /forged\r\n";
        let echo = mesh.send_to(port, &format!("GET {path}"), forged, "").unwrap().text();
        assert!(echo.starts_with("GET /a ") && !echo.contains("forged"), "{port}: {echo}");
        assert_eq!(echo.lines().find_map(|line| line.strip_prefix("X-Forwarded-Prefix: ")), expected, "{port}{path}");
    }
}

#[test]
fn an_http2_upload_gets_100_continue_or_the_whole_rejection() {
    let mesh = start_mesh_with_device();
    let upload = tempfile::NamedTempFile::new().unwrap();
    upload.as_file().set_len(16 << 20).unwrap();
    for port in DEVICE_ACCESS_PORTS {
        for (path, flags, status) in [
            ("reject", ["-T", "-"], 413),
            ("reject-unsized", ["-T", "-"], 413),
            ("reject-slowly", ["--data-binary", "@-"], 413),
            ("accept", ["-HExpect: 100-continue", "-ddata"], 100),
            ("reject", ["-HExpect: 100-continue", "-ddata"], 413),
        ] {
            let mut curl = Command::new("curl");
            curl.args(["-sSi", "--noproxy", "*", "-m", "30", "--http2-prior-knowledge"])
                .args(flags)
                .stdin(upload.reopen().unwrap());
            let printed = real::tools::expect_success(
                curl.arg(format!("http://{}:{port}/{path}", mesh.agent.address)).output().unwrap(),
            );
            assert!(printed.starts_with(&format!("HTTP/2 {status}")), "{port}/{path}: {printed}");
        }
    }
}

#[test]
fn outdated_transfer_encodings_are_accepted_only_in_responses() {
    let mesh = start_mesh_with_device();
    for port in DEVICE_ACCESS_PORTS {
        let send = |target: &str, headers: &str| mesh.send_to(port, target, headers, "").unwrap();
        assert!(send("GET /identity", "").text().starts_with("GET /identity"), "{port}");
        assert_eq!(send("GET /chunks", "").text(), "ok", "{port}");
        assert_eq!(send("GET /sized-chunks", "").text(), "ok", "{port}");
        assert_eq!(send("PUT /", "Transfer-Encoding: identity\r\n").status, 400, "{port}");
    }
}

#[test]
fn a_stripped_route_prefix_is_restored_in_the_path_of_a_cookie() {
    let mesh = start_mesh_with_device();
    for (port, path, expected) in [
        (HTTP_GATEWAY_PORT, "/camera/login", "path=/a; path=/camera/admin; HttpOnly"),
        (API_GATEWAY_PORT, "/site/camera/login", "path=/a; path=/site/camera/admin; HttpOnly"),
        (API_GATEWAY_PORT, "/site/camera/shared-login", "__Host-id=1; Path=/"),
    ] {
        assert_eq!(
            mesh.get_with_host_header(port, "api", path).unwrap().header("set-cookie"),
            Some(expected),
            "{path}"
        );
    }
}

/// Returns the head and body of the response that curl gets from the ingress gateway over HTTP/2.
fn curl_over_http2(mesh: &Mesh, path: &str, flags: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sSi", "--noproxy", "*", "-m", "30", "--http2-prior-knowledge"]).args(flags);
    let url = format!("http://{}:{HTTP_GATEWAY_PORT}{path}", mesh.agent.address);
    real::tools::expect_success(curl.arg(url).output().expect("curl is installed"))
}

#[test]
fn a_cookie_above_the_rewritten_prefix_applies_to_both_paths() {
    let printed = curl_over_http2(&start_mesh_with_device(), "/ui/login", &[]);
    let cookies: Vec<_> = printed.lines().filter_map(|line| line.strip_prefix("set-cookie: ")).collect();
    assert_eq!(cookies, ["id=1; Path=/app", "id=1; Path=/ui"]);
}

#[test]
fn an_http2_client_gets_one_content_length() {
    let printed = curl_over_http2(&start_mesh_with_device(), "/twice", &[]);
    assert!(printed.contains("content-length: 2\r\n") && printed.ends_with("ok"), "{printed}");
}

#[test]
fn a_rejection_of_many_chunks_is_complete_before_an_http2_client_sees_it() {
    let mesh = start_mesh_with_device();
    // The response and the connection run on different threads, and only some interleavings could split the response.
    for _ in 0..100 {
        let printed = curl_over_http2(&mesh, "/reject-in-chunks", &["-HExpect: 100-continue", "-ddata"]);
        assert!(printed.starts_with("HTTP/2 413") && printed.contains("content-length: 500\r\n"), "{printed}");
        assert!(printed.ends_with(&"x".repeat(500)), "{printed}");
    }
}
