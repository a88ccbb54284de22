//! Temperatures from the kernel's thermal zones and hwmon devices.

use std::collections::BTreeMap;

use findings::{Findings, matches, to_printable_line};
use lictor_plugin::{Context, Result, Status, Thresholds, ensure, files};
use serde::Deserialize;

const THERMAL_DIRECTORY: &str = "/sys/class/thermal";
const HWMON_DIRECTORY: &str = "/sys/class/hwmon";

/// The size limit of a sysfs attribute.
const ATTRIBUTE_BYTES_MAX: u64 = 4096;

/// Thresholds for the sensors whose names match a pattern.
#[derive(Deserialize)]
pub struct ThresholdRule {
    sensor: String,
    #[serde(flatten)]
    thresholds: Thresholds,
}

struct Sensor {
    name: String,
    /// The file with the temperature, in thousandths of a degree Celsius.
    input: String,
}

/// Checks each sensor against the first rule that matches it.
///
/// Some sensors cannot be read while their device is off, so a rule fails only if it matches no readable sensor.
pub fn check_temperatures(findings: &mut Findings, rules: &[ThresholdRule]) -> Result<()> {
    let sensors = find_sensors()?;
    let mut readings = Vec::new();
    for sensor in &sensors {
        let Some(rule) = rules.iter().find(|rule| matches(&rule.sensor, &sensor.name)) else { continue };
        let reading = read_celsius(&sensor.input);
        if let Ok(celsius) = reading {
            findings.add_threshold_result(
                format!("{} is {celsius:.1} °C", sensor.name),
                celsius,
                &rule.thresholds,
                " °C",
            );
            findings.add_gauge("temperature_celsius", celsius, &[("sensor", &sensor.name)]);
        }
        readings.push((&sensor.name, reading));
    }
    for ThresholdRule { sensor: pattern, .. } in rules {
        let matching = readings.iter().filter(|(name, _)| matches(pattern, name));
        let line = match matching.min_by_key(|(_, reading)| reading.is_err()) {
            Some((_, Ok(_))) => continue,
            Some((name, Err(error))) => format!("{name}: {error:#}"),
            None if sensors.is_empty() => format!("no sensor matches {pattern:?}: found no temperature sensors"),
            None => {
                let names: Vec<&str> = sensors.iter().map(|sensor| sensor.name.as_str()).collect();
                format!("no sensor matches {pattern:?}; the sensors are: {}", names.join(", "))
            }
        };
        findings.add(Status::Critical, line);
    }
    Ok(())
}

fn find_sensors() -> Result<Vec<Sensor>> {
    let thermal = files::is_granted(THERMAL_DIRECTORY);
    let hwmon = files::is_granted(HWMON_DIRECTORY);
    ensure!(
        thermal || hwmon,
        "{THERMAL_DIRECTORY} and {HWMON_DIRECTORY} do not exist on this host, or are not listed in allow.directories"
    );
    let mut sensors = Vec::new();
    if thermal {
        for zone in list_numbered_entries(THERMAL_DIRECTORY, "thermal_zone", "")? {
            let directory = format!("{THERMAL_DIRECTORY}/thermal_zone{zone}");
            sensors.push(Sensor {
                name: read_sysfs_attribute(&format!("{directory}/type"))?,
                input: format!("{directory}/temp"),
            });
        }
    }
    if hwmon {
        for device in list_numbered_entries(HWMON_DIRECTORY, "hwmon", "")? {
            let directory = format!("{HWMON_DIRECTORY}/hwmon{device}");
            let chip = read_sysfs_attribute(&format!("{directory}/name")).unwrap_or_else(|_| format!("hwmon{device}"));
            for input in list_numbered_entries(&directory, "temp", "_input")? {
                let prefix = format!("{directory}/temp{input}");
                let label = read_sysfs_attribute(&format!("{prefix}_label")).unwrap_or_else(|_| format!("temp{input}"));
                sensors.push(Sensor { name: format!("{chip}/{label}"), input: format!("{prefix}_input") });
            }
        }
    }
    // Append a number to duplicate names. Identical devices, such as two NVMe drives, have identical names.
    let mut counts = BTreeMap::new();
    for sensor in &mut sensors {
        let count = counts.entry(sensor.name.clone()).and_modify(|count| *count += 1).or_insert(1);
        if *count > 1 {
            sensor.name = format!("{}#{count}", sensor.name);
        }
    }
    Ok(sensors)
}

/// Finds the entries of `directory` whose names consist of `prefix`, a number and `suffix`. Returns those numbers in
/// ascending order.
fn list_numbered_entries(directory: &str, prefix: &str, suffix: &str) -> Result<Vec<u32>> {
    let number = |name: &String| name.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
    let mut numbers: Vec<u32> = files::list(directory)?.iter().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

fn read_sysfs_attribute(path: &str) -> Result<String> {
    Ok(to_printable_line(files::read_to_string(path, ATTRIBUTE_BYTES_MAX)?.trim()))
}

fn read_celsius(path: &str) -> Result<f64> {
    let thousandths: i32 =
        read_sysfs_attribute(path)?.parse().ok().with_context(|| format!("{path} contains no temperature"))?;
    Ok(f64::from(thousandths) / 1000.0)
}
