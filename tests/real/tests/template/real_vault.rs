//! Templates against a Vault dev server. `just ecosystem` installs Vault and runs these tests; CI does not.

use real::tools::expect_success;

use super::*;

struct Vault {
    url: String,
    directory: tempfile::TempDir,
    _server: Option<RunningCommand>,
}

impl Vault {
    /// Starts a server with TLS on a loopback address.
    fn start() -> Vault {
        let address = format!("{}:8200", unique_address());
        let directory = tempfile::tempdir().expect("a temporary directory");
        let vault = Vault { url: format!("https://{address}"), directory, _server: None };
        let mut server = vault.command(&format!(
            "server -dev-tls -dev-tls-cert-dir=. -dev-root-token-id=root -dev-listen-address={address}"
        ));
        server.stdout(Stdio::null());
        let vault = Vault { _server: Some(RunningCommand::start(server)), ..vault };
        let is_ready =
            || vault.command("kv put secret/app password=one").output().expect("Vault can be started").status.success();
        poll_until(AGENT_TIMEOUT * 4, "Vault", || is_ready().then_some(()));
        vault
    }

    fn set_vault_environment(&self, command: &mut Command) {
        let folder = self.directory.path();
        command.current_dir(folder).env("HOME", folder).env("VAULT_ADDR", &self.url).env("VAULT_TOKEN", "root");
        command.env("VAULT_CACERT", folder.join("vault-ca.pem")).env("VAULT_TLS_SERVER_NAME", "localhost");
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(std::env::var("VAULT").expect("VAULT is the path of the vault binary"));
        self.set_vault_environment(command.args(line.split(' ')));
        // Disable update checks, cloud probes and desktop keyrings.
        command.envs([
            ("CHECKPOINT_DISABLE", "1"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("SNOWFLAKE_DISABLE_PLATFORM_DETECTION", "true"),
            ("DBUS_SESSION_BUS_ADDRESS", "/dev/null"),
        ]);
        command
    }

    fn run(&self, line: &str) -> String {
        expect_success(self.command(line).output().expect("Vault can be started")).trim().to_owned()
    }

    fn lictor_template_command(&self, text: &str, words: &[&str]) -> Command {
        write_config_file(self.directory.path(), "t", text);
        let mut command =
            template_command(self.directory.path(), unique_address(), &[&["-template=t:out"], words].concat());
        self.set_vault_environment(&mut command);
        command
    }

    /// Waits until the rendered file differs from `previous`.
    fn wait_for_changed_output(&self, previous: &str) -> String {
        let read = || fs::read_to_string(self.directory.path().join("out")).ok();
        poll_until(AGENT_TIMEOUT * 2, "a new file", || read().filter(|text| text != previous))
    }
}

#[test]
#[ignore = "needs Vault: run `just ecosystem`"]
fn a_template_is_rendered_again_when_its_vault_secret_changes() {
    let vault = Vault::start();
    write_config_file(vault.directory.path(), "policy", r#"path "secret/*" { capabilities = ["read", "list"] }"#);
    vault.run("policy write reader policy");
    let wrapped = vault.run("token create -policy=reader -period=6s -wrap-ttl=5m -field=wrapping_token");
    let words = [&format!("-vault-token={wrapped}"), "-vault-unwrap-token", "-vault-default-lease-duration=1s"];
    let text = r#"{{ secrets "secret" }} {{ with secret "secret/app" }}{{ .Data.data.password }}{{ end }}"#;
    let reader = RunningCommand::start(vault.lictor_template_command(text, &words));
    assert_eq!(vault.wait_for_changed_output(""), "[app] one");

    // Test token renewal. Start a second `lictor template` process, whose template creates a token. That process must
    // keep renewing the new token until its maximum TTL of 15 seconds ends.
    //
    // This also tests the first process. Its own token has a period of 6 seconds, so that token expires in the meantime
    // unless the first process renews it.
    let text = r#"{{ with secret "auth/token/create" "policies=reader" "ttl=6s" "explicit_max_ttl=15s" }}{{ .Auth.ClientToken }}{{ end }}"#;
    let folder = vault.directory.path();
    write_config_file(folder, "token.ctmpl", text);
    let mut command = template_command(folder, unique_address(), &["-template=token.ctmpl:token:echo >>tokens"]);
    vault.set_vault_environment(&mut command);
    let _creator = RunningCommand::start(command);
    wait_for_file_content(&folder.join("tokens"), "\n");
    let lookup = format!("token lookup {}", fs::read_to_string(folder.join("token")).unwrap());
    poll_until(AGENT_TIMEOUT, "a renewal", || vault.run(&lookup).contains("last_renewal").then_some(()));
    wait_for_file_content(&folder.join("tokens"), "\n\n");

    vault.run("kv put secret/app password=two");
    assert_eq!(vault.wait_for_changed_output("[app] one"), "[app] two");
    drop(reader);
}

#[test]
#[ignore = "needs Vault: run `just ecosystem`"]
fn a_vault_certificate_is_reused_until_it_is_due_for_renewal() {
    let vault = Vault::start();
    vault.run("secrets enable pki");
    vault.run("write pki/root/generate/internal common_name=root key_type=ec ttl=24h");
    vault.run("write pki/roles/web allow_any_name=true key_type=ec");
    let text = |ttl: &str| {
        format!(
            r#"{{{{ with pkiCert "pki/issue/web" "common_name=web" "ttl={ttl}" }}}}{{{{ .Cert }}}}{{{{ .CA }}}}{{{{ .Key }}}}{{{{ end }}}}"#
        )
    };
    let running = RunningCommand::start(vault.lictor_template_command(&text("3s"), &[]));
    vault.wait_for_changed_output(&vault.wait_for_changed_output(""));
    drop(running);
    fs::remove_file(vault.directory.path().join("out")).unwrap();
    let [first, second] = [(); 2].map(|()| {
        expect_success(vault.lictor_template_command(&text("1h"), &["-once"]).output().unwrap());
        vault.wait_for_changed_output("")
    });
    assert_eq!((first.matches("-----BEGIN").count(), &first), (3, &second));
}
