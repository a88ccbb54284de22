//! Tests the `host` plugin with the kernel's real statistics, a small file system, and fake sensors in a private
//! `/sys/class`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use real::Binary;
use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::namespaces::FixedSizeDisk;
use real::plugins::lictor_command;
use real::tools::expect_success;
use serde_json::json;

/// Creates a device and its symlink in a class directory, as sysfs does.
fn add_device(sysfs: &Path, class: &str, name: &str, attributes: &[(&str, &str)]) {
    let device = sysfs.join("devices").join(name);
    let class = sysfs.join("class").join(class);
    fs::create_dir_all(&device).expect("the directory is writable");
    fs::create_dir_all(&class).expect("the directory is writable");
    symlink(&device, class.join(name)).expect("the directory is writable");
    for (attribute, value) in attributes {
        fs::write(device.join(attribute), format!("{value}\n")).expect("the directory is writable");
    }
}

#[test]
fn temperatures_are_read_from_thermal_zones_and_hwmon() {
    let directory = tempfile::tempdir().unwrap();
    let sysfs = directory.path();
    add_device(sysfs, "thermal", "thermal_zone0", &[("type", "cpu-thermal"), ("temp", "48500")]);
    add_device(sysfs, "thermal", "thermal_zone1", &[("type", "wifi")]);
    add_device(sysfs, "thermal", "cooling_device0", &[("type", "fan")]);
    add_device(sysfs, "hwmon", "hwmon2", &[("name", "nvme"), ("temp1_input", "40000"), ("temp1_label", "Composite")]);
    add_device(sysfs, "hwmon", "hwmon10", &[("name", "nvme"), ("temp1_input", "41000"), ("temp1_label", "Composite")]);
    add_device(sysfs, "hwmon", "hwmon3", &[("name", "lm75"), ("temp1_input", "-5500"), ("fan1_input", "900")]);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /sys/class && exec "$@""#]);
    command.arg(sysfs.join("class")).arg(Binary::Lictor.path());
    let agent = CheckPluginAgent::start(command, "host", &readme_example_config("host", 1, &[("30s", "1s")]));

    let expected =
        "cpu-thermal is 48.5 °C\nnvme/Composite is 40.0 °C\nlm75/temp1 is -5.5 °C\nnvme/Composite#2 is 41.0 °C";
    assert_eq!(agent.wait_for("temperatures", "passing", "cpu"), expected);
    assert_eq!(agent.gauge("temperatures", "temperature_celsius", &[("sensor", "lm75/temp1")]), Some(-5.5));
    agent.assert_check_results(&[
        (json!({"temperatures": [{"sensor": "lm75/*", "critical_below": 0}]}), "critical", "-5.5 °C, below 0 °C"),
        (json!({"temperatures": [{"sensor": "wifi"}]}), "critical", "wifi: could not read"),
        (
            json!({"temperatures": [{"sensor": "gpu"}]}),
            "critical",
            "the sensors are: cpu-thermal, wifi, nvme/Composite",
        ),
        (json!({"memory": {}}), "critical", "allow.system"),
    ]);
    fs::write(sysfs.join("devices/hwmon10/temp1_input"), "70000\n").unwrap();
    agent.wait_for("temperatures", "warning", "nvme/Composite#2 is 70.0 °C, above 65 °C");
}

#[test]
fn the_host_check_applies_thresholds_to_disk_usage_and_memory_and_load() {
    let disk = FixedSizeDisk::mount_with_mib(4);
    let path = disk.path().to_str().unwrap();
    expect_success(Command::new("mount").args(["-o", "remount,nr_inodes=20", path]).output().unwrap());
    let agent = CheckPluginAgent::start(
        lictor_command(&[]),
        "host",
        &readme_example_config("host", 0, &[("/data", path), ("30s", "1s")]),
    );
    // The example check from the plugin's README also measures the test machine's own disk and load. Only the output
    // line for the 4 MiB disk is predictable.
    agent.wait_for("host", "critical", &format!("disk {path} has 4.0 MiB available, below 1000000000 bytes"));
    assert_eq!(agent.gauge("host", "disk_available_bytes", &[("path", path)]), Some(4194304.0));
    assert!(agent.gauge("host", "memory_used_percent", &[]).is_some_and(|used| used > 0.0 && used < 100.0));
    assert!(agent.gauge("host", "load_per_cpu", &[]).is_some());

    agent.assert_check_results(&[
        (json!({"memory": {"used_percent": {"warning_above": 0}}}), "warning", "% used, above 0%"),
        (json!({"memory": {"used_percent": {"critical_above": 100}}}), "passing", "memory ("),
        (json!({"load": {"minutes": 1, "per_cpu": {"critical_above": -1}}}), "critical", "1-minute load average"),
        (json!({"disks": [{"path": "/var"}]}), "critical", "allow.disks"),
        (json!({"temperatures": [{"sensor": "*"}]}), "critical", "allow.directories"),
        (json!({}), "critical", "nothing to check"),
        (json!({"uptime": {"seconds": {"warning_below": 1e12}}}), "warning", "uptime is"),
        (json!({"cpu": {"used_percent": {"warning_above": -1}}}), "warning", "CPU is"),
        (json!({"processes": [{"name": "lictor"}]}), "passing", "lictor uses"),
        (json!({"processes": [{"name": "absent", "count": {"warning_above": 5}}]}), "critical", "absent: 0, below 1"),
        (json!({"mounts": [{"path": "/proc/sys/kernel"}]}), "critical", "is not mounted"),
    ]);

    agent.register_check("mount", &json!({"mounts": [{"path": path}]}));
    for (option, status, part) in [("remount,ro", "critical", "read-only"), ("remount,rw", "passing", "read-write")] {
        expect_success(Command::new("mount").args(["-o", option, path]).output().unwrap());
        agent.wait_for("mount", status, part);
    }

    agent.register_check("disk", &json!({"disks": [{"path": path}]}));
    agent.wait_for("disk", "passing", "is 0.0% used");
    disk.fill();
    agent.wait_for("disk", "critical", "is 100.0% used, above 95%");
    disk.remove_filler_file();
    (0..17).for_each(|number| fs::write(disk.path().join(number.to_string()), "").unwrap());
    agent.wait_for("disk", "warning", "uses 90.0% of its inodes, above 85%");
}

#[test]
fn a_file_system_that_has_shut_down_is_critical_though_the_mount_table_says_rw() {
    let disk = FixedSizeDisk::mount_ext4();
    let table = tempfile::NamedTempFile::new().unwrap();
    let path = disk.path().to_str().unwrap();
    // Later kernels add a mount option, so the agent keeps the table from before the error, as on Linux 6.12.
    let script = r#"cat /proc/$$/mountinfo >"$0" && mount --bind "$0" /proc/$$/mountinfo && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(table.path()).arg(Binary::Lictor.path());
    let agent = CheckPluginAgent::start(command, "host", &readme_example_config("host", 0, &[("/data", path)]));
    agent.register_check("card", &json!({"mounts": [{"path": path}]}));
    agent.wait_for("card", "passing", "read-write");

    let shut_down = "import fcntl, os, sys; EXT4_IOC_SHUTDOWN = 0x8004587D; \
                     fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), EXT4_IOC_SHUTDOWN, bytes(4))";
    expect_success(Command::new("python3").args(["-c", shut_down, path]).output().unwrap());
    agent.wait_for("card", "critical", "read-only");
}
