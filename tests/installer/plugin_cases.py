"""The selection of bundled plugins."""

from fixtures import ARCHITECTURE, Case, Release, output, write

DIRECTORY = "usr/lib/lictor/plugins"
PING, HTTP_JSON = f"ping.{ARCHITECTURE}.cwasm", f"http-json.{ARCHITECTURE}.cwasm"


class Plugins(Case):
    def installed(self) -> set[str]:
        return {path.name for path in (self.root.path / DIRECTORY).iterdir()}

    def test_the_selection_is_remembered_and_other_files_are_removed(self) -> None:
        self.root.write(f"{DIRECTORY}/own.wasm", "mine")
        for install in (self.on_host, self.into_image):
            for arguments, expected in [
                (["--flavor=full", "--plugins=ping,http-json"], {PING, HTTP_JSON, "ping.wasm", "http-json.wasm"}),
                (["--plugins=ping"], {PING, "ping.wasm"}),
                (["--flavor=edge"], {PING}),
                (["--plugins=none"], set()),
                (["--plugins=all"], {PING, HTTP_JSON}),
            ]:
                self.succeeds(install(*arguments))
                self.assertEqual(self.installed(), expected | {"own.wasm"}, arguments)

    def test_the_plugins_of_an_installation_without_a_file_record_are_removed(self) -> None:
        self.succeeds(self.into_image("--flavor=full"))
        self.root.write(f"{DIRECTORY}/own.wasm", "mine")
        for record in ("files", "selected-plugins"):
            (self.root.path / "usr/lib/lictor" / record).unlink()
        self.succeeds(self.into_image("--flavor=edge", "--plugins=ping"))
        self.assertEqual(self.installed(), {PING, "own.wasm"})

    def test_unselected_plugins_are_removed_after_a_rollback(self) -> None:
        self.succeeds(self.into_image("--flavor=edge", "--plugins=ping"))
        self.root.write(f"{DIRECTORY}/{HTTP_JSON}", "installed by an older script")
        self.succeeds(self.into_image())
        self.assertEqual(self.installed(), {PING})

    def test_the_files_of_an_interrupted_run_are_removed(self) -> None:
        self.succeeds(self.into_image("--plugins=none"))
        for arguments in ([], ["--uninstall"]):
            for path in ("usr/bin/lictor", f"{DIRECTORY}/{PING}"):
                self.root.write(f"{path}.lictor-new", "left by a power cut")
            self.succeeds(self.into_image(*arguments))
            self.assertEqual(list(self.root.path.rglob("*.lictor-new")), [], arguments)

    def test_another_selection_does_not_fetch_the_binary_again(self) -> None:
        self.succeeds(self.on_host("--flavor=full"))
        self.release.binary().unlink()
        self.succeeds(self.on_host("--plugins=none"))
        self.assertEqual(self.installed(), set())
        self.succeeds(self.on_host("--uninstall"))
        self.assertFalse((self.root.path / "usr/bin/lictor").exists())

    def test_omitted_plugins_need_no_space_during_the_installation(self) -> None:
        write(self.directory / "plugins/large.wasm", "#" * 4_000_000)
        release = Release(self.directory)
        output("mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", self.root.path / "usr")
        self.addCleanup(output, "umount", self.root.path / "usr")
        self.assertIn("No space left", self.into_image(str(release.path)).stderr)
        self.succeeds(self.into_image("--plugins=none", str(release.path)))
        self.assertEqual(self.installed(), set())
