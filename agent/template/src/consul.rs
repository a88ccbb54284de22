//! The `consul` block: how templates connect to the agent.

use std::time::Duration;

use super::config_block::ConfigBlock;
use agent_core::backoff::Backoff;

/// The connection settings for the Consul API. Unset fields fall back to environment variables.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsulSettings {
    /// The agent's address.
    pub address: Option<String>,
    /// The ACL token.
    pub token: Option<String>,
    /// A file that contains the ACL token.
    pub token_file: Option<String>,
    /// Basic auth credentials (`user:password`) for a proxy in front of the agent.
    pub auth: Option<String>,
    /// Whether to use TLS.
    pub https: Option<bool>,
    /// Whether to verify the agent's certificate.
    pub verify: Option<bool>,
    /// The client certificate file.
    pub cert: Option<String>,
    /// The client key file.
    pub key: Option<String>,
    /// The CA certificate file.
    pub ca_cert: Option<String>,
    /// A directory of CA certificates.
    pub ca_path: Option<String>,
    /// The name to verify the agent's certificate against.
    pub server_name: Option<String>,
    /// The retry policy.
    pub retry: RetryPolicy,
}

impl ConsulSettings {
    /// The token and certificate files.
    pub fn files(&self) -> impl Iterator<Item = &String> {
        let files = [&self.token_file, &self.cert, &self.key, &self.ca_cert, &self.ca_path];
        files.into_iter().flatten().filter(|path| !path.is_empty())
    }
}

/// A retry policy with exponential backoff.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryPolicy {
    /// The maximum number of retries, or 0 for no limit.
    pub attempts: u64,
    /// The delay before the first retry. It doubles with each retry.
    pub backoff: Duration,
    /// The maximum delay, or 0 for no limit.
    pub max_backoff: Duration,
}

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy { attempts: 12, backoff: Duration::from_millis(250), max_backoff: Duration::from_secs(60) }
    }
}

impl RetryPolicy {
    /// Makes the retries unlimited. They then need a delay, which a policy for disabled retries lacks.
    pub(crate) fn remove_limit(&mut self) {
        self.attempts = 0;
        if self.backoff.is_zero() {
            self.backoff = RetryPolicy::default().backoff;
        }
    }

    /// Returns the delay after `failures` consecutive failures, or `None` if the retries are exhausted.
    pub fn delay_after_failures(&self, failures: u64) -> Option<Duration> {
        if self.attempts > 0 && failures > self.attempts {
            return None;
        }
        let maximum = if self.max_backoff.is_zero() { Duration::MAX } else { self.max_backoff };
        Some(Backoff::new(self.backoff, maximum).delay_after_doublings(failures.saturating_sub(1).min(20) as u32))
    }
}

/// Parses the `retry` block nested in `block`.
///
/// # Errors
/// A key is invalid. The message names the key and the cause.
pub fn parse_retry_block(block: &mut ConfigBlock) -> Result<RetryPolicy, String> {
    let usual = RetryPolicy::default();
    let Some(mut retry) = block.take_block("retry")? else { return Ok(usual) };
    let enabled = retry.take_bool("enabled")?.unwrap_or(true);
    let found = RetryPolicy {
        attempts: retry.take_number("attempts")?.unwrap_or(usual.attempts),
        backoff: retry.take_duration("backoff")?.unwrap_or(usual.backoff),
        max_backoff: retry.take_duration("max_backoff")?.unwrap_or(usual.max_backoff),
    };
    retry.finish()?;
    Ok(if enabled { found } else { RetryPolicy { attempts: 1, backoff: Duration::ZERO, ..found } })
}

/// Parses the `consul` block.
///
/// # Errors
/// A key is invalid. The message names the key and the cause.
pub fn parse_consul_block(mut block: ConfigBlock) -> Result<ConsulSettings, String> {
    let auth = match block.take_block("auth")? {
        Some(mut auth) => {
            let enabled = auth.take_bool("enabled")?.unwrap_or(true);
            let user = auth.take_string("username")?.unwrap_or_default();
            let password = auth.take_string("password")?;
            auth.finish()?;
            (enabled && !user.is_empty()).then(|| match password {
                Some(password) if !password.is_empty() => format!("{user}:{password}"),
                _ => user,
            })
        }
        None => None,
    };
    let retry = parse_retry_block(&mut block)?;
    // Ignore the `transport` block. Its settings tune large connection pools, but this client uses only a few
    // short-lived connections.
    drop(block.take_block("transport")?);
    let mut consul = ConsulSettings { auth, retry, ..ConsulSettings::default() };
    if let Some(mut ssl) = block.take_block("ssl")? {
        let enabled = ssl.take_bool("enabled")?;
        consul.verify = ssl.take_bool("verify")?;
        consul.cert = ssl.take_string("cert")?;
        consul.key = ssl.take_string("key")?;
        consul.ca_cert = ssl.take_string("ca_cert")?;
        consul.ca_path = ssl.take_string("ca_path")?;
        consul.server_name = ssl.take_string("server_name")?;
        ssl.finish()?;
        let texts = [&consul.cert, &consul.key, &consul.ca_cert, &consul.ca_path, &consul.server_name];
        let says_something = texts.iter().any(|text| text.as_ref().is_some_and(|text| !text.is_empty()));
        consul.https = enabled.or(says_something.then_some(true));
    }
    consul.address = block.take_string("address")?;
    consul.token = block.take_string("token")?;
    consul.token_file = block.take_string("token_file")?;
    if let Some(namespace) = block.take_string("namespace")?.filter(|name| !matches!(name.as_str(), "" | "default")) {
        return Err(format!("consul.namespace {namespace:?} is not supported: use \"default\""));
    }
    block.finish()?;
    Ok(consul)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum_until_retries_are_exhausted() {
        let retry = RetryPolicy { attempts: 3, backoff: Duration::from_secs(1), max_backoff: Duration::from_secs(3) };
        let waits: Vec<Option<u64>> =
            (1..=4).map(|failures| retry.delay_after_failures(failures).map(|wait| wait.as_secs())).collect();
        assert_eq!(waits, [Some(1), Some(2), Some(3), None]);
    }
}
