"""The script of the service lictor-init, with a mock of `lictor init`."""

from fixtures import Case, Result

INVITATION = "etc/lictor.d/invitation"
INIT = f"init -join-file=/{INVITATION} -start"


class FirstBoot(Case):
    def boot(self, init: str) -> Result:
        self.root.mock("usr/bin/lictor", init)
        return self.root.run("sh", "-c", 'sleep() { echo "$1"; }; sync() { :; }; . /usr/lib/lictor/first-boot')

    def setUp(self) -> None:
        super().setUp()
        self.root.add_init_system("systemd")
        self.succeeds(self.on_host())

    def test_nothing_happens_without_an_invitation(self) -> None:
        self.succeeds(self.boot(""))
        self.assertFalse((self.root.path / "calls").exists())

    def test_the_options_come_from_a_shell_file(self) -> None:
        self.root.write(INVITATION, "")
        self.root.write("etc/lictor.d/init.env", 'LICTOR_INIT_OPTIONS="-role=server -datacenter=shop-$(echo 17)"')
        self.succeeds(self.boot(""))
        self.assertEqual(self.root.read("calls"), f"{INIT} -role=server -datacenter=shop-17\n")

    def test_the_delay_grows_to_30_minutes(self) -> None:
        self.root.write(INVITATION, "")
        done = self.boot('[ "$(wc -l </calls)" -gt 20 ]')
        delays = [int(line) for line in done.stdout.split()]
        self.assertEqual((done.returncode, len(delays), delays[0], delays[-2:]), (0, 20, 10, [1800, 1800]))

    def test_a_failure_after_the_join_is_reported_and_not_retried(self) -> None:
        self.root.write(INVITATION, "")
        self.assertEqual(self.boot(f"rm /{INVITATION}; false").returncode, 1)
        self.assertEqual(self.root.read("calls"), f"{INIT}\n")
