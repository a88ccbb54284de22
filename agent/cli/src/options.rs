//! The flags and environment variables that all HTTP commands share.
//!
//! Converts them to client settings. Reads token files and sends nothing.

use agent_compat::go;
use agent_compat::goflag::{FlagSpec, Parsed};

use super::address::Address;
use super::client::Settings;
use super::tls::TlsSettings;

/// Which requests a command makes, and so which shared flags it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Http {
    /// None: a local command.
    No,
    /// To this agent only.
    Agent,
    /// To the servers, which may be another data centre's.
    Servers,
}

const AGENT_FLAGS: &[FlagSpec] = &[
    FlagSpec::value("ca-file", "value", "CA certificate file to trust for HTTPS. Environment: CONSUL_CACERT."),
    FlagSpec::value("ca-path", "value", "Directory of CA certificates to trust for HTTPS. Environment: CONSUL_CAPATH."),
    FlagSpec::value(
        "client-cert",
        "value",
        "Client certificate, for agents that require one. Environment: CONSUL_CLIENT_CERT.",
    ),
    FlagSpec::value("client-key", "value", "Private key of the client certificate. Environment: CONSUL_CLIENT_KEY."),
    FlagSpec::value(
        "http-addr",
        "address",
        "Address of the agent: host:port, http://host:port, https://host:port or unix://path. The default \
         is http://127.0.0.1:8500. Environment: CONSUL_HTTP_ADDR; CONSUL_HTTP_SSL=true selects HTTPS.",
    ),
    FlagSpec::value(
        "tls-server-name",
        "value",
        "Host name that the agent's certificate must be valid for. Environment: CONSUL_TLS_SERVER_NAME.",
    ),
    FlagSpec::value(
        "token",
        "value",
        "ACL token to send. Without one, the agent uses its default token. Environment: CONSUL_HTTP_TOKEN.",
    ),
    FlagSpec::value("token-file", "value", "File to read the ACL token from. Environment: CONSUL_HTTP_TOKEN_FILE."),
];

const SERVER_FLAGS: &[FlagSpec] = &[
    FlagSpec::value("datacenter", "value", "Datacenter to query. The default is the agent's datacenter."),
    FlagSpec::bool(
        "stale",
        "Allow any server to respond, which is faster but may return stale data. The default is false.",
    ),
];

/// The namespace flags, which accept `default` alone.
pub const NAMESPACE_FLAGS: &[FlagSpec] = &[
    FlagSpec::value("namespace", "default", "Namespace to use. Only \"default\" is supported."),
    FlagSpec::value("partition", "default", "Partition to use. Only \"default\" is supported."),
];

impl Http {
    /// The shared flags of a command of this kind.
    pub fn flags(self) -> Vec<FlagSpec> {
        match self {
            Http::No => Vec::new(),
            Http::Agent => AGENT_FLAGS.to_vec(),
            Http::Servers => [AGENT_FLAGS, SERVER_FLAGS].concat(),
        }
    }
}

/// There is one namespace and one partition; naming another must not read or write in this one.
fn refuse_other_tenancies(text: &dyn Fn(&str, &str) -> String) -> Result<(), String> {
    for (flag, variable) in [("namespace", "CONSUL_NAMESPACE"), ("partition", "CONSUL_PARTITION")] {
        let named = text(flag, variable);
        if !matches!(named.as_str(), "" | "default") {
            return Err(format!("there is no {flag} {named:?}: -{flag} and {variable} accept only \"default\""));
        }
    }
    Ok(())
}

/// The client settings that flags, and behind them the environment, ask for.
///
/// # Errors
/// An address that can't be read, or a token file.
pub fn settings(flags: &Parsed, variable: &dyn Fn(&str) -> Option<String>) -> Result<Settings, String> {
    let text = |flag: &str, name: &str| match flags.last(flag) {
        Some(value) if !value.is_empty() => value.to_owned(),
        _ => variable(name).unwrap_or_default(),
    };
    let switch = |name: &str| variable(name).and_then(|value| go::parse_bool(&value));
    let https = switch("CONSUL_HTTP_SSL") == Some(true);
    let address = match text("http-addr", "CONSUL_HTTP_ADDR") {
        empty if empty.is_empty() => Address { https, ..Address::default() },
        given => Address::parse(&given, https)?,
    };
    refuse_other_tenancies(&text)?;
    // A file wins, because the variable for tokens is often set for everything else.
    let token = match text("token-file", "CONSUL_HTTP_TOKEN_FILE") {
        empty if empty.is_empty() => text("token", "CONSUL_HTTP_TOKEN"),
        file => {
            let read = std::fs::read(&file);
            let read =
                read.map_err(|error| format!("Error loading token file: open {file}: {}", go::io_error(&error)))?;
            let text = agent_compat::text::decode(&read);
            text.map_err(|error| format!("Error loading token file: {file}: {error}"))?.trim().to_owned()
        }
    };
    Ok(Settings {
        address,
        token,
        basic_auth: variable("CONSUL_HTTP_AUTH").filter(|auth| !auth.is_empty()),
        datacenter: flags.last("datacenter").unwrap_or_default().to_owned(),
        stale: flags.bool("stale"),
        tls: TlsSettings {
            ca_file: text("ca-file", "CONSUL_CACERT"),
            ca_path: text("ca-path", "CONSUL_CAPATH"),
            client_cert: text("client-cert", "CONSUL_CLIENT_CERT"),
            client_key: text("client-key", "CONSUL_CLIENT_KEY"),
            server_name: text("tls-server-name", "CONSUL_TLS_SERVER_NAME"),
            skip_verify: switch("CONSUL_HTTP_SSL_VERIFY") == Some(false),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_however_its_file_was_saved() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("token").display().to_string();
        let utf16: Vec<u8> = "\u{feff}secret\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let flags =
            agent_compat::goflag::parse(&Http::Agent.flags(), &[format!("-token-file={file}")]).expect("a known flag");
        for bytes in [b"secret\n".as_slice(), b"\xef\xbb\xbfsecret\r\n", &utf16] {
            std::fs::write(&file, bytes).expect("a new file");
            assert_eq!(settings(&flags, &|_| None).map(|found| found.token), Ok("secret".to_owned()));
        }
        std::fs::write(&file, b"secr\xe9t").expect("a new file");
        let refusal = settings(&flags, &|_| None).map(|found| found.token).expect_err("Windows-1252");
        assert!(refusal.contains("column 5: byte 0xE9 is not UTF-8"), "{refusal}");
    }
}
