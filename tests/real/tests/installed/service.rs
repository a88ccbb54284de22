//! The unit behaves like those of other programs, and keeps working with what operators added to that of 0.10.

use super::{DOCTOR, installed_host};

#[test]
fn a_broken_file_is_reported_at_the_reload_and_after_the_next_boot() {
    let (mut host, _network) = installed_host(&[]);
    host.run_ok("sudo lictor init -start");
    host.write("/etc/lictor.d/wrong.hcl", "encrypt = \"not-for-everyone\"");
    host.run_failing("sudo systemctl reload lictor");
    let status = host.run_ok("systemctl is-active lictor; systemctl show --value -p StatusText lictor");
    assert!(status.starts_with("active\nThe last reload failed: ") && !status.contains("not-for-everyone"), "{status}");
    assert!(host.run_failing(DOCTOR).contains("CRITICAL settings: The last reload failed"));
    let problems = host.wait_for_output("sudo journalctl -u lictor -p warning -o cat", "[ERROR]");
    assert!(problems.contains("Reload failed") && !problems.contains("[INFO]"), "{problems}");

    host.run_ok("sudo mv /etc/lictor.d/wrong.hcl .; sudo systemctl reload lictor");
    host.wait_for_output(DOCTOR, "No problems found");
    assert_eq!(host.run_ok("systemctl show --value -p StatusText lictor"), "");

    host.run_ok("sudo mv wrong.hcl /etc/lictor.d");
    host.reboot();
    assert!(host.run_ok("systemctl is-failed lictor; systemctl show -p StatusText lictor").contains("cannot start: "));

    // A secret that appears later is no reason to give up.
    host.write(
        "/etc/lictor.d/wrong.hcl",
        "secret \"t\" { file = \"/srv/late\" }\nacl { tokens { dns = \"${secret:t}\" } }",
    );
    host.run_failing("sudo systemctl start lictor");
    host.write("/srv/late", "token");
    host.wait_for_output("sudo lictor members", "alive");

    host.run_ok("sudo sed -i 's|/srv/late|/run/credentials/lictor.service/t|' /etc/lictor.d/wrong.hcl");
    host.write("/etc/systemd/system/lictor.service.d/override.conf", "[Service]\nLoadCredential=t:/srv/late");
    host.run_ok("sudo systemctl daemon-reload; sudo systemctl restart lictor; sudo lictor grant");
    assert!(host.run_ok("sudo lictor leave").contains("run: systemctl disable lictor"));
    host.wait_for_output("systemctl is-active lictor", "inactive");
    assert!(host.run_ok("sudo lictor validate /etc/lictor.d").contains("exists only while its unit runs"));
}

#[test]
fn the_drop_ins_of_0_10_keep_working() {
    let (mut host, _network) = installed_host(&[]);
    let drop_in = "[Unit]\nAfter=nginx.service\n[Service]\nType=notify-reload\nExecReload=\nRuntimeDirectory=lictor";
    host.write("/etc/systemd/system/lictor.service.d/override.conf", drop_in);
    host.write(
        "/etc/lictor.d/own.hcl",
        "template { contents = \"{{ len nodes }}\" destination = \"/etc/nginx/own/n\" }",
    );
    host.run_ok(
        "sudo groupadd docker; sudo cp /usr/share/lictor/systemd/*.conf /etc/systemd/system/lictor.service.d
         sudo install -d -o lictor /etc/nginx/own
         sudo lictor init; sudo systemctl daemon-reload; sudo systemctl enable lictor",
    );
    host.reboot();
    assert_eq!(
        host.run_ok("systemctl is-system-running; sudo journalctl -b | grep -c 'ordering cycle' || true"),
        "running\n0"
    );
    assert!(host.run_ok("sudo journalctl -b -u lictor-dns").contains("Not waiting for DNS"));
    host.wait_for_output("cat /etc/nginx/own/n", "1");
    host.run_ok("sudo systemctl reload lictor; sudo lictor grant");
    host.wait_for_output(DOCTOR, "No problems found");
}

/// If both the package and the operator have changed a conffile, dpkg asks, and an unattended upgrade fails.
#[test]
fn the_packaged_configuration_file_is_that_of_0_10() {
    let digest = agent_core::digest::Digest::of(include_bytes!("../../../../cross/deb/lictor.hcl"));
    assert_eq!(digest.hex(), "5b26df1155b66e581904900ad5259ee1797bb445d59186d8c26432bbdc9b570a");
}
