//! `lictor grant`, and what the agent says while a grant is missing.

use real::systemd_host::SystemdHost;

use super::{DOCTOR, check_result, installed_host};

const CHECKS_OF_THE_HOST: &str = r#"
plugin "host" { bundled = true limits { cpu = "10s" wall = "60s" } allow { system = true disks = ["/home/full", "/var/tmp"] } }
plugin "script" { bundled = true limits { cpu = "10s" wall = "60s" } allow { directories = ["/tmp", "/var"] } }
checks = [
  { name = "disk" plugin = "host" interval = "1s" timeout = "60s" config = { disks = [{ path = "/home/full" }] } },
  { name = "private" plugin = "host" interval = "1s" timeout = "60s" config = { disks = [{ path = "/var/tmp" }] } },
  { name = "home" plugin = "host" interval = "1s" timeout = "60s" config = { mounts = [{ path = "/home" }] } },
  { name = "data" plugin = "host" interval = "1s" timeout = "60s" config = { mounts = [{ path = "/var/lib/lictor" }] } },
  { name = "full" plugin = "host" interval = "1s" timeout = "60s" config = { mounts = [{ path = "/home/full" }] } },
  { name = "alarm" plugin = "script" interval = "1s" timeout = "60s"
    config = { source = "try { files.size('/tmp/alarm'); critical('raised') } catch { passing() }" } },
  { name = "below" plugin = "script" interval = "1s" timeout = "60s"
    config = { source = "passing(files.exists('/var/tmp/alarm'))" } },
]"#;

const OUTPUTS: &str = r#"
log_file = "/var/log/lictor/"
pid_file = "/run/lictor/pid"
backup { directory = "/srv/backups" interval = "1h" }
template {
  contents    = "nodes: {{ len nodes }}"
  destination = "/etc/nginx/snippets/nodes"
  group       = "www-data"
  command     = "service nginx reload"
}"#;

fn assert_contains_all(output: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| output.contains(part)), "expected {parts:?} in:\n{output}");
}

/// Runs a command as a script check would: in the sandbox of the agent, and as its user.
fn as_service(host: &SystemdHost, command: &str) -> String {
    host.run_ok(&format!(
        r#"id=$(systemctl show --value -p MainPID lictor)
           path=$(sudo cat /proc/$id/environ | tr '\0' '\n' | grep ^PATH=)
           sudo nsenter -m -t $id setpriv --reuid=lictor --regid=lictor --clear-groups env "$path" {command} || true"#
    ))
}

#[test]
fn a_check_sees_the_host_or_names_the_sandbox() {
    let (host, _network) = installed_host(&["host", "script"]);
    host.run_ok(
        "sudo lictor init -start
         sudo mkdir /home/full; sudo mount -t tmpfs -o size=4k tmpfs /home/full; echo full | sudo tee /home/full/file
         touch /tmp/alarm /var/tmp/alarm",
    );
    host.write("/etc/lictor.d/checks.hcl", CHECKS_OF_THE_HOST);
    host.run_ok("sudo systemctl reload lictor");
    for (check, hidden) in [("disk", "/home"), ("home", "/home"), ("alarm", "/tmp"), ("below", "/var/tmp")] {
        let result = host.wait_for_output(&check_result(check), &format!("systemd sandbox hides {hidden}"));
        assert_contains_all(&result, &["critical: ", "lictor grant"]);
    }
    host.wait_for_output(&check_result("private"), "% used");
    assert_contains_all(&host.run_failing(DOCTOR), &["WARNING sandbox: The agent cannot read /home/full"]);

    host.run_ok("sudo lictor grant");
    for (check, result) in [
        ("disk", "critical: disk /home/full is 100.0% used"),
        ("home", "critical: /home is not mounted"),
        ("data", "critical: /var/lib/lictor is not mounted"),
        ("full", "passing: /home/full is mounted read-write"),
        ("alarm", "critical: raised"),
        ("below", "passing: true"),
    ] {
        host.wait_for_output(&check_result(check), result);
    }
    assert_contains_all(&as_service(&host, "touch /tmp/new"), &["Read-only file system"]);
    host.run_ok("sudo umount /home/full");
    host.wait_for_output(&check_result("full"), "critical: /home/full is not mounted");

    host.write("/srv/test-alarm", "test ! -e /tmp/alarm || exit 2");
    host.write(
        "/etc/lictor.d/checks.hcl",
        r#"enable_local_script_checks = true
           check { name = "script" args = ["sh", "/srv/test-alarm"] interval = "1s" status = "passing" }"#,
    );
    host.run_ok("sudo lictor grant -revoke; sudo lictor grant");
    host.wait_for_output(&check_result("script"), "critical");
}

#[test]
fn the_configuration_decides_what_the_unit_permits() {
    let (mut host, _network) = installed_host(&[]);
    host.run_ok("sudo sed -i 's|/var/lib/lictor|/srv/my data|' /etc/lictor.d/lictor.hcl");
    assert_contains_all(&host.run_ok("sudo lictor init"), &["+ keep its data in /srv/my data"]);
    host.run_ok("sudo lictor grant -revoke");
    host.run_failing("sudo systemctl enable --now lictor");
    let cause = "systemd sandbox makes /srv/my data read-only: run `lictor grant` as root";
    host.wait_for_output("sudo journalctl -u lictor -p err", cause);
    assert_contains_all(&host.run_ok("sudo lictor grant"), &["+ keep its data in /srv/my data", "Started the agent."]);

    host.write("/etc/lictor.d/outputs.hcl", &OUTPUTS.replace("pid_file", "# pid_file"));
    host.run_ok("sudo systemctl restart lictor");
    let report = host.wait_for_output("sudo lictor doctor", "The template for /etc/nginx/snippets/nodes failed");
    assert_contains_all(&report, &["cannot write /srv/backups for backup.directory", "for log_file", "lictor grant"]);
    assert!(!report.contains("kernel log"), "{report}");
    host.write("/etc/lictor.d/outputs.hcl", OUTPUTS);
    assert_contains_all(&host.run_ok("sudo lictor validate /etc/lictor.d"), &["no grant to write in /var/log/lictor"]);
    let plan = host.run_ok("sudo lictor grant -dry-run; [ ! -e /srv/backups ]");
    assert_eq!(host.run_ok("sudo lictor grant"), format!("{plan}\nRestarted the agent."));
    assert_eq!(host.run_ok("sudo lictor grant"), "The service's grants are up to date.\nReloaded the agent.");

    host.wait_for_output("sudo journalctl -b -u nginx", "Reloaded nginx");
    host.run_ok("sudo rm -f /etc/nginx/snippets/nodes");
    host.reboot();
    host.wait_for_output("stat -c %G /etc/nginx/snippets/nodes", "www-data");
    host.wait_for_output(
        "sudo ls /srv/backups /var/log/lictor /run/lictor/pid | xargs",
        ".snap /var/log/lictor: lictor-",
    );
    host.wait_for_output(DOCTOR, "No problems found");
    assert_eq!(as_service(&host, "systemctl reload nginx"), "");
    assert_contains_all(&as_service(&host, "systemctl restart nginx"), &["Access denied"]);
    assert_eq!(as_service(&host, "systemctl is-active nginx"), "active");

    assert_rollback_keeps_systemctl(&host);
    host.write("/etc/systemd/system/lictor.service.d/path.conf", "[Service]\nEnvironment=PATH=/usr/bin");
    assert_contains_all(&host.run_failing("sudo lictor grant"), &["a drop-in sets PATH"]);

    host.run_ok("sudo rm /etc/lictor.d/outputs.hcl /etc/systemd/system/lictor.service.d/path.conf");
    assert_contains_all(
        &host.run_ok("sudo lictor grant"),
        &["- write in /etc/nginx/snippets", "- run `systemctl reload"],
    );
    assert_eq!(host.run_ok("ls -ld /etc/nginx/snippets | cut -c 1-11"), "drwxr-xr-x");
    assert_contains_all(&as_service(&host, "systemctl reload nginx"), &["Access denied"]);
    assert_contains_all(&as_service(&host, "touch /srv/backups/new"), &["Read-only file system"]);

    assert_files_of_other_programs_keep_working(&host);
    assert_service_cannot_widen_its_grants(&host);
    host.run_ok("sudo sh dist/install.sh --uninstall");
    host.run_failing("ls -d /etc/systemd/system/lictor*");
}

#[test]
fn a_script_check_from_the_api_is_critical_until_it_may_see_the_host() {
    let (host, _network) = installed_host(&[]);
    host.write("/etc/lictor.d/own.hcl", "server = true bootstrap = true enable_script_checks = true");
    host.run_ok("sudo systemctl start lictor; touch /tmp/alarm");
    host.run_ok(
        r#"curl -sf -X PUT localhost:8500/v1/agent/check/register \
           -d '{"Name": "alarm", "Args": ["sh", "-c", "! ls /tmp/alarm"], "Interval": "1s"}'"#,
    );
    let wait_for = |part: &str| {
        let script = format!(
            "timeout 60 sh -c 'until curl -s localhost:8500/v1/agent/checks | grep \"{part}\"; do sleep 0.2; done'"
        );
        host.run_ok(&script)
    };
    assert_contains_all(&wait_for("did not run"), &["critical", "sandbox hides /tmp", "lictor grant"]);

    host.run_ok("sudo lictor grant");

    assert_contains_all(&wait_for("/tmp/alarm"), &["warning"]);
}

#[test]
fn grant_restarts_the_agent_for_a_restriction_that_a_reload_cannot_apply() {
    let (host, _network) = installed_host(&[]);
    host.run_ok("sudo lictor init -start");
    host.write("/etc/lictor.d/strict.hcl", r#"http_config { block_endpoints = ["/v1/kv"] }"#);
    host.run_failing("sudo systemctl reload lictor");
    let status = host.run_ok("systemctl show --value -p StatusText lictor");
    assert_contains_all(&status, &["http_config.block_endpoints are not in effect: restart the agent"]);

    assert_contains_all(
        &host.run_ok("sudo lictor grant"),
        &["Restarted the agent to apply http_config.block_endpoints."],
    );
    assert_contains_all(&host.run_ok("curl -s localhost:8500/v1/kv/key"), &["Endpoint is blocked"]);
    assert_contains_all(&host.run_ok("sudo lictor grant"), &["Reloaded the agent."]);
}

#[test]
fn grant_leaves_the_directories_of_other_programs_alone() {
    let (host, _network) = installed_host(&[]);
    host.write("/etc/ssh/sshd_config.d/sftp.conf", "ChrootDirectory /srv/sftp/%u");
    host.write("/etc/systemd/system/app.service", "[Service]\nExecStart=sleep infinity\nRuntimeDirectory=app");
    host.write("/etc/tmpfiles.d/late.conf", "d /run/late 0750 www-data");
    host.run_ok(
        "sudo lictor init -start; chmod 755 ~; mkdir -m 755 out; mkdir -m 700 private
         sudo mkdir -p /srv/git/home /srv/sftp /var/log/own; sudo useradd --shell /bin/sh --home /srv/git/home git",
    );
    for (directory, cause) in [
        ("/home/op", "a home directory"),
        ("/home/op/.ssh/keys", "the files of the system or of other programs"),
        ("/home/op/private", "the private directory of another user"),
        ("/srv/git", "a home directory"),
        ("/srv/sftp", "the configuration of sshd"),
        ("/run/app", "/etc/systemd/system/app.service"),
        ("/run/app/below", "/etc/systemd/system/app.service"),
        ("/run/late", "/etc/tmpfiles.d/late.conf"),
    ] {
        let state = format!("sudo ls -ld {directory} || true");
        let before = host.run_ok(&state);
        render_into(&host, directory);
        assert_contains_all(&host.run_failing("sudo lictor grant"), &[&format!("not write in {directory},"), cause]);
        assert_eq!(host.run_ok(&state), before);
    }
    for directory in ["/run/own", "/var/log/own", "/home/op/out"] {
        render_into(&host, directory);
        host.run_ok("sudo lictor grant");
        host.wait_for_output(&format!("sudo cat {directory}/file"), "rendered");
        assert_contains_all(&host.run_ok("sudo lictor grant"), &["up to date"]);
    }

    // An earlier grant is taken back once the directory counts as a home.
    host.run_ok("sudo useradd --shell /bin/sh --home /home/op/out guest");
    assert_contains_all(&host.run_failing("sudo lictor grant"), &["- write in /home/op/out", "a home directory"]);
    assert_eq!(host.run_ok("ls -ld out | cut -c 1-11"), "drwxr-xr-x");
}

#[test]
fn a_command_keeps_no_block_and_a_file_in_shared_memory_outlasts_the_service() {
    let (host, _network) = installed_host(&[]);
    host.write("/etc/systemd/system/slow.service", "[Service]\nType=oneshot\nExecStart=sleep infinity");
    host.write(
        "/etc/lictor.d/slow.hcl",
        r#"template {
             contents    = "rendered"
             destination = "/dev/shm/file"
             command     = "systemctl --no-block restart slow && echo returned >/dev/shm/result"
           }"#,
    );
    host.run_ok("sudo lictor init -start");
    host.wait_for_output("sudo cat /dev/shm/file", "rendered");
    host.wait_for_output("systemctl is-active slow", "activating");
    host.wait_for_output("sudo cat /dev/shm/result", "returned");

    assert_eq!(host.run_ok("sudo systemctl stop lictor; sudo cat /dev/shm/file"), "rendered");
}

fn render_into(host: &SystemdHost, directory: &str) {
    let template = format!(r#"template {{ contents = "rendered" destination = "{directory}/file" perms = "0644" }}"#);
    host.write("/etc/lictor.d/file.hcl", &template);
}

/// An older binary exits with 127 for a command that it lacks.
fn assert_rollback_keeps_systemctl(host: &SystemdHost) {
    host.write("/usr/local/bin/lictor", "#!/bin/sh\necho Usage >&2; exit 127");
    host.run_ok("sudo chmod +x /usr/local/bin/lictor");
    assert_eq!(as_service(host, "systemctl is-active nginx"), "active");
    assert_contains_all(&as_service(host, "systemctl reload nginx"), &["Access denied"]);
    host.run_ok("sudo rm /usr/local/bin/lictor");
}

fn assert_files_of_other_programs_keep_working(host: &SystemdHost) {
    let configure = |text: &str| host.write("/etc/lictor.d/other.hcl", text);
    configure(r#"log_file = "/var/log/nginx/lictor.log""#);
    assert_contains_all(&host.run_failing("sudo lictor grant"), &["holds the logs of another program"]);

    let template = |more: &str| format!(r#"template {{ contents = "new" destination = "/srv/app/key" {more} }}"#);
    host.run_ok("echo old | sudo install -D -g www-data -m 640 /dev/stdin /srv/app/key");
    configure(&template(""));
    assert_contains_all(&host.run_failing("sudo lictor grant"), &[r#"Set group = "www-data""#]);
    configure(&template(r#"group = "www-data" backup = true"#));
    host.run_ok("sudo lictor grant");
    host.wait_for_output("sudo -u www-data cat /srv/app/key; sudo cat /srv/app/key.bak", "newold");

    host.run_ok("sudo mv /srv/app /srv/app.old; sudo mkdir /srv/app; sudo lictor grant");
    host.wait_for_output("cat /srv/app/key", "new");

    configure(r#"log_file = "/var/log/lictor.log""#);
    host.write("/etc/systemd/system/lictor.service.d/own.conf", "[Service]\nReadWritePaths=/var/log");
    host.run_ok(
        "sudo systemctl daemon-reload; sudo lictor grant -dry-run
         sudo rm /etc/lictor.d/other.hcl /etc/systemd/system/lictor.service.d/own.conf",
    );
}

fn assert_service_cannot_widen_its_grants(host: &SystemdHost) {
    let template = |path: &str| format!("template {{ contents = \"x\" destination = \"{path}\" }}");
    for (path, refusal) in
        [("/etc/hosts", "must not write in /etc,"), ("/etc/lictor.d/x.hcl", "write in /etc/lictor.d,")]
    {
        host.write("/etc/lictor.d/wide.hcl", &template(path));
        assert_contains_all(&host.run_failing("sudo lictor grant"), &[refusal]);
    }

    host.write("/etc/lictor.d/wide.hcl", &template("/opt/app/out/file"));
    host.run_ok("sudo lictor grant");
    host.wait_for_output("cat /opt/app/out/file", "x");
    as_service(host, "ln -sf /etc/cron.d/job /opt/app/out/file");
    assert_contains_all(&host.run_failing("sudo lictor grant"), &["/opt/app/out/file is a link"]);
    host.run_failing("grep cron /etc/systemd/system/lictor.service.d/00-grant.conf");

    host.run_ok(
        "sudo rm /etc/lictor.d/wide.hcl; sudo touch /opt/app/out/x.hcl; sudo ln -s /opt/app/out/x.hcl /etc/lictor.d",
    );
    assert_contains_all(&host.run_failing("sudo lictor grant"), &["the service can change /opt/app/out/x.hcl"]);
}
