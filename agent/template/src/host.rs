//! Gives template functions access to the host: environment, clock, DNS, files and external commands.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::Builder;
use std::time::Duration;

use agent_compat::go::format_io_error;
use agent_render::{CertificateRequest, Issuer, KeyType, RenderHost};
use agent_runtime::env::{Clock, SystemClock, hostname};
use agent_runtime::resolver;
use agent_tls::issue::{CertificateKeyPair, CertificateNames, SigningCa, Validity, template_keys};
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::runtime::Handle;

/// The timeout for commands that the `plugin` function runs.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of a plugin's output, in bytes.
const PLUGIN_OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// The real host that template functions access. Its methods block.
#[derive(Clone)]
pub struct SystemHost {
    /// Evaluates a go-sockaddr expression to select addresses.
    pub addresses: fn(&str) -> Result<String, String>,
    /// The memory limit of the process, in bytes.
    pub memory_limit: Option<u64>,
}

impl RenderHost for SystemHost {
    fn memory_bytes_max(&self) -> Option<usize> {
        // Allow only 1/8 of the limit, because a template function call briefly needs several times as much memory as
        // its arguments occupy.
        self.memory_limit.and_then(|bytes| usize::try_from(bytes / 8).ok())
    }

    fn variable(&self, name: &str) -> Option<String> {
        std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
    }

    fn name(&self) -> String {
        hostname()
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(SystemClock.wall_ms()).unwrap_or(i64::MAX)
    }

    fn random(&self) -> u64 {
        rand::rng().random()
    }

    fn generate_key(&self, key_type: KeyType) -> Result<String, String> {
        match key_type {
            KeyType::Ecdsa => Ok(CertificateKeyPair::generate().map_err(|error| error.to_string())?.pem()),
            KeyType::Ed25519 => template_keys::generate_ed25519_key().map_err(|error| error.to_string()),
        }
    }

    fn issue_certificate(&self, request: &CertificateRequest) -> Result<String, String> {
        let CertificateRequest { common_name, addresses, dns_names, days, key, issuer } = request;
        let common_name = common_name.clone();
        let addresses = addresses.clone();
        let dns_names = dns_names.clone();
        let names = CertificateNames { common_name, dns_names, addresses, uris: Vec::new() };
        let from_ms = SystemClock.wall_ms();
        let validity = Validity { from_ms, until_ms: from_ms + u64::from(*days) * 86_400_000 };
        let subject = template_keys::read_key(key).map_err(|error| error.to_string())?;
        let issued = match issuer {
            Issuer::Subject { is_ca } => template_keys::issue_self_signed(&subject, &names, validity, *is_ca),
            Issuer::Ca { certificate, key } => {
                let ca = SigningCa::read(certificate.as_bytes(), key.as_bytes()).map_err(|error| error.to_string())?;
                ca.sign(&subject.public_key_der(), &names, validity)
            }
        };
        issued.map_err(|error| error.to_string())
    }

    fn validate_certificate(&self, certificate: &str, key: &str) -> Result<(), String> {
        agent_tls::validity_of(certificate).ok_or("the text contains no valid PEM certificate")?;
        template_keys::read_key(key).map(drop).map_err(|error| error.to_string())
    }

    fn plugin(&self, program: &str, arguments: &[String]) -> Result<Vec<u8>, String> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let failed = |reason: &str| format!("exec {program:?}: {reason}");
        let mut child = command.spawn().map_err(|error| failed(&format_io_error(&error)))?;
        agent_runtime::open_files::restore_inherited_limit(Some(child.id()));
        let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let (done, ended) = mpsc::channel();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        // Drain both pipes while the plugin runs, or the plugin could block on a full pipe.
        let readers = Builder::new().spawn(move || read_plugin_pipe(stderr)).and_then(|errors| {
            // Ignore a failed send: the receiver has been dropped if the plugin timed out.
            Builder::new().spawn(move || drop(done.send(read_plugin_pipe(stdout)))).map(|_| errors)
        });
        let printed = ended.recv_timeout(PLUGIN_TIMEOUT);
        if printed.is_err()
            && let Some(group) = group
        {
            // Ignore the error, because the process may have just exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
        let status = child.wait().map_err(|error| failed(&format_io_error(&error)))?;
        let errors = readers.map_err(|error| failed(&format_io_error(&error)))?;
        let Ok(printed) = printed else { return Err(failed("the command did not finish in 30s")) };
        if printed.len() as u64 > PLUGIN_OUTPUT_BYTES_MAX {
            return Err(failed(&format!("the command's output exceeds {PLUGIN_OUTPUT_BYTES_MAX} bytes")));
        }
        match status.success() {
            true => Ok(printed),
            false => {
                let said = errors.join().unwrap_or_default();
                let said = String::from_utf8_lossy(&said).trim().to_owned();
                Err(failed(&format!("{}: {said}", status.to_string().replace("exit status: ", "exit status "))))
            }
        }
    }

    fn addresses(&self, expression: &str) -> Result<String, String> {
        (self.addresses)(expression)
    }

    fn resolve(&self, name: &str) -> Vec<String> {
        let found = look_up(resolver::resolve(name, 0)).into_iter().map(|address| address.ip().to_string());
        found.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn resolve_service(&self, name: &str) -> Vec<(String, [u16; 3])> {
        let records = look_up(resolver::resolve_service(name)).into_iter();
        let mut found: Vec<_> = records.map(|it| (it.target, [it.port, it.priority, it.weight])).collect();
        found.sort();
        found
    }

    fn file_exists(&self, path: &str) -> bool {
        std::fs::metadata(path).is_ok()
    }

    fn print(&self, text: &[u8]) {
        let mut out = std::io::stdout().lock();
        // Ignore errors, because standard output may be closed.
        let _ = out.write_all(text).and_then(|()| out.flush());
    }
}

/// Waits for a lookup. As in confd, one that fails has no results.
fn look_up<T>(lookup: impl Future<Output = std::io::Result<Vec<T>>>) -> Vec<T> {
    Handle::try_current().ok().and_then(|runtime| runtime.block_on(lookup).ok()).unwrap_or_default()
}

fn read_plugin_pipe(from: Option<impl Read>) -> Vec<u8> {
    let mut read = Vec::new();
    if let Some(from) = from {
        // Treat a read error as the end of the output.
        let _ = from.take(PLUGIN_OUTPUT_BYTES_MAX + 1).read_to_end(&mut read);
    }
    read
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_returns_its_stdout_or_an_error() {
        let host = SystemHost { addresses: |_| Err("none".to_owned()), memory_limit: None };
        let run = |line: &str| host.plugin("sh", &["-c".to_owned(), line.to_owned()]);
        assert_eq!(run("echo a; yes | head -c 300000 >&2"), Ok(b"a\n".to_vec()));
        assert_eq!(run("echo no >&2; exit 3"), Err("exec \"sh\": exit status 3: no".to_owned()));
        let missing = host.plugin("/nope", &[]);
        assert_eq!(missing, Err("exec \"/nope\": no such file or directory".to_owned()));
    }
}
