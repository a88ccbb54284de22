//! `tls ca create` and `tls cert create`: write certificates to the current directory, with Consul's file names.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_runtime::env::{Clock, SystemClock};
use agent_tls::issue::{self, CertificateWithKey, Names, SigningCa, Validity};

use super::command::{BASE, Command, Failure, GROUP, Invocation};
use super::options::Http;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Certificates hold from this long before they were made: clocks of small hosts are slow sometimes.
const EARLIER_MS: u64 = 60 * 60 * 1000;

/// The commands below `tls`.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "tls",
        synopsis: "Create a CA and TLS certificates",
        about: "Creates a certificate authority (CA) and TLS certificates in the current directory.",
        examples: &["tls ca create", "tls cert create -server", "tls cert create -client"],
        ..GROUP
    },
    Command {
        name: "tls ca",
        synopsis: "Manage the certificate authority (CA)",
        about: "Creates the CA that signs a cluster's agent certificates.",
        examples: &["tls ca create"],
        ..GROUP
    },
    Command {
        name: "tls ca create",
        synopsis: "Create a CA",
        about: "Writes a CA certificate and its private key. Configure the certificate as ca_file on every\n\
            agent. Keep the key offline: it can sign certificates that all agents trust.",
        examples: &["tls ca create", "tls ca create -name-constraint -additional-name-constraint=example.com"],
        http: Http::No,
        flags: &[
            FlagSpec::value(
                "additional-name-constraint",
                "value",
                "An additional domain for which the CA may issue certificates. Requires -name-constraint.",
            )
            .repeated(),
            FlagSpec::int("days", "Validity in days. The default is 5 years."),
            FlagSpec::value("domain", "string", "Domain of the cluster. The default is consul."),
            FlagSpec::bool(
                "name-constraint",
                "Restrict the CA to the cluster domain, localhost and any \
                 -additional-name-constraint domains.",
            ),
        ],
        run: Some(ca_create),
        ..BASE
    },
    Command {
        name: "tls cert",
        synopsis: "Manage TLS certificates",
        about: "Creates certificates signed by the CA in the current directory.",
        examples: &["tls cert create -server"],
        ..GROUP
    },
    Command {
        name: "tls cert create",
        synopsis: "Create a certificate",
        about: "Writes a certificate and its private key, signed by the CA from `tls ca create`. A server\n\
            certificate lets its holder act as a server, so install it only on servers.",
        examples: &["tls cert create -server -dc=dc1", "tls cert create -client", "tls cert create -cli"],
        http: Http::No,
        flags: &[
            FlagSpec::value(
                "additional-dnsname",
                "value",
                "An additional DNS name for the certificate. May be given several times.",
            )
            .repeated(),
            FlagSpec::value(
                "additional-ipaddress",
                "value",
                "An additional IP address for the certificate. May be given several times.",
            )
            .repeated(),
            FlagSpec::value("ca", "file", "The CA certificate. The default is DOMAIN-agent-ca.pem."),
            FlagSpec::bool("cli", "Create a certificate for the CLI and other API clients."),
            FlagSpec::bool("client", "Create a certificate for a client agent."),
            FlagSpec::int("days", "Validity in days. The default is 1 year."),
            FlagSpec::value("dc", "string", "Datacenter of the agent. The default is dc1."),
            FlagSpec::value("domain", "string", "Domain of the cluster. The default is consul."),
            FlagSpec::value("key", "file", "The CA's private key. The default is DOMAIN-agent-ca-key.pem."),
            FlagSpec::value("node", "string", "Node name to include in a server certificate."),
            FlagSpec::bool("server", "Create a certificate for a server agent."),
        ],
        run: Some(cert_create),
        ..BASE
    },
];

/// `tls ca create`.
fn ca_create(run: &mut Invocation) -> Result<(), Failure> {
    run.no_args()?;
    let domain = run.flags.last("domain").unwrap_or("consul").to_owned();
    let mut domains = Vec::new();
    if run.flags.bool("name-constraint") {
        domains = [run.flags.all("additional-name-constraint"), &["localhost".to_owned(), domain.clone()]].concat();
    } else if !run.flags.all("additional-name-constraint").is_empty() {
        return Err(Failure::new("-additional-name-constraint needs -name-constraint"));
    }
    let (certificate, key) = (format!("{domain}-agent-ca.pem"), format!("{domain}-agent-ca-key.pem"));
    for file in [&certificate, &key] {
        if Path::new(file).exists() {
            return Err(Failure::new(format!("{file} already exists.")));
        }
    }
    let name = format!("{domain} agent CA {:016x}", rand::random::<u64>());
    let made = issue::authority(&name, &domains, validity(run, 5 * 365)?).map_err(Failure::new)?;
    save(run, &made, &certificate, &key)
}

/// `tls cert create`.
fn cert_create(run: &mut Invocation) -> Result<(), Failure> {
    run.no_args()?;
    let kinds: Vec<&str> = ["server", "client", "cli"].into_iter().filter(|kind| run.flags.bool(kind)).collect();
    let [kind] = kinds[..] else { return Err(Failure::new("Please provide either -server, -client, or -cli")) };
    let text = |flag: &str, default: &str| run.flags.last(flag).unwrap_or(default).to_owned();
    let (domain, datacenter) = (text("domain", "consul"), text("dc", "dc1"));
    let node = run.flags.last("node").filter(|node| !node.is_empty());
    if node.is_some() && kind != "server" {
        return Err(Failure::new("-node requires -server"));
    }
    let common_name = format!("{kind}.{datacenter}.{domain}");
    let mut dns_names = run.flags.all("additional-dnsname").to_vec();
    dns_names.extend(node.map(|node| format!("{node}.{common_name}")));
    dns_names.extend([common_name.clone(), "localhost".to_owned()]);
    let mut addresses = Vec::new();
    for written in run.flags.all("additional-ipaddress") {
        let address = written.trim().parse::<IpAddr>();
        addresses.push(
            address
                .map_err(|_| Failure::new(format!("-additional-ipaddress: {written:?} is not a valid IP address")))?,
        );
    }
    if kind != "cli" {
        addresses.push(IpAddr::from([127, 0, 0, 1]));
    }
    let validity = validity(run, 365)?;
    let (ca, ca_key) =
        (text("ca", &format!("{domain}-agent-ca.pem")), text("key", &format!("{domain}-agent-ca-key.pem")));
    let read = |what: &str, file: &str| {
        fs::read(file)
            .map_err(|error| Failure::new(format!("Error reading {what}: open {file}: {}", go::io_error(&error))))
    };
    let authority = SigningCa::read(&read("CA", &ca)?, &read("CA key", &ca_key)?);
    let names = Names { common_name, dns_names, addresses, uris: Vec::new() };
    let made = authority.and_then(|authority| authority.issue(&names, validity));
    let made = made.map_err(|why| Failure::new(format!("{why} ({ca}, {ca_key})")))?;
    if kind == "server" {
        run.line("==> WARNING: A server certificate lets its holder join as a server and read all cluster");
        run.line("    data. Install it only on servers, and protect it like the CA's private key.");
    }
    run.line(&format!("==> Using {ca} and {ca_key}"));
    let (certificate, key) = free_names(&format!("{datacenter}-{kind}-{domain}"));
    save(run, &made, &certificate, &key)
}

/// The first pair of names that no file has.
fn free_names(stem: &str) -> (String, String) {
    let pairs = (0..).map(|number| (format!("{stem}-{number}.pem"), format!("{stem}-{number}-key.pem")));
    let mut free = pairs.filter(|(certificate, key)| !Path::new(certificate).exists() && !Path::new(key).exists());
    free.next().expect("the range of file numbers is unbounded")
}

fn validity(run: &Invocation, default_days: u64) -> Result<Validity, Failure> {
    let days = match run.flags.is_set("days") {
        true => u64::try_from(run.flags.int("days")).unwrap_or(0),
        false => default_days,
    };
    if !(1..=36_500).contains(&days) {
        return Err(Failure::new("-days must be a number from 1 to 36500"));
    }
    let now_ms = SystemClock.wall_ms();
    Ok(Validity { from_ms: now_ms.saturating_sub(EARLIER_MS), until_ms: now_ms + days * DAY_MS })
}

/// Writes both files, neither of them over another. The key is for its owner alone.
fn save(run: &mut Invocation, made: &CertificateWithKey, certificate: &str, key: &str) -> Result<(), Failure> {
    for (file, text, mode) in [(certificate, &made.certificate, 0o644), (key, &made.key, 0o600)] {
        let opened = OpenOptions::new().write(true).create_new(true).mode(mode).open(file);
        let written = opened.and_then(|mut opened| opened.write_all(text.as_bytes()).and_then(|()| opened.sync_all()));
        written.map_err(|error| Failure::new(format!("could not write {file}: {}", go::io_error(&error))))?;
        run.line(&format!("==> Saved {file}"));
    }
    Ok(())
}
