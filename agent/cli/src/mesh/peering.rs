//! `peering`: other clusters that see the services exported to them.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use serde_json::{Map, Value, json};

use crate::client::{Answer, Call};
use crate::command::{BASE, Command, Failure, GROUP, Invocation, list, text};
use crate::options::Http;
use crate::table::columns;

const PEERING: Command = Command { http: Http::Servers, ..BASE };

const NAME: FlagSpec = FlagSpec::value("name", "value", "What this cluster calls the other one.");
const META: FlagSpec = FlagSpec::pair("meta", "Metadata as key=value. May be given several times.").repeated();
const FORMAT: FlagSpec = FlagSpec::value("format", "value", "How to print it: pretty or json. Default: pretty.");

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "peering",
        synopsis: "Share services with other clusters",
        about: "A peer is another cluster that sees the services exported to it, and nothing else. One side makes\na token, the other comes with it. `config write` with an entry exported-services exports services.",
        examples: &[
            "peering generate-token -name=east",
            "peering establish -name=west -peering-token=TOKEN",
            "peering list",
        ],
        ..GROUP
    },
    Command {
        name: "peering generate-token",
        synopsis: "Make the token by which another cluster becomes a peer",
        about: "Prints a token. It is good for one cluster: take it there, and run `peering establish`.",
        flags: &[
            NAME,
            META,
            FlagSpec::value(
                "server-external-addresses",
                "value",
                "Where the other cluster reaches these servers, as HOST:PORT with commas between. Default: their own\naddresses.",
            ),
            FORMAT,
        ],
        run: Some(generate),
        ..PEERING
    },
    Command {
        name: "peering establish",
        synopsis: "Become the peer of another cluster",
        about: "Comes to the cluster that made a token. Nothing has to be let into this one.",
        flags: &[NAME, META, FlagSpec::value("peering-token", "value", "The token of the other cluster.")],
        run: Some(establish),
        ..PEERING
    },
    Command {
        name: "peering read",
        synopsis: "Show a peer",
        about: "Shows how it stands with a peer, and how many services both export to each other.",
        flags: &[NAME, FORMAT],
        run: Some(read),
        ..PEERING
    },
    Command {
        name: "peering list",
        synopsis: "List the peers",
        about: "Lists the peers.",
        flags: &[FORMAT],
        run: Some(all),
        ..PEERING
    },
    Command {
        name: "peering exported-services",
        synopsis: "List the services that a peer sees",
        about: "Lists the services that are exported to a peer.",
        flags: &[NAME, FORMAT],
        run: Some(exported),
        ..PEERING
    },
    Command {
        name: "peering delete",
        synopsis: "End a peering",
        about: "Ends a peering: neither cluster sees services of the other from then on.",
        flags: &[NAME],
        run: Some(delete),
        ..PEERING
    },
];

fn name(run: &Invocation) -> Result<String, Failure> {
    let name = run.flags.last("name").filter(|name| !name.is_empty());
    name.map(str::to_owned).ok_or_else(|| Failure::new("Missing the required -name flag"))
}

fn prints_json(run: &Invocation) -> Result<bool, Failure> {
    match run.flags.last("format").unwrap_or_default() {
        "" | "pretty" => Ok(false),
        "json" => Ok(true),
        other => Err(Failure::new(format!("Invalid format {other:?}: write pretty or json"))),
    }
}

fn print_json(run: &mut Invocation, value: &Value) {
    run.line(&serde_json::to_string_pretty(value).expect("it is JSON"));
}

fn metadata(run: &Invocation) -> Map<String, Value> {
    run.flags.pairs("meta").map(|(key, value)| (key.to_owned(), value.into())).collect()
}

fn ask(run: &Invocation, call: Call, doing: &str) -> Result<Answer, Failure> {
    let answered = run.client()?.send(call).and_then(Answer::ok);
    answered.map_err(|error| Failure::new(format!("Error {doing}: {error}")))
}

fn body(value: &Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

fn generate(run: &mut Invocation) -> Result<(), Failure> {
    let (name, as_json) = (name(run)?, prints_json(run)?);
    let addresses = run.flags.last("server-external-addresses").unwrap_or_default();
    let addresses: Vec<&str> = addresses.split(',').map(str::trim).filter(|address| !address.is_empty()).collect();
    let wanted = json!({"PeerName": name, "Meta": metadata(run), "ServerExternalAddresses": addresses});
    let call = Call::new("POST", "/v1/peering/token").body(body(&wanted));
    let made = ask(run, call, &format!("generating peering token for {name}"))?.json().map_err(Failure::new)?;
    match as_json {
        true => print_json(run, &made),
        false => run.line(&text(&made, "PeeringToken")),
    }
    Ok(())
}

fn establish(run: &mut Invocation) -> Result<(), Failure> {
    let name = name(run)?;
    let token = run.flags.last("peering-token").filter(|token| !token.is_empty());
    let token = token.ok_or_else(|| Failure::new("Missing the required -peering-token flag"))?;
    let wanted = json!({"PeerName": name, "PeeringToken": token, "Meta": metadata(run)});
    let call = Call::new("POST", "/v1/peering/establish").body(body(&wanted));
    ask(run, call, &format!("establishing peering for {name}"))?;
    run.line(&format!("Successfully established peering connection with {name}"));
    Ok(())
}

/// A peer, which has to be there.
fn found(run: &Invocation) -> Result<Value, Failure> {
    let name = name(run)?;
    let call = Call::new("GET", format!("/v1/peering/{}", escape_path(&name)));
    let answer = run.client()?.send(call).map_err(|error| Failure::new(format!("Error reading peering: {error}")))?;
    match answer.status {
        404 => Err(Failure::new(format!("No peering with name {name} found."))),
        _ => answer
            .ok()
            .and_then(|answer| answer.json())
            .map_err(|error| Failure::new(format!("Error reading peering: {error}"))),
    }
}

fn services(peer: &Value, which: &str) -> usize {
    list(&peer["StreamStatus"][which]).len()
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    let as_json = prints_json(run)?;
    let peer = found(run)?;
    if as_json {
        print_json(run, &peer);
        return Ok(());
    }
    let line = |title: &str, value: String| format!("{:<24}{value}", format!("{title}:"));
    let mut lines =
        vec![line("Name", text(&peer, "Name")), line("ID", text(&peer, "ID")), line("State", text(&peer, "State"))];
    if peer["LastError"].is_string() {
        lines.push(line("Last Error", text(&peer, "LastError")));
    }
    let meta = peer["Meta"].as_object().into_iter().flatten();
    lines.extend(meta.map(|(key, value)| line("Meta", format!("{key}={}", value.as_str().unwrap_or_default()))));
    lines.push(line("Peer ID", text(&peer, "PeerID")));
    lines.push(line("Peer Datacenter", text(&peer["Remote"], "Datacenter")));
    lines.push(line("Peer Server Name", text(&peer, "PeerServerName")));
    let addresses = list(&peer["PeerServerAddresses"]).iter().filter_map(Value::as_str);
    lines.extend(addresses.map(|address| line("Peer Server Address", address.to_owned())));
    lines.push(line("Imported Services", services(&peer, "ImportedServices").to_string()));
    lines.push(line("Exported Services", services(&peer, "ExportedServices").to_string()));
    lines.push(line("Create Index", text(&peer, "CreateIndex")));
    lines.push(line("Modify Index", text(&peer, "ModifyIndex")));
    run.line(&lines.join("\n"));
    Ok(())
}

fn all(run: &mut Invocation) -> Result<(), Failure> {
    let as_json = prints_json(run)?;
    let peers = ask(run, Call::new("GET", "/v1/peerings"), "listing peerings")?.json().map_err(Failure::new)?;
    if as_json {
        print_json(run, &peers);
        return Ok(());
    }
    if list(&peers).is_empty() {
        run.line("There are no peering connections.");
        return Ok(());
    }
    let titles = ["Name", "State", "Imported Svcs", "Exported Svcs", "Meta"].map(str::to_owned).to_vec();
    let row = |peer: &Value| {
        let meta = peer["Meta"].as_object().into_iter().flatten();
        let meta: Vec<String> =
            meta.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
        let count = |which| services(peer, which).to_string();
        vec![
            text(peer, "Name"),
            text(peer, "State"),
            count("ImportedServices"),
            count("ExportedServices"),
            meta.join(","),
        ]
    };
    let rows: Vec<Vec<String>> = [titles].into_iter().chain(list(&peers).iter().map(row)).collect();
    run.line(&columns(&rows));
    Ok(())
}

fn exported(run: &mut Invocation) -> Result<(), Failure> {
    let as_json = prints_json(run)?;
    let peer = found(run)?;
    let names = &peer["StreamStatus"]["ExportedServices"];
    if as_json {
        print_json(run, names);
        return Ok(());
    }
    for name in list(names).iter().filter_map(Value::as_str) {
        run.line(name);
    }
    Ok(())
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let name = name(run)?;
    found(run)?;
    ask(run, Call::new("DELETE", format!("/v1/peering/{}", escape_path(&name))), "deleting peering")?;
    run.line(&format!("Successfully submitted peering connection, {name}, for deletion"));
    Ok(())
}
