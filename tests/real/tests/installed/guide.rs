//! Runs the guide's first pages as printed: the installation, a first service, a check, and a template for nginx.

use real::machines::{Machine, SimulatedInternet};
use real::readme::{blocks, contains_lines};
use real::systemd_host::SystemdHost;

use super::{DOCTOR, boot_with_release, check_result, machine_blocks};

pub(super) const INSTALL: &str = include_str!("../../../../docs/guide/install.md");
const FIRST_SERVICE: &str = include_str!("../../../../docs/guide/first-service.md");
const CHECKS: &str = include_str!("../../../../docs/guide/checks.md");
const TEMPLATES: &str = include_str!("../../../../docs/guide/templates.md");

/// The blocks that write the script of the UPS check, put that check on the agent, and add the template.
pub(super) fn check_and_template_blocks() -> [String; 3] {
    [blocks(CHECKS).remove(0).text, machine_blocks(CHECKS).remove(0), machine_blocks(TEMPLATES).remove(0)]
}

/// Makes nginx answer as the guide's UPS, and as an instance of `web` that it then registers.
pub(super) fn serve_ups_and_web(host: &SystemdHost) {
    let status =
        r#"{"status": "online", "load": 35, "battery": {"charge": 87, "runtime": 1260}, "input": {"voltage": 230}}"#;
    host.write("/var/www/html/status", status);
    host.run_ok(
        "token=$(sudo lictor acl token create -service-identity=web | awk '/^SecretID/ { print $2 }')
         lictor services register -token=$token -name=web -port=80",
    );
}

pub(super) fn assert_check_and_template_work(host: &SystemdHost) {
    host.wait_for_output(&check_result("service:ups"), "passing: battery_percent is 87");
    host.wait_for_output("curl -s localhost:8000/status", "online");
    host.wait_for_output("dig @127.0.0.1 -p 8600 +short ups.service.consul", "192.168.1.20");
    host.wait_for_output(DOCTOR, "No problems found");
}

#[test]
fn the_guide_works_as_printed_and_after_a_reboot() {
    let internet = SimulatedInternet::with_names(&[]);
    let lan = internet.add_lan(2);
    let mut host = boot_with_release(lan.add(Machine::boot("box", None), 20), &["script"]);
    let install = machine_blocks(INSTALL);
    host.run_ok(&install[0]);

    let (scripts, printed): (Vec<_>, Vec<_>) =
        blocks(FIRST_SERVICE).into_iter().partition(|block| block.language == "sh");
    let script = String::from_iter(scripts.into_iter().map(|block| block.text));
    let output = host.run_ok(&format!("(\n{script}\n)"));
    assert!(contains_lines(&output, &String::from_iter(printed.into_iter().map(|block| block.text))), "{output}");

    host.run_ok(&install[1]);
    serve_ups_and_web(&host);
    let [script, check, template] = check_and_template_blocks();
    host.run_ok(&format!("{script}{check}"));
    let output = host.run_ok(&template);
    let printed = blocks(TEMPLATES).into_iter().skip_while(|block| block.text != template).nth(1).unwrap();
    assert!(contains_lines(&output, &printed.text), "{output}");
    assert_check_and_template_work(&host);
    assert!(host.run_ok("sudo lictor members; sudo lictor reload; sudo lictor invite").contains("alive"));
    host.run_ok("sudo lictor snapshot save backup.snap");

    let working = host.run_ok("cat /etc/nginx/conf.d/web.conf");
    host.run_ok("sudo sed -i s/proxy_pass/proxy_past/ /etc/lictor.d/nginx.hcl; sudo lictor reload");
    host.wait_for_output(DOCTOR, r#"unknown directive "proxy_past" in /etc/nginx/conf.d/web.conf:6"#);
    assert_eq!(host.run_ok("cat /etc/nginx/conf.d/web.conf"), working);
    host.run_ok("sudo sed -i s/proxy_past/proxy_pass/ /etc/lictor.d/nginx.hcl");

    // nginx resolves this name when it starts, and fails without an answer.
    let resolver =
        blocks(include_str!("../../../../docs/guide/services.md")).into_iter().find(|it| it.language == "ini");
    host.write("/etc/systemd/resolved.conf.d/consul.conf", &resolver.unwrap().text);
    host.write(
        "/etc/nginx/conf.d/name.conf",
        "server { listen 8001; location / { proxy_pass http://web.service.consul; } }",
    );
    host.reboot();
    assert_eq!(host.run_ok("systemctl is-system-running"), "running");
    assert!(host.run_ok("curl -s localhost:8001/status").contains("online"));
    assert_check_and_template_work(&host);
}
