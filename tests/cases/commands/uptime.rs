//! A check without the SDK. It warns if the host has been up for fewer seconds than its argument.

fn main() {
    let least = read_threshold();
    let Ok(uptime) = std::fs::read_to_string("/proc/uptime") else {
        println!("UNKNOWN: no uptime");
        std::process::exit(3);
    };
    let seconds: f64 = uptime.split(' ').next().and_then(|text| text.parse().ok()).expect("a number");
    println!("{}: up {seconds} s | uptime={seconds}s", if seconds < least { "WARNING" } else { "OK" });
    std::process::exit((seconds < least).into());
}

#[inline(never)]
fn read_threshold() -> f64 {
    std::env::args().nth(1).and_then(|text| text.parse().ok()).expect("the argument is a number")
}
