//! `/v1/agent/host`: host information, with Consul's field names.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::{Env, hostname};
use agent_runtime::isolated;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Api;
use crate::routes::{Route, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(here GET "/v1/agent/host" => host).with_permission(Access::Read, Resource::Operator)];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostView {
    memory: Value,
    #[serde(rename = "CPU")]
    processors: Vec<Value>,
    host: Value,
    disk: Value,
    collection_time: u64,
    errors: Option<()>,
}

async fn host(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let env = api.env.clone();
    let view = isolated::run(std::path::Path::new("/"), move || collect_host_view(&env)).await;
    let view = view.map_err(ApiError::internal)?;
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Collects host information from the kernel. A missing file leaves its fields empty.
fn collect_host_view(env: &Env) -> HostView {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let now_ms = env.clock.wall_ms();
    HostView {
        memory: parse_meminfo(&read("/proc/meminfo")),
        processors: parse_cpuinfo(&read("/proc/cpuinfo")),
        host: os_info(&read, now_ms),
        disk: disk_usage_info(Path::new("/")),
        collection_time: now_ms * 1_000_000,
        errors: None,
    }
}

/// Parses the `NAME: NUMBER kB` lines of `/proc/meminfo` into bytes.
fn parse_meminfo(text: &str) -> Value {
    let lines = text.lines().filter_map(|line| {
        let (name, value) = line.split_once(':')?;
        let kib: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
        Some((name, kib * 1024))
    });
    let bytes: BTreeMap<&str, u64> = lines.collect();
    let of = |name: &str| bytes.get(name).copied().unwrap_or(0);
    let total = of("MemTotal");
    let available = of("MemAvailable");
    let free = of("MemFree");
    let used = total.saturating_sub(free + of("Buffers") + of("Cached") + of("SReclaimable"));
    json!({
        "total": total, "available": available, "used": used, "usedPercent": percent(used, total), "free": free,
        "active": of("Active"), "inactive": of("Inactive"), "buffers": of("Buffers"), "cached": of("Cached"),
        "shared": of("Shmem"), "slab": of("Slab"), "swaptotal": of("SwapTotal"), "swapfree": of("SwapFree"),
    })
}

fn parse_cpuinfo(text: &str) -> Vec<Value> {
    let processor = |(place, block): (usize, &str)| {
        let of = |name: &str| {
            let lines = block.lines().filter_map(|line| line.split_once(':'));
            lines.into_iter().find(|(found, _)| found.trim() == name).map_or("", |(_, value)| value.trim())
        };
        json!({
            "cpu": place, "vendorId": of("vendor_id"), "family": of("cpu family"), "model": of("model"),
            "modelName": of("model name"), "mhz": of("cpu MHz").parse::<f64>().unwrap_or(0.0),
            "flags": of("flags").split_whitespace().collect::<Vec<_>>(),
        })
    };
    text.split("\n\n").filter(|block| block.contains("processor")).enumerate().map(processor).collect()
}

fn os_info(read: &impl Fn(&str) -> String, now_ms: u64) -> Value {
    let release = read("/etc/os-release");
    let of = |name: &str| {
        let value = release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default().trim_matches('"').to_owned()
    };
    let uptime: f64 = read("/proc/uptime").split(' ').next().and_then(|text| text.parse().ok()).unwrap_or(0.0);
    let processes = fs::read_dir("/proc").map_or(0, |entries| {
        let is_process = |name: &str| name.bytes().all(|byte| byte.is_ascii_digit());
        entries.flatten().filter(|entry| entry.file_name().to_str().is_some_and(is_process)).count()
    });
    json!({
        "hostname": hostname(), "uptime": uptime as u64, "bootTime": (now_ms / 1_000).saturating_sub(uptime as u64),
        "procs": processes, "os": "linux", "platform": of("ID"), "platformVersion": of("VERSION_ID"),
        "kernelVersion": read("/proc/sys/kernel/osrelease").trim(), "kernelArch": std::env::consts::ARCH,
    })
}

fn disk_usage_info(path: &Path) -> Value {
    let Ok(found) = rustix::fs::statvfs(path) else { return Value::Null };
    let total = found.f_blocks * found.f_frsize;
    let free = found.f_bavail * found.f_frsize;
    let used = found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize;
    json!({
        "path": path, "total": total, "free": free, "used": used, "usedPercent": percent(used, used + free),
        "inodesTotal": found.f_files, "inodesFree": found.f_ffree,
    })
}

fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_cpu_and_disk_info_are_parsed() {
        let found = parse_meminfo(
            "MemTotal:  100 kB\nMemFree: 40 kB\nMemAvailable:  70 kB\nCached: 10 kB\nHugePages_Total: 0\n",
        );
        assert_eq!(
            (&found["total"], &found["used"], &found["usedPercent"]),
            (&json!(102_400), &json!(51_200), &json!(50.0))
        );
        let found = parse_cpuinfo(
            "processor\t: 0\nmodel name\t: AMD EPYC\ncpu MHz\t\t: 2445.4\nflags\t\t: fpu de\n\nprocessor\t: 1\n\n",
        );
        assert_eq!(
            (found.len(), &found[0]["modelName"], &found[0]["flags"]),
            (2, &json!("AMD EPYC"), &json!(["fpu", "de"]))
        );
        assert!(collect_host_view(&Env::real()).disk["total"].as_u64().is_some_and(|total| total > 0));
    }
}
