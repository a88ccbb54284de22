//! Tests that sockets reach only granted destinations, by address or by name.

use crate::fixture::{Fixture, assert_report_contains, network_grants};
use agent_wasm::{Grants, Limits};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Starts a server that replies "welcome" on each connection, and returns its port.
async fn start_welcome_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut hello = [0; 5];
            stream.read_exact(&mut hello).await.unwrap();
            stream.write_all(b"welcome").await.unwrap();
        }
    });
    port
}

#[tokio::test]
async fn connecting_to_a_granted_address_succeeds() {
    let fixture = Fixture::new();
    let port = start_welcome_server().await;
    let grants = network_grants(&[&format!("127.0.0.0/8:{port}")]);
    let ran = fixture.run_hostile_guest("connect", &format!("127.0.0.1:{port}"), &grants, &Limits::default()).await;
    assert_eq!(ran.result.unwrap().output, "welcome");
}

#[tokio::test]
async fn ungranted_addresses_and_ports_are_denied_and_reported() {
    let fixture = Fixture::new();
    let port = start_welcome_server().await;
    let to = format!("127.0.0.1:{port}");
    for grants in [network_grants(&["127.0.0.1:1"]), network_grants(&["10.0.0.0/8:*"])] {
        let ran = fixture.run_hostile_guest("connect", &to, &grants, &Limits::default()).await;
        assert_report_contains(
            &ran,
            &["Critical", &format!("was not allowed to connect to {to} because allow.network does not grant it")],
        );
    }
    let ran = fixture.run_hostile_guest("connect", &to, &Grants::default(), &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "was not allowed to open a socket because allow.network is empty"]);
    let ran =
        fixture.run_hostile_guest("send", "10.0.0.1:53", &network_grants(&["127.0.0.1:*"]), &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "was not allowed to send to 10.0.0.1:53"]);
    let ran = fixture.run_hostile_guest("send", &to, &network_grants(&["127.0.0.1:*"]), &Limits::default()).await;
    assert_report_contains(&ran, &["Passing: 5"]);
}

#[tokio::test]
async fn plugins_cannot_listen() {
    let fixture = Fixture::new();
    let grants = network_grants(&["0.0.0.0/0:*"]);
    let ran = fixture.run_hostile_guest("listen", "0.0.0.0:0", &grants, &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "was not allowed to listen on"]);
    let ran = fixture.run_hostile_guest("listen", "127.0.0.1:8500", &grants, &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "was not allowed to bind a socket to 127.0.0.1:8500"]);
}

#[tokio::test]
async fn an_address_grant_allows_a_host_name_only_while_the_name_resolves_to_that_address() {
    let fixture = Fixture::new();
    let port = start_welcome_server().await;
    let grants = network_grants(&[&format!("127.0.0.1:{port}")]);
    let to = format!("db.example:{port}");
    fixture.names.set("db.example", "127.0.0.1");
    let ran = fixture.run_hostile_guest("connect", &to, &grants, &Limits::default()).await;
    assert_report_contains(&ran, &["Passing: welcome"]);
    fixture.names.set("db.example", "127.0.0.2");
    let ran = fixture.run_hostile_guest("connect", &to, &grants, &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", &format!("was not allowed to connect to 127.0.0.2:{port}")]);
    let ran = fixture.run_hostile_guest("connect", &to, &Grants::default(), &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "was not allowed to resolve db.example"]);
    let ran = fixture.run_hostile_guest("connect", &format!("gone.example:{port}"), &grants, &Limits::default()).await;
    assert_report_contains(&ran, &["Critical"]);
}

#[tokio::test]
async fn the_number_of_sockets_that_a_run_can_open_is_limited() {
    let fixture = Fixture::new();
    let grants = network_grants(&["127.0.0.1:*"]);
    for (kind, open) in [("tcp sockets", 8), ("udp sockets", 8)] {
        let ran = fixture.run_hostile_guest(kind, "10000", &grants, &Limits::default()).await;
        assert_report_contains(
            &ran,
            &["Critical", &format!("{open} open, then"), "exceeded its limit of 8 sockets", "limits.sockets"],
        );
    }
}

#[tokio::test]
async fn the_number_of_dns_lookups_is_limited() {
    let fixture = Fixture::new();
    fixture.names.set("many.example", "127.0.0.1");
    let ran = fixture.run_hostile_guest("names", "10000", &network_grants(&["127.0.0.1:*"]), &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "16 found, then", "exceeded its limit of 16 DNS lookups"]);
}
