//! A Redis check. It sends AUTH if a password is set, then PING, and optionally tests an INFO field.
//! It parses four reply types of RESP 2 (`https://redis.io/docs/latest/develop/reference/protocol-spec/`).

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use lictor_plugin::{Context, Demands, Outcome, Password, Result, bail, tcp, tls};
use serde::Deserialize;

/// The maximum number of bytes that one run reads. An INFO reply is about 5 KiB.
const READ_BYTES_MAX: usize = 256 << 10;

#[derive(Deserialize)]
struct Config {
    address: String,
    #[serde(default)]
    tls: bool,
    username: Option<String>,
    #[serde(flatten)]
    password: Password,
    field: Option<String>,
    #[serde(flatten)]
    demands: Demands,
}

lictor_plugin::check! {
    summary: "Pings a Redis server and optionally checks an INFO field.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the server's address and port"], environment: ["the variable that holds the password, if `password_env` is set"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let began = Instant::now();
    let stream = tls::connect_optionally(&config.address, config.tls, Duration::from_secs(5))?;
    let mut server = tcp::Bounded::new(stream, READ_BYTES_MAX);
    if let Some(password) = config.password.get()? {
        let mut words = vec!["AUTH"];
        words.extend(config.username.as_deref());
        words.push(&password);
        send_command(&mut server, &words).context("could not log in to Redis")?;
    }
    let pong = send_command(&mut server, &["PING"]).context("PING failed")?;
    if pong != "PONG" {
        bail!("unexpected response to PING: {pong:?}");
    }
    let took = began.elapsed().as_secs_f64();
    let outcome = match &config.field {
        Some(field) => {
            let info = send_command(&mut server, &["INFO", "everything"]).context("INFO failed")?;
            config.demands.outcome(field, field_of(&info, field)?)?
        }
        None => Outcome::passing(format!("PONG from {}", config.address)),
    };
    Ok(outcome.gauge("seconds", took))
}

/// Sends a command and reads its reply as text.
fn send_command<S: Read + Write>(server: &mut tcp::Bounded<S>, words: &[&str]) -> Result<String> {
    let mut command = format!("*{}\r\n", words.len());
    for word in words {
        command.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    server.write_all(command.as_bytes())?;
    let line = server.line()?;
    let Some((kind, rest)) = line.split_at_checked(1) else { bail!("the server sent an empty line") };
    match kind {
        "+" | ":" => Ok(rest.to_owned()),
        "-" => bail!("the server returned an error: {rest}"),
        "$" => {
            let length: usize = rest
                .parse()
                .ok()
                .filter(|length| *length < READ_BYTES_MAX)
                .context("the server's reply is malformed or too large")?;
            let bytes = server.exactly(length + 2)?;
            Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
        }
        _ => bail!("the server's response is not in the Redis protocol"),
    }
}

/// Returns the value of a field in an INFO reply.
fn field_of<'a>(info: &'a str, field: &str) -> Result<&'a str> {
    let found = info.lines().find_map(|line| line.trim_end().split_once(':').filter(|(name, _)| *name == field));
    found.map(|(_, value)| value).with_context(|| format!("the server's response to INFO has no field {field}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_replies_and_rejects_malformed_ones() {
        let cases: [(&str, Result<&str, &str>); 6] = [
            ("+PONG\r\n", Ok("PONG")),
            ("$2\r\nab\r\n", Ok("ab")),
            ("-NOAUTH no\r\n", Err("the server returned an error: NOAUTH no")),
            ("$99999999999\r\n", Err("the server's reply is malformed or too large")),
            ("$-1\r\n", Err("the server's reply is malformed or too large")),
            ("HTTP/1.1 400\r\n", Err("the server's response is not in the Redis protocol")),
        ];
        for (said, expected) in cases {
            let mut server = tcp::Bounded::new(tcp::Script::new(said), READ_BYTES_MAX);
            let found = send_command(&mut server, &["PING"]).map_err(|error| error.to_string());
            assert_eq!(found, expected.map(str::to_owned).map_err(str::to_owned), "{said:?}");
        }
    }
}
