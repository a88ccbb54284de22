"""Each failure prints one error, and changes nothing."""

from collections.abc import Callable

from fixtures import ARCHITECTURE, Case, Result, output, write


class Failure(Case):
    def fails(self, install: Callable[..., Result], pattern: str, *arguments: str, **options: object) -> str:
        before = self.root.snapshot()
        done = install(*arguments, **options)
        self.assertEqual((done.returncode, done.stdout), (1, ""), done.stderr)
        self.assertRegex(done.stderr, rf"\Ainstall\.sh: .*{pattern}.*\n\Z")
        self.assertEqual(self.root.snapshot(), before)
        return done.stderr

    def test_wrong_arguments(self) -> None:
        self.fails(self.on_host, "invalid argument '--flavor=tiny'", "--flavor=tiny")
        self.fails(self.on_host, "invalid argument '--root='", "--root=")
        self.fails(self.on_host, "--arch requires --root", "--arch=aarch64")
        self.fails(self.on_host, "not a root file system", "--root=/release")
        self.fails(self.on_host, "not a directory", "/missing")
        self.fails(self.root.run, "name the release", "sh", "-c", "cat /release/install.sh | sh")

    def test_an_unknown_plugin(self) -> None:
        self.succeeds(self.on_host())
        self.fails(self.on_host, "no plugin 'http' .*: set --plugins to .*http-json,ping", "--plugins=ping,http")
        for names in ("", ",", "ping,", "p*", "ping http-json"):
            self.fails(self.on_host, "--plugins must be all, none, or", f"--plugins={names}")

    def test_a_32_bit_system(self) -> None:
        self.fails(self.into_image, "32-bit ARM", "--arch=armv7l")
        if ARCHITECTURE == "x86_64":
            self.fails(self.into_image, "not on i686", wrapper=("setarch", "i686"))

    def test_an_ordinary_user(self) -> None:
        self.directory.chmod(0o755)
        self.fails(self.into_image, "requires root", wrapper=("setpriv", "--reuid=65534"))

    def test_a_corrupt_or_missing_file(self) -> None:
        url = self.serve_release()
        for file in (self.release.binary(), self.release.file(f"*-{ARCHITECTURE}-support.tar.gz")):
            file.write_bytes(file.read_bytes()[:-1])
            self.fails(self.on_host, f"{file.name} does not match its checksum")
            self.fails(self.into_image, f"{file.name} does not match its checksum", url)
            file.unlink()
            self.fails(self.on_host, f"{file.name} is missing")
            for install in (self.on_host, self.into_image):
                self.fails(install, f"could not download {url}/{file.name}: .*404", url)

    def test_an_unusable_list_of_checksums(self) -> None:
        sums = self.release.file("SHA256SUMS")
        complete = sums.read_text()
        write(sums, complete + complete.replace("lictor-", "lictor-1"))
        self.fails(self.on_host, "several versions")
        write(sums, complete.replace("support", "other"))
        self.fails(self.on_host, "does not list")
        write(sums, complete.replace("-edge", "-other"))
        self.fails(self.on_host, "no edge binary", "--flavor=edge")
        write(sums, "<html>Sign in to the hotel's network</html>")
        self.fails(self.on_host, f"no binary for {ARCHITECTURE}")

    def test_an_unreachable_server(self) -> None:
        # Nothing else listens in this network namespace.
        for install in (self.on_host, self.into_image):
            self.assertNotIn("secret", self.fails(install, "could not download .*connect", "http://me:secret@127.0.0.1:1"))

    def test_a_binary_that_does_not_run(self) -> None:
        self.succeeds(self.on_host())
        write(self.release.binary(), "#!/bin/sh\necho Illegal instruction; exit 1")
        self.release.update_checksums()
        self.fails(self.on_host, "could not run .*: Illegal instruction")

    def mount(self, directory: str, options: str) -> None:
        path = self.root.path / directory
        path.mkdir(exist_ok=True)
        output("mount", "-t", "tmpfs", "-o", options, "tmpfs", path)
        self.addCleanup(output, "umount", path)

    def test_a_full_disk_during_an_upgrade(self) -> None:
        self.mount("usr", "size=2m")
        self.succeeds(self.on_host())
        write(self.release.binary(), "#" * 2_500_000)
        self.release.update_checksums()
        self.fails(self.on_host, "No space left on device")
        self.fails(self.into_image, "No space left on device", self.serve_release())

    def test_a_read_only_directory_after_other_files_are_staged(self) -> None:
        self.root.add_init_system("systemd")
        self.mount("usr/bin", "ro")
        self.fails(self.on_host, "could not write /usr/bin/lictor: .*Read-only")

    def test_a_link_out_of_the_image(self) -> None:
        (self.directory / "outside").mkdir()
        (self.root.path / "var").symlink_to(self.directory / "outside")
        self.fails(self.into_image, "is a link that leaves")
        self.assertEqual(list((self.directory / "outside").iterdir()), [])

    def test_an_installed_debian_package(self) -> None:
        self.root.write("var/lib/dpkg/info/lictor.md5sums", "")
        self.fails(self.on_host, "apt remove lictor")

    def test_an_installed_rpm_package(self) -> None:
        self.root.write("var/lib/rpm/rpmdb.sqlite", "")
        self.root.write("usr/bin/rpm", "#!/bin/sh\n")
        # BusyBox may prefer its own applet to the mock.
        self.fails(self.into_image, "dnf remove lictor", wrapper=("env", f"PATH={self.root.path}/usr/bin:/usr/bin:/bin"))
