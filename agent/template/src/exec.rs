//! The `exec` block: a command with its environment, signals and timeouts.

use std::time::Duration;

use rustix::process::Signal;

use super::block::Block;

/// A program to run.
#[derive(Clone, Debug, PartialEq)]
pub struct Exec {
    /// The program and its arguments. A single text is for a shell.
    pub command: Vec<String>,
    /// How long it may take; 0 for any time.
    pub timeout: Duration,
    /// The most that is waited before it is signalled, so that not all machines do it at once.
    pub splay: Duration,
    /// What tells it about a change; without one it is started anew.
    pub reload_signal: Option<Signal>,
    /// What asks it to end.
    pub kill_signal: Signal,
    /// How long it then gets.
    pub kill_timeout: Duration,
    /// Its environment.
    pub env: Environment,
}

/// Which variables a program gets.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Environment {
    /// None of ours.
    pub pristine: bool,
    /// These in any case, as `NAME=value`.
    pub custom: Vec<String>,
    /// Ours by patterns; empty for all.
    pub allowlist: Vec<String>,
    /// Those that it never gets.
    pub denylist: Vec<String>,
}

impl Default for Exec {
    fn default() -> Exec {
        Exec {
            command: Vec::new(),
            timeout: Duration::ZERO,
            splay: Duration::ZERO,
            reload_signal: None,
            kill_signal: Signal::INT,
            kill_timeout: Duration::from_secs(30),
            env: Environment::default(),
        }
    }
}

/// A block that says what runs; nothing when it is off. `timeout` holds unless the block has one.
///
/// # Errors
/// The key that can't be used, and why; the same below.
pub fn exec(mut block: Block, timeout: Duration) -> Result<Option<Exec>, String> {
    let usual = Exec::default();
    let enabled = block.bool("enabled")?.unwrap_or(true);
    let env = match block.block("env")? {
        Some(mut env) => {
            let mut both = |new: &'static str, old: &'static str| -> Result<Vec<String>, String> {
                Ok([env.texts(new)?, env.texts(old)?].into_iter().flatten().flatten().collect())
            };
            let (allowlist, denylist) = (both("allowlist", "whitelist")?, both("denylist", "blacklist")?);
            let found = Environment {
                pristine: env.bool("pristine")?.unwrap_or(false),
                custom: env.texts("custom")?.unwrap_or_default(),
                allowlist,
                denylist,
            };
            env.finish()?;
            found
        }
        None => Environment::default(),
    };
    let found = Exec {
        command: block.texts("command")?.unwrap_or_default(),
        timeout: block.duration("timeout")?.unwrap_or(timeout),
        splay: block.duration("splay")?.unwrap_or(usual.splay),
        reload_signal: signal(&mut block, "reload_signal", None)?,
        kill_signal: signal(&mut block, "kill_signal", Some(Signal::INT))?.unwrap_or(Signal::INT),
        kill_timeout: block.duration("kill_timeout")?.unwrap_or(usual.kill_timeout),
        env,
    };
    block.finish()?;
    Ok((enabled && found.command.iter().any(|word| !word.is_empty())).then_some(found))
}

/// A signal by name; an empty name is none.
pub fn signal(block: &mut Block, key: &'static str, usual: Option<Signal>) -> Result<Option<Signal>, String> {
    match block.text(key)?.as_deref() {
        None => Ok(usual),
        Some("" | "SIGNULL") => Ok(None),
        Some(name) => match signal_of(name) {
            Some(signal) => Ok(Some(signal)),
            None => Err(format!("{}: unknown signal {name:?}; use a name such as \"SIGHUP\"", block.name(key))),
        },
    }
}

/// A signal by its name, with or without `SIG`.
fn signal_of(name: &str) -> Option<Signal> {
    let name = name.to_uppercase();
    Some(match name.strip_prefix("SIG").unwrap_or(&name) {
        "ABRT" => Signal::ABORT,
        "ALRM" => Signal::ALARM,
        "CHLD" => Signal::CHILD,
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "IO" => Signal::IO,
        "KILL" => Signal::KILL,
        "PIPE" => Signal::PIPE,
        "PROF" => Signal::PROF,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "TSTP" => Signal::TSTP,
        "TTIN" => Signal::TTIN,
        "TTOU" => Signal::TTOU,
        "URG" => Signal::URG,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "VTALRM" => Signal::VTALARM,
        "WINCH" => Signal::WINCH,
        "XCPU" => Signal::XCPU,
        "XFSZ" => Signal::XFSZ,
        _ => return None,
    })
}
