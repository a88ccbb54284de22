//! The text of the files that `init` writes into the configuration directory.

use std::net::SocketAddr;

use agent_cli::host_token::{AGENT_TOKEN_FILE, MANAGEMENT_TOKEN_FILE, SECRETS_FILE};
use agent_cluster::gossip::encode_key;
use agent_compat::hcl::quote;
use agent_core::acl::secondary_tokens::SecondaryTokens;
use agent_daemon::config::Config;
use agent_runtime::env::Env;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::Rng;

use super::plan::{EnrollmentKind, Plan};

/// The name of the main configuration file. The host is initialized once this file exists.
pub(super) const MAIN_FILE: &str = "init.hcl";

/// The file that holds the text of the `-hcl` flag. The agent reads it after [`MAIN_FILE`].
pub(super) const EXTRA_HCL_FILE: &str = "init.local.hcl";

/// Every file that `init` may write.
pub(super) const GENERATED_FILES: [&str; 5] =
    [MAIN_FILE, SECRETS_FILE, EXTRA_HCL_FILE, MANAGEMENT_TOKEN_FILE, AGENT_TOKEN_FILE];

/// The entry of `retry_join` that finds a site's servers after their addresses have changed.
const MDNS_PROVIDER: &str = "provider=mdns service=_lictor._tcp";

/// A file of the configuration directory.
pub(super) struct GeneratedFile {
    pub name: &'static str,
    pub text: String,
}

/// The tokens and the gossip key that `init` generates for one host.
pub(super) struct Secrets {
    agent_token: String,
    /// The management token and the gossip key, if this host forms a new cluster.
    cluster: Option<(String, String)>,
    /// The tokens from the primary datacenter. They take the place of the generated management token.
    pub issued: Option<SecondaryTokens>,
}

impl Secrets {
    pub(super) fn generate(env: &Env, plan: &Plan) -> Secrets {
        let mut key = [0; 32];
        rand::rng().fill_bytes(&mut key);
        let cluster = plan.kind.is_first_server().then(|| (env.uuid(), STANDARD.encode(key)));
        Secrets { agent_token: env.uuid(), cluster, issued: None }
    }

    /// Replaces the generated gossip key with the key in `config`, the merged configuration.
    ///
    /// The operator may already have set a gossip key in a file of their own. That file and the one that `init` writes
    /// then contain the same key, so it does not matter which is loaded last.
    pub(super) fn adopt_gossip_key(&mut self, config: &Config) {
        if let (Some((_, own)), Some(configured)) = (&mut self.cluster, &config.gossip.key) {
            *own = encode_key(configured);
        }
    }
}

/// Returns the configuration and token files that `init` writes for this host.
pub(super) fn files(plan: &Plan, secrets: &Secrets) -> Vec<GeneratedFile> {
    let line = |text: &String| format!("{text}\n");
    let issued = secrets.issued.as_ref().map(|tokens| &tokens.management);
    let texts = [
        (MAIN_FILE, Some(main_file_text(plan))),
        (SECRETS_FILE, Some(secrets_file(secrets) + &proxy_section(plan))),
        (EXTRA_HCL_FILE, plan.hcl.as_ref().map(line)),
        (MANAGEMENT_TOKEN_FILE, secrets.cluster.as_ref().map(|(token, _)| line(issued.unwrap_or(token)))),
        (AGENT_TOKEN_FILE, Some(line(&secrets.agent_token))),
    ];
    texts.into_iter().filter_map(|(name, text)| Some(GeneratedFile { name, text: text? })).collect()
}

fn format_hcl_list(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted: Vec<String> = items.into_iter().map(|item| quote(item.as_ref())).collect();
    format!("[{}]", quoted.join(", "))
}

fn main_file_text(plan: &Plan) -> String {
    let is_server = plan.kind.is_server();
    let sections = [
        Some(identity_section(plan)),
        plan.bind.as_deref().map(|address| format!("bind_addr = {}\n", quote(address))),
        plan.uses_edge_profile
            .then(|| "# Smaller caches and fewer threads, for this small host.\nprofile = \"edge\"\n".into()),
        plan.kind.primary().map(secondary_section),
        Some(acl_section(plan)),
        Some(TLS_SECTION.to_owned()),
        retry_join_section(plan),
        Some("# At its start, the agent joins the members that it last knew.\nrejoin_after_leave = true\n".to_owned()),
        plan.own_wan_address.map(|own| format!("# Sites dial this server here.\nadvertise_addr_wan = \"{own}\"\n")),
        (!plan.wan_addresses.is_empty()).then(|| {
            format!(
                "# The addresses that sites dial.\nwan {{\n  addresses = {}\n}}\n",
                format_hcl_list(&plan.wan_addresses)
            )
        }),
        (is_server && !plan.kind.is_site_node()).then(|| UI_SECTION.to_owned()),
        (is_server && plan.kind.is_site_node()).then(|| MDNS_ANNOUNCE_SECTION.to_owned()),
        plan.kind.is_site_node().then(|| fleet_section(plan)),
    ];
    sections.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

fn identity_section(plan: &Plan) -> String {
    format!(
        "# Written by `lictor init`. You can edit this file, or add other .hcl files to this directory.\n\
         # Check a change with `lictor validate`, and then restart the agent.\n\
         \n\
         # The certificate of this node contains these names, so do not change them.\n\
         datacenter = {}\n\
         node_name  = {}\n\
         server     = {}\n\
         \n\
         data_dir = {}\n",
        quote(&plan.datacenter),
        quote(&plan.node),
        plan.kind.is_server(),
        quote(&plan.data_dir.to_string_lossy()),
    )
}

fn acl_section(plan: &Plan) -> String {
    format!(
        "# A request without a token is denied. The agent obtains the tokens for its own work with its certificate.\n\
         acl {{\n  enabled        = true\n  default_policy = \"deny\"\n\n  enable_token_persistence = true\n{}{}}}\n",
        if plan.kind.primary().is_some() { "  enable_token_replication = true\n" } else { "" },
        if plan.allows_dns { DNS_TOKEN_LINES } else { "" }
    )
}

const DNS_TOKEN_LINES: &str = "
  # Every agent gets a token with which DNS finds all services and nodes.
  enable_dns_token = true
";

const TLS_SECTION: &str = "\
# Agents authenticate each other with certificates from the built-in CA, which they renew by themselves.
tls {
  internal_rpc {
    verify_incoming        = true
    verify_outgoing        = true
    verify_server_hostname = true
  }
}
";

const UI_SECTION: &str = "# The web UI, at http://localhost:8500/ui/.\nui_config {\n  enabled = true\n}\n";

const MDNS_ANNOUNCE_SECTION: &str =
    "# Lets the site's client agents find this server with multicast DNS.\nannounce = true\n";

fn secondary_section(primary: &str) -> String {
    format!(
        "# ACLs and config entries are replicated from this datacenter.\n\
         primary_datacenter = {}\n",
        quote(primary)
    )
}

fn retry_join_section(plan: &Plan) -> Option<String> {
    let mut entries = match &plan.kind {
        EnrollmentKind::FirstServer => return None,
        EnrollmentKind::Secondary(invitation) => {
            return Some(format!(
                "# The primary's addresses and CA, for the first connection. The invitation's secret is removed.\n\
                 retry_join_wan = {}\n",
                format_hcl_list([invitation.without_secret().to_string()])
            ));
        }
        EnrollmentKind::Site(invitation) => {
            return Some(format!(
                "# The hub's name, addresses and CA. The invitation's secret is removed: the hub knows this site by its key.\n\
                 retry_join_wan = {}\n",
                format_hcl_list([invitation.without_secret().to_string()])
            ));
        }
        EnrollmentKind::Member(invitation, _) => {
            let address = |server: &agent_core::ca::invitation::ServerEndpoint| {
                SocketAddr::new(server.address, server.gossip_port).to_string()
            };
            invitation.servers.iter().map(address).collect()
        }
        EnrollmentKind::SiteClient(_) => Vec::new(),
    };
    entries.extend(plan.kind.is_site_node().then(|| MDNS_PROVIDER.to_owned()));
    Some(format!("# The servers to join.\nretry_join = {}\n", format_hcl_list(entries)))
}

fn fleet_section(plan: &Plan) -> String {
    let allows_repair = plan.allows_repair;
    let hub = match &plan.kind {
        EnrollmentKind::SiteClient(invitation) => Some(("client agent", invitation.without_secret())),
        EnrollmentKind::Member(_, settings) => settings.hub_reference().map(|hub| ("server", hub)),
        _ => None,
    };
    let invitation = hub.map_or_else(String::new, |(role, hub)| {
        format!(
            "\n  # The hub's name and CA, without the secret, in case this {role} loses its data directory.\n  \
             invitation = {}\n",
            quote(&hub.to_string())
        )
    });
    let release_keys = match &plan.release_keys[..] {
        [] => "# release_keys = [\"PUBLIC_KEY\"]".to_owned(),
        keys => format!("release_keys = {}", format_hcl_list(keys.iter().map(ToString::to_string))),
    };
    format!(
        r#"# What the hub may do on this node, besides assigning keys, policies, services and network checks.
# Give every node of the site the same block.
fleet {{
  # The hub's templates may write below these directories.
  template_directories = {}

  # DNS answers with the permissions of the hub's policy of this name. Without that policy, it answers nothing.
  dns_policy = "dns"

  # The hub may read this node's recent log and crashes, and run `lictor doctor` on it.
  allow_diagnostics = true

  # While this server cannot start or has no leader, the hub may salvage, recover or reset its data.
  allow_repair = {allows_repair}

  # The hub may update this node with releases that one of these keys has signed. See `lictor release keygen`.
  {release_keys}

  # The hub's checks and templates may run these commands.
  # commands = {{ reload-till = ["systemctl", "reload", "till"] }}

  # The hub's plugins and scripts may connect to these addresses.
  # plugin_allow {{ network = ["127.0.0.1:*", "192.168.1.0/24:9100"] }}
{invitation}}}
"#,
        format_hcl_list([plan.template_dir().to_string_lossy()])
    )
}

fn proxy_section(plan: &Plan) -> String {
    let Some([url, no_proxy]) = &plan.proxy else { return String::new() };
    format!(
        "\n# From HTTPS_PROXY and NO_PROXY, which a service does not inherit.\n\
         wan {{\n  proxy    = {}\n  no_proxy = {}\n}}\n",
        quote(url),
        quote(no_proxy)
    )
}

fn secrets_file(secrets: &Secrets) -> String {
    let mut text = "# Written by `lictor init`. Only the agent may read this file.\n".to_owned();
    let mut tokens = String::new();
    if let Some((management, key)) = &secrets.cluster {
        text += &format!("\n# The first gossip key. `lictor keyring` replaces it.\nencrypt = {}\n", quote(key));
        tokens = format!(
            "    # The token in {MANAGEMENT_TOKEN_FILE}. It is installed at the first start, which disables `acl bootstrap`.\n    \
             initial_management = {}\n\n",
            quote(management)
        );
    }
    if let Some(issued) = &secrets.issued {
        tokens = format!(
            "    # Created by the primary datacenter. Further servers find it by themselves.\n    replication = {}\n\n",
            quote(&issued.replication)
        );
    }
    format!(
        "{text}\nacl {{\n  tokens {{\n{tokens}    # The token in {AGENT_TOKEN_FILE}, for `lictor doctor` and `lictor reload` on this host.\n    \
         agent_recovery = {}\n  }}\n}}\n",
        quote(&secrets.agent_token)
    )
}
