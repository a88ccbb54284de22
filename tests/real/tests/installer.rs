//! `install.sh` and the first-boot script, on temporary root file systems. The cases are in `tests/installer`.

use std::path::Path;

use real::agent::Binary;
use real::tools::{expect_success, installed_tool_command};

#[test]
fn the_install_script_handles_new_installations_and_upgrades_and_failures() {
    let run = Path::new(env!("CARGO_MANIFEST_DIR")).join("../installer/run");
    expect_success(installed_tool_command("bash").arg(run).arg(Binary::Lictor.path()).output().expect("bash starts"));
}
