"""Installations and upgrades that succeed."""

import os

from fixtures import ARCHITECTURE, CROSS, OTHER_ARCHITECTURE, Case, output, run


class Installation(Case):
    def installed_binary(self) -> str:
        return self.root.run("lictor").stdout.strip()

    def test_the_real_binary_accepts_the_installed_configuration(self) -> None:
        release = self.directory / "real"
        output(CROSS / "release-directory", os.environ["LICTOR"], self.root.path / "plugins", release)
        output("sh", release / "install.sh", f"--root={self.root.path}")
        output(self.root.path / "usr/bin/lictor", "validate", self.root.path / "etc/lictor.d")

    def test_a_host_without_an_init_system_gets_the_binary_plugins_and_user(self) -> None:
        printed = self.succeeds(self.root.run("sh", "-c", "umask 077; cd release; sh install.sh"))
        self.assertIn("lictor init -start -join=INVITATION", printed)
        self.assertEqual(self.installed_binary(), self.release.binary().name)
        for path, access in {
            "usr/bin/lictor": "root:root 755",
            "usr/lib/lictor/plugins": "root:root 755",
            f"usr/lib/lictor/plugins/http-json.{ARCHITECTURE}.cwasm": "root:root 644",
            "etc/lictor.d": "root:lictor 2750",
            "etc/lictor.d/lictor.hcl": "root:lictor 640",
            "var/lib/lictor": "lictor:lictor 700",
        }.items():
            self.assertEqual(self.root.access(path), access, path)

    def test_a_release_is_downloaded_with_wget_or_curl(self) -> None:
        url = self.serve_release()
        self.succeeds(self.root.run("sh", "-c", f"cat /release/install.sh | sh -s {url}/"))
        self.assertEqual(self.installed_binary(), self.release.binary().name)
        self.succeeds(self.into_image("--flavor=edge", url))
        self.assertEqual(self.installed_binary(), self.release.binary("edge").name)

    def test_a_small_host_gets_edge_and_an_upgrade_keeps_the_flavor(self) -> None:
        self.root.set_memory(490)
        for arguments, flavor in [([], "edge"), (["--flavor=full"], "full"), ([], "full")]:
            self.succeeds(self.on_host(*arguments))
            self.assertEqual(self.installed_binary(), self.release.binary(flavor).name)

    def test_a_small_host_gets_the_only_flavor_of_a_release(self) -> None:
        self.root.set_memory(128)
        self.release.binary("edge").unlink()
        self.release.update_checksums()
        self.assertIn("(full,", self.succeeds(self.on_host()))

    def test_an_image_gets_another_architecture_and_the_first_boot_service(self) -> None:
        self.root.add_init_system("systemd")
        self.assertIn("lictor.d/invitation", self.succeeds(self.into_image(f"--arch={OTHER_ARCHITECTURE}")))
        self.assertRegex(self.installed_binary(), f"-{OTHER_ARCHITECTURE}-.*-full")
        self.assertEqual(self.root.read(f"usr/lib/lictor/plugins/http-json.{OTHER_ARCHITECTURE}.cwasm"), OTHER_ARCHITECTURE)
        self.assertEqual(self.root.access("var/lib/lictor"), "lictor:lictor 700")
        self.assertIn("first-boot", self.root.read("usr/lib/systemd/system/multi-user.target.wants/lictor-init.service"))
        self.assertIn("[Service]", self.root.read("usr/share/lictor/systemd/templates.conf"))

    def test_openwrt_keeps_its_data_on_flash(self) -> None:
        self.root.add_init_system("procd")
        self.succeeds(self.on_host())
        self.assertIn('data_dir = "/srv/lictor"', self.root.read("etc/lictor.d/lictor.hcl"))
        self.assertEqual(self.root.access("srv/lictor"), "root:root 700")
        self.assertLessEqual({"/etc/lictor.d/", "/srv/lictor/"}, set(self.root.read("lib/upgrade/keep.d/lictor").split()))
        self.assertIn("USE_PROCD", self.root.read("etc/rc.d/S96lictor-init"))

    def test_an_upgrade_keeps_the_configuration_the_data_and_other_plugins(self) -> None:
        self.succeeds(self.on_host())
        (self.root.path / "etc/lictor.d/lictor.hcl").unlink()
        for name in ("etc/lictor.d/agent.json", "var/lib/lictor/node-id", "usr/lib/lictor/plugins/own.wasm"):
            self.root.write(name, "mine")
        before = self.root.snapshot()
        self.root.write("usr/.lictor-install.cut/SHA256SUMS", "left by a power cut")
        self.assertNotIn("lictor init", self.succeeds(self.on_host()))
        self.assertEqual(self.root.snapshot(), before)

    def test_the_binary_is_replaced_and_not_overwritten(self) -> None:
        self.root.write("usr/bin/lictor", "running")
        with (self.root.path / "usr/bin/lictor").open() as running:
            self.succeeds(self.on_host())
            self.assertEqual(running.read(), "running")

    def test_systemd_restarts_only_a_running_agent(self) -> None:
        self.root.write("run/systemd/system/unit", "")
        for script, restarts in [('[ "$2" != is-active ]', False), ("", True)]:
            self.root.mock("usr/bin/systemctl", script)
            self.root.write("usr/bin/lictor", "older")
            self.succeeds(self.on_host())
            self.assertEqual("restart lictor" in self.root.read("calls"), restarts)
        self.root.mock("usr/bin/systemctl", '[ "$1" != restart ]')
        self.assertIn("Nothing was changed", self.succeeds(self.on_host()))
        self.root.write("usr/bin/lictor", "older")
        self.assertIn("the agent did not restart", self.on_host().stderr)
        self.root.mock("usr/bin/systemctl")
        self.assertIn("Restarted the agent", self.succeeds(self.on_host()))

    def test_an_uninstall_stops_the_agent_and_keeps_what_it_did_not_install(self) -> None:
        self.root.write("run/systemd/system/unit", "")
        self.root.mock("usr/bin/systemctl", '[ "$2" != is-active ]')
        self.succeeds(self.on_host())
        kept = ["etc/lictor.d/lictor.hcl", "usr/lib/lictor/plugins/own.wasm", "var/lib/lictor/node-id"]
        for name in [*kept, "etc/systemd/system/multi-user.target.wants/lictor.service"]:
            self.root.write(name, "mine")
        self.assertIn("Uninstalled", self.succeeds(self.on_host("--uninstall")))
        self.assertIn("stop lictor\n", self.root.read("calls"))
        left = self.root.run("find", "etc", "usr", "var", "!", "-type", "d", "-path", "*lictor*").stdout
        self.assertEqual(sorted(left.split()), kept)
        self.assertIn("not installed", self.succeeds(self.on_host("--uninstall")))

    def test_openrc_and_procd_restart_a_running_agent(self) -> None:
        self.root.add_init_system("openrc")
        self.root.mock("sbin/rc-service")
        self.succeeds(self.on_host())
        self.assertEqual(self.root.read("calls"), "lictor status\nlictor restart\n")
        self.assertEqual(self.root.run("test", "-x", "/etc/runlevels/default/lictor-init").returncode, 0)
        self.root.add_init_system("procd")
        self.root.mock("etc/rc.common")
        self.succeeds(self.on_host())
        self.assertIn("/etc/init.d/lictor restart", self.root.read("calls"))

    def test_a_truncated_script_does_nothing(self) -> None:
        before = self.root.snapshot()
        self.root.run("sh", "-c", "head -c -8 /release/install.sh | sh -s /release")
        self.assertEqual(self.root.snapshot(), before)
        self.assertIn("--flavor", run("sh", self.release.path / "install.sh", "--help").stdout)
