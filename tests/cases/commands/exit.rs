//! A check that prints a file, and exits with the code in its first argument.

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let text = std::fs::read_to_string(&args[2]).unwrap_or_default();
    println!("read {text} | bytes={}", text.len());
    std::process::exit(args[1].parse().expect("a number"));
}
