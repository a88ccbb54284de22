//! The `exec` block: a command with its environment, signals and timeouts.

use std::time::Duration;

use rustix::process::Signal;

use super::config_block::ConfigBlock;

/// A command to run.
#[derive(Clone, Debug, PartialEq)]
pub struct Exec {
    /// The program and its arguments. A single string is a shell command line.
    pub command: Vec<String>,
    /// The timeout, or 0 for none.
    pub timeout: Duration,
    /// The maximum random delay before signaling the process, so that hosts do not all act at once.
    pub splay: Duration,
    /// The signal that notifies the process of a change. If unset, the process is restarted.
    pub reload_signal: Option<Signal>,
    /// The signal that asks the process to exit.
    pub kill_signal: Signal,
    /// The grace period after `kill_signal`.
    pub kill_timeout: Duration,
    /// The environment of the process.
    pub env: Environment,
}

/// Selects the environment variables of a child process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Environment {
    /// Whether to inherit no variables from this process.
    pub pristine: bool,
    /// Variables that are always set, as `NAME=value`.
    pub custom: Vec<String>,
    /// Patterns of the variables to inherit. If the list is empty, all variables are inherited.
    pub allowlist: Vec<String>,
    /// Patterns of the variables never to inherit.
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

/// Parses an `exec` block. Returns `None` if the block is disabled or has no command. `timeout` is the default timeout.
///
/// # Errors
/// A key is invalid. The message names the key and the cause.
pub fn parse_exec_block(mut block: ConfigBlock, timeout: Duration) -> Result<Option<Exec>, String> {
    let usual = Exec::default();
    let enabled = block.take_bool("enabled")?.unwrap_or(true);
    let env = match block.take_block("env")? {
        Some(mut env) => {
            let mut both = |new: &'static str, old: &'static str| -> Result<Vec<String>, String> {
                Ok([env.take_strings(new)?, env.take_strings(old)?].into_iter().flatten().flatten().collect())
            };
            let allowlist = both("allowlist", "whitelist")?;
            let denylist = both("denylist", "blacklist")?;
            let found = Environment {
                pristine: env.take_bool("pristine")?.unwrap_or(false),
                custom: env.take_strings("custom")?.unwrap_or_default(),
                allowlist,
                denylist,
            };
            env.finish()?;
            found
        }
        None => Environment::default(),
    };
    let found = Exec {
        command: block.take_strings("command")?.unwrap_or_default(),
        timeout: block.take_duration("timeout")?.unwrap_or(timeout),
        splay: block.take_duration("splay")?.unwrap_or(usual.splay),
        reload_signal: take_signal_setting(&mut block, "reload_signal", None)?,
        kill_signal: take_signal_setting(&mut block, "kill_signal", Some(Signal::INT))?.unwrap_or(Signal::INT),
        kill_timeout: block.take_duration("kill_timeout")?.unwrap_or(usual.kill_timeout),
        env,
    };
    block.finish()?;
    Ok((enabled && found.command.iter().any(|word| !word.is_empty())).then_some(found))
}

/// Takes a signal name from a block. An empty name means no signal.
pub fn take_signal_setting(
    block: &mut ConfigBlock,
    key: &'static str,
    usual: Option<Signal>,
) -> Result<Option<Signal>, String> {
    match block.take_string(key)?.as_deref() {
        None => Ok(usual),
        Some("" | "SIGNULL") => Ok(None),
        Some(name) => match parse_signal_name(name) {
            Some(signal) => Ok(Some(signal)),
            None => {
                Err(format!("{}: unknown signal {name:?}; use a name such as \"SIGHUP\"", block.full_key_name(key)))
            }
        },
    }
}

/// Parses a signal name, with or without the `SIG` prefix.
fn parse_signal_name(name: &str) -> Option<Signal> {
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
