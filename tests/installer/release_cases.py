"""The published files: their checksums, license notices and zip files."""

import json
import shutil

from fixtures import CROSS, Case, Result, output, run, write


class Assets(Case):
    def check_notices(self, purl: str) -> Result:
        write(self.release.path / "plugins/plugins.cdx.json", json.dumps({"components": [{"purl": purl, "hashes": []}]}))
        return run(CROSS / "check-notices", self.release.path)

    def test_a_flat_copy_has_valid_checksums_and_installs(self) -> None:
        plugins = shutil.copytree(self.root.path / "plugins", self.release.path / "plugins")
        output(CROSS / "release-directory", self.root.path / "lictor", plugins, self.release.path)
        shutil.rmtree(plugins)
        output("env", "-C", self.release.path, "sha256sum", "--strict", "-c", "SHA256SUMS")
        self.succeeds(self.into_image(self.serve_release()))
        self.assertIn("Rich Felker", self.root.read("usr/share/doc/lictor/copyright"))

    def test_a_component_without_a_notice_fails_the_check(self) -> None:
        self.succeeds(self.check_notices("pkg:generic/wasi-libc"))
        for purl in ("pkg:cargo/unlisted@1.0.0", "pkg:cargo/tokio@1", "pkg:deb/debian/curl@7"):
            done = self.check_notices(purl)
            self.assertEqual(done.returncode, 1)
            self.assertIn(f"no license notice for {purl}: run `just notices`", done.stderr)

    def test_an_archive_without_the_notices_fails_the_check(self) -> None:
        license_only = shutil.copy(CROSS.parent / "LICENSE", self.directory / "LICENSE.txt")
        output("python3", "-m", "zipfile", "--create", self.release.path / "lictor.zip", license_only)
        self.assertIn("no license notice", self.check_notices("pkg:generic/wasi-libc").stderr)

    def test_a_zip_file_has_a_consul_command_and_the_notices(self) -> None:
        output("python3", CROSS / "consul_zip.py", self.release.binary(), "0", self.release.path / "lictor.zip")
        self.succeeds(self.check_notices("pkg:generic/wasi-libc"))
        self.succeeds(self.root.run("unzip", "/release/lictor.zip", "-d", "/bin"))
        self.assertEqual(self.root.run("consul").stdout.strip(), self.release.binary().name)
