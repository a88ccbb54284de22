//! `api-gateway` entries with their routes and certificates.

use super::*;

const ROOT_TOKEN: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";

fn api_gateway(listeners: Value) -> Value {
    json!({"Kind": "api-gateway", "Name": "gw", "Listeners": listeners})
}

fn https_gateway(kind: &str, names: &[&str]) -> Value {
    let certificates: Vec<Value> = names.iter().map(|name| json!({"Kind": kind, "Name": name})).collect();
    api_gateway(
        json!([{"Name": "https", "Port": TLS_GATEWAY_PORT, "Protocol": "http", "TLS": {"Certificates": certificates}}]),
    )
}

fn http_route(rules: Value) -> Value {
    json!({"Kind": "http-route", "Name": "routes", "Parents": [{"Name": "gw"}], "Rules": rules})
}

fn inline_certificate(directory: &Path, host: &str) -> Value {
    let [chain, key] = write_self_signed_certificate(directory, host);
    json!({"Kind": "inline-certificate", "Name": host, "Certificate": chain, "PrivateKey": key})
}

#[test]
fn an_api_gateway_forwards_requests_according_to_the_rules_of_its_routes() {
    let mesh = Mesh::with_gateways("");
    let _backends = ["api", "shop"].map(|name| mesh.add_instance(name, name));
    mesh.register_gateway("api-gateway", 0);
    mesh.write_config_entry(&api_gateway(
        json!([{"Name": "http", "Port": HTTP_GATEWAY_PORT, "Protocol": "http"}, {"Name": "tcp", "Port": TCP_GATEWAY_PORT}]),
    ));
    mesh.write_config_entry(
        &json!({"Kind": "tcp-route", "Name": "raw", "Parents": [{"Name": "gw"}], "Services": [{"Name": "shop"}]}),
    );
    let path = |kind: &str, value: &str| json!([{"Path": {"Match": kind, "Value": value}}]);
    mesh.write_config_entry(&http_route(json!([
        {"Matches": path("prefix", "/shop"), "Services": [{"Name": "shop"}],
            "Filters": {"URLRewrite": {"Path": "/"}, "Headers": [{"Add": {"x-route": "shop"}}]},
            "ResponseFilters": {"Headers": [{"Set": {"x-frame-options": "deny"}}]}},
        {"Matches": path("exact", "/hang"), "Services": [{"Name": "api"}],
            "Filters": {"TimeoutFilter": {"RequestTimeout": "100ms"}}},
    ])));

    let response = mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/shop/cart?item=1", 200);
    assert!(
        response.text().starts_with("GET /cart?item=1 ") && response.text().contains("X-Route: shop\r\n"),
        "{}",
        response.text()
    );
    assert_eq!((responding_instance_id(&response), response.header("x-frame-options")), ("shop", Some("deny")));
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/hang", 504);
    assert_eq!(mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/shop/../other").unwrap().status, 404);
    assert_eq!(responding_instance_id(&mesh.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 200)), "shop");
    assert_eq!(mesh.gateway_services(), ["api:8080", "shop:8080", "shop:8081"]);
}

#[test]
fn a_listener_selects_its_certificate_by_sni() {
    let mesh = Mesh::with_gateways("");
    let directory = tempfile::tempdir().unwrap();
    let _backend = mesh.add_instance("api", "api");
    let hosts = ["a.test", "b.test"];
    mesh.register_gateway("api-gateway", 0);
    mesh.write_config_entry(&https_gateway("inline-certificate", &hosts));
    mesh.write_config_entry(&http_route(json!([{"Services": [{"Name": "api"}]}])));
    // The first iteration creates the certificates, and the second replaces them.
    for _ in 0..2 {
        hosts.iter().for_each(|host| mesh.write_config_entry(&inline_certificate(directory.path(), host)));
        for host in hosts {
            poll_until(AGENT_TIMEOUT, host, || mesh.curl(host, &directory.path().join(format!("{host}.pem")), &[]));
        }
    }
    let mut mismatched = inline_certificate(directory.path(), "c.test");
    mismatched["PrivateKey"] = inline_certificate(directory.path(), "d.test")["PrivateKey"].take();
    let rejected = request(mesh.agent.address, "PUT", "/v1/config", mismatched.to_string().as_bytes());
    assert!(rejected.status == 500 && rejected.text().contains("does not belong"), "{}", rejected.text());

    mesh.send_api_write("DELETE", "/v1/config/inline-certificate/b.test", &Value::Null);
    mesh.wait_until_port_closed(TLS_GATEWAY_PORT);
}

#[test]
fn a_gateway_reloads_key_files_and_rejects_files_outside_the_key_directory() {
    let [allowed, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut mesh = Mesh::with_gateways(&format!("connect {{ gateway_key_dir = {:?} }}", allowed.path()));
    let _backend = mesh.add_instance("api", "api");
    mesh.register_gateway("api-gateway", 0);
    mesh.write_config_entry(&https_gateway("file-system-certificate", &["files"]));
    mesh.write_config_entry(&http_route(json!([{"Services": [{"Name": "api"}]}])));
    let files = |chain: &Path, key: &Path| json!({"Kind": "file-system-certificate", "Name": "files", "Certificate": chain, "PrivateKey": key});

    write_self_signed_certificate(other.path(), "a.test");
    let chain = other.path().join("a.test.pem");
    let link = allowed.path().join("link.key");
    std::os::unix::fs::symlink(other.path().join("a.test.key"), &link).unwrap();
    mesh.write_config_entry(&files(&chain, &link));
    poll_until(AGENT_TIMEOUT, "the listener", || mesh.open_connection(TLS_GATEWAY_PORT).ok());
    assert_eq!(mesh.curl("a.test", &chain, &[]), None);
    mesh.agent.wait_for_line("is not inside connect.gateway_key_dir");

    let chain = allowed.path().join("a.test.pem");
    mesh.write_config_entry(&files(&chain, &allowed.path().join("a.test.key")));
    for _ in 0..2 {
        write_self_signed_certificate(allowed.path(), "a.test");
        poll_until(AGENT_TIMEOUT, "the current certificate", || mesh.curl("a.test", &chain, &[]));
    }
}

#[test]
fn reading_a_private_key_requires_mesh_write_permission_or_the_gateway_token() {
    let acl = format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT_TOKEN}" default = "{ROOT_TOKEN}" }} }}"#
    );
    let mut mesh = Mesh::with_gateways(&acl);
    let directory = tempfile::tempdir().unwrap();
    let certificate = inline_certificate(directory.path(), "a.test");
    mesh.write_config_entry(&certificate);
    mesh.write_config_entry(&https_gateway("inline-certificate", &["a.test"]));
    let address = mesh.agent.address;
    let key = text(&certificate["PrivateKey"]).lines().nth(1).unwrap();
    let token = |name: &str, rules: &str| -> Value {
        mesh.send_api_write("PUT", "/v1/acl/policy", &json!({"Name": name, "Rules": rules}));
        let created =
            request(address, "PUT", "/v1/acl/token", json!({"Policies": [{"Name": name}]}).to_string().as_bytes());
        serde_json::from_slice(&created.body).unwrap()
    };
    let reader = token(
        "reader",
        r#"operator = "read" service_prefix "" { policy = "read" } service "web" { policy = "write" }"#,
    );
    let writer = token("writer", r#"mesh = "write""#);
    let gateway = token("gateway", r#"service "gw" { policy = "write" }"#);
    for (path, expected) in [
        ("config/inline-certificate/a.test", [(200, false), (200, true), (403, false)]),
        ("config/inline-certificate", [(200, false), (200, true), (200, false)]),
        ("internal/config/records", [(200, false), (403, false), (403, false)]),
        ("internal/connect/gateway/api-gateway/gw", [(403, false), (403, false), (200, true)]),
    ] {
        let read =
            |token: &Value| request(address, "GET", &format!("/v1/{path}?token={}", text(&token["SecretID"])), b"");
        let found =
            [&reader, &writer, &gateway].map(read).map(|response| (response.status, response.text().contains(key)));
        assert_eq!(found, expected, "{path}");
    }

    let service = json!({"Kind": "api-gateway", "Name": "gw", "Address": address.to_string()});
    mesh.send_api_write("PUT", &format!("/v1/agent/service/register?token={}", text(&gateway["SecretID"])), &service);
    poll_until(AGENT_TIMEOUT, "the listener", || mesh.open_connection(TLS_GATEWAY_PORT).ok());
    mesh.send_api_write("DELETE", &format!("/v1/acl/token/{}", text(&gateway["AccessorID"])), &Value::Null);
    mesh.wait_until_port_closed(TLS_GATEWAY_PORT);
    assert!(mesh.agent.output_lines().iter().all(|line| !line.contains(key)));
}

#[test]
fn path_traversal_cannot_escape_the_prefix_of_a_route() {
    let mesh = Mesh::with_gateways("");
    let _backend = mesh.add_instance("api", "api");
    mesh.register_gateway("api-gateway", 0);
    mesh.write_config_entry(&api_gateway(json!([{"Name": "http", "Port": HTTP_GATEWAY_PORT, "Protocol": "http"}])));
    let rule = |prefix: &str, filters: Value| json!({"Matches": [{"Path": {"Match": "prefix", "Value": prefix}}], "Filters": filters, "Services": [{"Name": "api"}]});
    mesh.write_config_entry(&http_route(json!([
        rule("/public", Value::Null),
        rule("/assets", json!({"URLRewrite": {"Path": "/public/"}}))
    ])));
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/public/a", 200);
    for path in [
        "/public/..%2fx",
        "/public/%2e%2e%5Cx",
        "/public/..;/x",
        "/assets/..%2fx",
        "/assets..%2fx",
        "/assets../x",
        "/assets..",
    ] {
        assert_eq!(mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", path).unwrap().status, 400, "{path}");
    }
    for path in ["/publicity", "/public/a%2Fb", "/assets/..a/b..;c", "/public/.well-known"] {
        assert_eq!(mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", path).unwrap().status, 200, "{path}");
    }
    let forged = "X_Forwarded_Proto: forged\r\nConnection: Upgrade\r\nUpgrade: h2c, é\r\n";
    let echo = mesh.send_to(HTTP_GATEWAY_PORT, "GET /public", forged, "").unwrap().text();
    assert!(echo.starts_with("GET /public ") && !echo.contains("forged") && !echo.contains("h2c"), "{echo}");
}

#[test]
fn a_gateway_logs_each_listener_that_it_opens_or_closes() {
    let mut mesh = Mesh::with_gateways("");
    let occupied = std::net::TcpListener::bind((mesh.agent.address, HTTP_GATEWAY_PORT)).unwrap();
    mesh.register_gateway("api-gateway", 0);
    mesh.write_config_entry(&api_gateway(json!([{"Name": "http", "Port": HTTP_GATEWAY_PORT, "Protocol": "http"}])));
    mesh.agent.wait_for_line("could not open a proxy listener");
    assert!(mesh.agent.output_lines().iter().all(|line| !line.contains("Gateway is listening")));
    drop(occupied);
    mesh.agent.wait_for_line("Gateway is listening");

    mesh.register_gateway("api-gatway", 0);
    for text in ["is unknown, so no proxy or gateway runs", "Closing a proxy or gateway listener"] {
        poll_until(AGENT_TIMEOUT, text, || {
            mesh.agent.output_lines().iter().any(|line| line.contains(text)).then_some(())
        });
    }
    let folder = tempfile::tempdir().unwrap();
    let config = r#"data_dir = "data" bind_addr = "127.0.0.1" service { name = "gw" kind = "api-gatway" }"#;
    let (_, output) =
        mesh.agent.run_cli(&["validate", &real::agent::write_config_file(folder.path(), "gw.hcl", config)]);
    assert!(output.contains("is unknown, so no proxy or gateway runs"), "{output}");
}

#[test]
fn config_commands_explain_why_a_route_or_listener_does_not_work() {
    let mesh = Mesh::with_gateways("");
    let directory = tempfile::tempdir().unwrap();
    let config = |verb: &str, kind: &str, name: &str| {
        let (succeeded, output) =
            mesh.agent.run_cli(&["config", verb, &format!("-kind={kind}"), &format!("-name={name}")]);
        assert!(succeeded, "{output}");
        output
    };
    mesh.write_config_entry(&api_gateway(json!([{"Name": "raw", "Port": TCP_GATEWAY_PORT, "Protocol": "tcp"}])));
    for (kind, name, parent, expected) in [
        ("tcp-route", "first", json!({"Name": "gw"}), ""),
        ("tcp-route", "second", json!({"Name": "gw"}), "the older tcp-route \"first\" applies"),
        ("tcp-route", "third", json!({"Name": "gx"}), "\"gx\" does not exist"),
        ("tcp-route", "fourth", json!({"Name": "gw", "SectionName": "row"}), "with the name \"row\""),
        ("http-route", "fifth", json!({"Name": "gw"}), "with the protocol http"),
    ] {
        let mut route = json!({"Kind": kind, "Name": name, "Parents": [parent]});
        if kind == "tcp-route" {
            route["Services"] = json!([{"Name": "api"}]);
        }
        mesh.write_config_entry(&route);
        let output = config("read", kind, name);
        assert!(output.contains(expected) && output.contains("Warning") != expected.is_empty(), "{output}");
    }

    let key = rcgen::KeyPair::generate().unwrap();
    let mut expired = rcgen::CertificateParams::default();
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let chain = expired.self_signed(&key).unwrap().pem();
    let key = key.serialize_pem();
    mesh.write_config_entry(
        &json!({"Kind": "inline-certificate", "Name": "old", "Certificate": chain, "PrivateKey": key}),
    );
    assert!(config("read", "inline-certificate", "old").contains("Warning: Certificate has expired"));

    mesh.write_config_entry(&inline_certificate(directory.path(), "a.test"));
    mesh.write_config_entry(&https_gateway("inline-certificate", &["a.test"]));
    assert!(!config("delete", "inline-certificate", "old").contains("Warning"));
    let output = config("delete", "inline-certificate", "a.test");
    assert!(output.contains("Warning: api-gateway/gw: listener") && output.contains("stays closed"), "{output}");
}
