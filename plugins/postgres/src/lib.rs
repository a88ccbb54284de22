//! A check that logs in to PostgreSQL, optionally runs a query, and tests the first value of the first row.
//!
//! `session.rs` implements protocol 3.0, and `scram.rs` implements password authentication. The check never
//! changes data itself, but the query can, so use a read-only role.

mod scram;
mod session;

use std::time::{Duration, Instant};

use lictor_plugin::{Context, Demands, Outcome, Password, Result, tcp, tls};
use serde::Deserialize;

/// The maximum number of bytes that one run reads.
const READ_BYTES_MAX: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Config {
    address: String,
    #[serde(default)]
    tls: bool,
    user: String,
    database: Option<String>,
    #[serde(flatten)]
    password: Password,
    query: Option<String>,
    #[serde(flatten)]
    demands: Demands,
}

lictor_plugin::check! {
    summary: "Logs in to PostgreSQL and checks the first value that a query returns.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the server's address and port"], environment: ["the variable that holds the password, if `password_env` is set"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let began = Instant::now();
    let password = config.password.get()?;
    let stream = connect(&config)?;
    let database = config.database.as_ref().unwrap_or(&config.user);
    let mut session = session::Session::start(stream, &config.user, database, password.as_deref())
        .context("could not log in to PostgreSQL")?;
    let outcome = match &config.query {
        Some(query) => {
            let value = session.query_first_value(query).context("the query failed")?;
            config.demands.outcome("the query's value", &value.context("the query returned no value")?)?
        }
        None => Outcome::passing(format!("{} let {} in", config.address, config.user)),
    };
    session.end();
    Ok(outcome.gauge("seconds", began.elapsed().as_secs_f64()))
}

fn connect(config: &Config) -> Result<Box<dyn tls::Connection>> {
    if !config.tls {
        return Ok(Box::new(tcp::connect(&config.address, CONNECT_TIMEOUT)?));
    }
    let mut plain = tls::connect_plain(&config.address, CONNECT_TIMEOUT)?;
    session::request_tls(&mut plain).context("could not start TLS")?;
    let mut encrypted = tls::start(plain, CONNECT_TIMEOUT)?;
    // Disable the timeout, so that only the run's wall time limit bounds a query, as on a connection without TLS.
    encrypted.set_timeout(Duration::MAX);
    Ok(Box::new(encrypted))
}
