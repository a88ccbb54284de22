//! Sends each log line to the local syslog daemon as a datagram, like syslog(3).

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Level;

/// The socket of the syslog daemon.
const SYSLOG_SOCKET_PATH: &str = "/dev/log";

/// The write timeout. A line that the daemon does not accept in time is dropped from syslog.
const SYSLOG_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The facility names, indexed by facility code.
const FACILITIES: [&str; 24] = [
    "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP", "", "", "",
    "", "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4", "LOCAL5", "LOCAL6", "LOCAL7",
];

/// The facility and program name to tag lines with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyslogOptions {
    facility: usize,
    name: String,
}

impl SyslogOptions {
    /// Creates options from a facility name and a program name.
    ///
    /// # Errors
    /// The facility is unknown.
    pub fn new(facility: &str, name: &str) -> Result<SyslogOptions, String> {
        let wanted = facility.to_ascii_uppercase();
        let number = FACILITIES.iter().position(|known| *known == wanted).filter(|_| !wanted.is_empty());
        let facility = number
            .ok_or_else(|| format!("unknown syslog facility {facility:?}: use LOCAL0 to LOCAL7, DAEMON or USER"))?;
        Ok(SyslogOptions { facility, name: name.to_owned() })
    }
}

/// A syslog client.
pub(super) struct Syslog {
    socket: UnixDatagram,
    path: PathBuf,
    options: SyslogOptions,
}

impl Syslog {
    /// Creates the client. The daemon need not be running yet.
    ///
    /// # Errors
    /// The socket can't be created.
    pub(super) fn open(options: &SyslogOptions) -> io::Result<Syslog> {
        Syslog::at_socket(Path::new(SYSLOG_SOCKET_PATH), options)
    }

    fn at_socket(path: &Path, options: &SyslogOptions) -> io::Result<Syslog> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SYSLOG_WRITE_TIMEOUT))?;
        Ok(Syslog { socket, path: path.to_owned(), options: options.clone() })
    }

    /// Returns a warning that lines are being dropped, if the daemon is unreachable.
    pub(super) fn connection_warning(&self) -> Option<String> {
        let error = UnixDatagram::unbound().and_then(|socket| socket.connect(&self.path)).err()?;
        Some(format!(
            "could not connect to syslog at {}, discarding lines until it is available: {error}",
            self.path.display()
        ))
    }

    /// Sends a line to syslog. The line has no timestamp, because the syslog daemon adds one.
    pub(super) fn write(&self, level: Level, text: &str) {
        let severity = match level {
            Level::Error => 3,
            Level::Warn => 4,
            Level::Info => 6,
            Level::Debug | Level::Trace => 7,
        };
        let SyslogOptions { facility, name } = &self.options;
        let message = format!("<{}>{name}[{}]: {}", facility * 8 + severity, std::process::id(), text.trim_end());
        // Ignore errors: the daemon may be restarting. Each line is addressed by path, so later lines reach the
        // restarted daemon.
        let _ = self.socket.send_to(message.as_bytes(), &self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logging_resumes_after_the_syslog_daemon_restarts() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("log");
        let options = SyslogOptions::new("local3", "lictor").expect("it is a facility");
        let syslog = Syslog::at_socket(&path, &options).expect("a socket");
        assert!(syslog.connection_warning().is_some_and(|text| text.contains("could not connect to syslog")));
        let daemon = UnixDatagram::bind(&path).expect("a socket");
        assert_eq!(syslog.connection_warning(), None);
        let heard = |daemon: &UnixDatagram| {
            let mut heard = [0; 100];
            let count = daemon.recv(&mut heard).expect("a line");
            String::from_utf8_lossy(&heard[..count]).into_owned()
        };
        syslog.write(Level::Warn, "[WARN]  agent: dry\n");
        let id = std::process::id();
        assert_eq!(heard(&daemon), format!("<156>lictor[{id}]: [WARN]  agent: dry"));
        drop(daemon);
        std::fs::remove_file(&path).expect("the socket");
        syslog.write(Level::Info, "lost\n");
        let daemon = UnixDatagram::bind(&path).expect("a socket");
        syslog.write(Level::Info, "found\n");
        assert_eq!(heard(&daemon), format!("<158>lictor[{id}]: found"));
    }

    #[test]
    fn parses_facility_names() {
        assert_eq!(SyslogOptions::new("DAEMON", "x").map(|options| options.facility), Ok(3));
        for wrong in ["", "LOCAL8"] {
            let reason = SyslogOptions::new(wrong, "x").expect_err("it is no facility");
            assert!(reason.contains(&format!("{wrong:?}")), "{reason}");
        }
    }
}
