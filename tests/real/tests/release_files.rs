//! The files of a release travel from `fleet apply` through a hub of three servers to the nodes of a site.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use agent_core::signature::SigningKey;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::{Encoding, Manifest, Package, ReleaseFile, SignedRelease};
use real::address::unique_address;
use real::agent::{Agent, write_config_file};
use real::http::request;
use real::pool::poll_until;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::process::Signal;
use serde_json::Value;

/// The timeout for each wait. It allows for elections on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a server waits for a chunk from another server.
const SERVER_CHUNK_FETCH_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn a_release_file_survives_the_loss_of_a_hub_server_and_reaches_only_assigned_sites() {
    let disk = tempfile::tempdir().unwrap();
    let start = |node: &str, address: Ipv4Addr, seeds: &[Ipv4Addr], config: &str| {
        let file = write_config_file(disk.path(), &format!("{node}.hcl"), &format!("server = true\n{config}"));
        let mut agent = Agent::start_member(disk.path(), node, address, seeds, &["-config-file", &file]);
        agent.wait_for_line("agent running!");
        agent
    };
    let addresses = [(); 3].map(|()| unique_address());
    let config = format!("datacenter = \"hub\" bootstrap_expect = 3 wan {{ addresses = [\"{}:8302\"] }}", addresses[0]);
    let [hub, _second, third] = [0, 1, 2].map(|it| start(&format!("hub{it}"), addresses[it], &addresses, &config));
    poll_until(WAIT_TIMEOUT, "three voters", || {
        (hub.run_cli(&["operator", "raft", "list-peers"]).1.matches("true").count() == 3).then_some(())
    });
    let [shop, other] = ["shop", "other"].map(|name| {
        let invitation = hub.invite(&["-site"]);
        let config = format!(
            "datacenter = {name:?} bootstrap = true retry_join_wan = [{invitation:?}] \
             limits {{ kv_max_value_size = 4096 }}"
        );
        start(name, unique_address(), &[], &config)
    });
    let fleet = disk.path().join("fleet");
    let mut content = vec![0; 600_000];
    SystemRandom::new().fill(&mut content).unwrap();
    let [blob] = write_release(&fleet.join("releases/r1"), [&content[..]]);
    let apply = |text: &str| {
        fs::write(fleet.join("fleet.hcl"), text).unwrap();
        hub.run_cli_ok(&["fleet", "apply", "-detach", &fleet.display().to_string()])
    };
    let copies = [0, 1, 2].map(|it| disk.path().join(format!("hub{it}/releases/files/{}", blob.digest.hex())));

    let output = apply(r#"assignment "all" { release = "releases/r1" }"#);
    assert!(output.contains("release r1 (sequence 1)") && !output.contains("Signatures"), "{output}");
    assert!(copies.iter().filter(|path| fs::read(path).is_ok_and(|copy| copy == content)).count() >= 2);
    for name in ["shop", "other"] {
        wait_for_json(&hub, &format!("/v1/site/{name}"), |site| site["Report"]["AppliedRevision"] == 1);
    }

    // Check that the hub refuses a release file to a site that is no longer assigned the release.
    //
    // Revision 2 assigns the release only to the site "shop". The site "other" gets an oversized value, so it rejects
    // revision 2 and stays on revision 1. Revision 1 includes the release, so that site still requests the file.
    let only_shop = format!(
        r#"site "shop" {{ release = "releases/r1" }}
           site "other" {{ keys "c/" {{ values = {{ large = "{}" }} }} }}"#,
        "x".repeat(5000)
    );
    assert!(!apply(&only_shop).contains("release file"));
    wait_for_json(&hub, "/v1/site/other", |site| site["Report"]["Rejected"]["Revision"] == 2);
    wait_for_error(&other, blob, "not part of a release that is assigned to this site");
    wait_for_json(&shop, "/v1/internal/hub-contact/shop?revision=2", |reply| reply["IsStable"] == true);
    wait_for_json(&shop, "/v1/internal/hub-contact/shop?revision=1", |reply| reply["IsStable"] == false);

    for path in copies.iter().filter(|path| path.exists()) {
        fs::remove_file(path).unwrap();
    }
    wait_for_error(&shop, blob, "run `lictor fleet apply` again");
    let output = apply(&only_shop);
    assert!(output.contains("No changes") && output.contains("Uploading 1 release file (600000 bytes)"), "{output}");

    fs::write(&copies[0], vec![0_u8; content.len()]).unwrap();
    third.kill();
    assert!(poll_until(WAIT_TIMEOUT, "the file at the site", || read_file(&shop, blob).ok()) == content);
    assert!(fs::read(&copies[0]).unwrap() == content);
    assert!(!disk.path().join("other/releases/files").join(blob.digest.hex()).exists());
}

#[test]
fn a_site_waits_for_an_unresponsive_server_only_once_when_downloading_several_files() {
    let disk = tempfile::tempdir().unwrap();
    let arguments = ["-server", "-bootstrap", "-datacenter=hub"];
    let mut hub = Agent::start_member(disk.path(), "hub", unique_address(), &[], &arguments);
    let addresses = [(); 3].map(|()| unique_address());
    let arguments = ["-server", "-bootstrap-expect=3", "-datacenter=shop"];
    let servers = [0, 1, 2]
        .map(|it| Agent::start_member(disk.path(), &format!("box{it}"), addresses[it], &addresses, &arguments));
    hub.wait_for_leadership();
    let invitation = hub.invite(&["-site"]);
    poll_until(WAIT_TIMEOUT, "the admission", || servers[0].run_cli(&["join", "-wan", &invitation]).0.then_some(()));
    let fleet = disk.path().join("fleet");
    let [first, second] = write_release(&fleet.join("r1"), [&b"first"[..], &b"second"[..]]);
    fs::write(fleet.join("fleet.hcl"), r#"assignment "all" { release = "r1" }"#).unwrap();
    hub.run_cli_ok(&["fleet", "apply", "-detach", &fleet.display().to_string()]);
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["AppliedRevision"] == 1);
    let leader = poll_until(WAIT_TIMEOUT, "a leader", || {
        let leader = request(addresses[0], "GET", "/v1/status/leader", b"").text();
        addresses.iter().position(|address| leader.contains(&format!("{address}:")))
    });

    servers[(leader + 1) % 3].signal(Signal::STOP);
    let download = |blob| poll_until(WAIT_TIMEOUT, "the file", || read_file(&servers[leader], blob).ok());
    assert_eq!(download(first), b"first");
    let started = Instant::now();
    assert_eq!(download(second), b"second");
    assert!(started.elapsed() < SERVER_CHUNK_FETCH_TIMEOUT, "the second file has waited for the stopped server too");
}

/// Writes a signed release with one downloadable package for each element of `contents`.
fn write_release<const N: usize>(directory: &Path, contents: [&[u8]; N]) -> [BlobRef; N] {
    let blobs = contents.map(BlobRef::of);
    let packages = blobs.map(|blob| Package { blob, encoding: Encoding::Lzma2, base: None }).to_vec();
    let file = ReleaseFile { content: blobs[0], packages };
    let manifest = Manifest { name: "r1".into(), sequence: 1, config: Some(file), ..Manifest::default() };
    let text = SignedRelease::sign(&manifest, &[SigningKey::from_seed(&[1; 32]).0]).expect("a valid manifest");
    fs::create_dir_all(directory.join("files")).expect("a writable directory");
    fs::write(directory.join("release.json"), text).expect("a writable file");
    for (blob, content) in blobs.iter().zip(contents) {
        fs::write(directory.join("files").join(blob.digest.hex()), content).expect("a writable file");
    }
    blobs
}

/// Reads a file chunk by chunk, as a client agent does. If a response contains no chunk, returns that response's body
/// as the error.
fn read_file(site: &Agent, blob: BlobRef) -> Result<Vec<u8>, String> {
    let mut content = Vec::new();
    while (content.len() as u64) < blob.size {
        let query = format!("digest={}&size={}&offset={}", blob.digest.hex(), blob.size, content.len());
        let response = request(site.address, "GET", &format!("/v1/internal/release-file/till?{query}"), b"");
        if response.status != 200 || response.body.is_empty() {
            return Err(response.text());
        }
        content.extend(response.body);
    }
    Ok(content)
}

fn wait_for_error(site: &Agent, blob: BlobRef, expected: &str) {
    poll_until(WAIT_TIMEOUT, expected, || read_file(site, blob).err().filter(|error| error.contains(expected)));
}

fn wait_for_json(agent: &Agent, path: &str, is_wanted: impl Fn(&Value) -> bool) {
    poll_until(WAIT_TIMEOUT, path, || {
        serde_json::from_slice::<Value>(&request(agent.address, "GET", path, b"").body).ok().filter(&is_wanted)
    });
}
