//! The actions that need only the standard library, and so also work in a module.

use std::hint::black_box;
use std::io::{Read, Write};
use std::net::TcpStream;

pub fn attack(what: &str, with: &str) -> Result<String, String> {
    match what {
        "pass" => Ok(with.to_owned()),
        "spin" => loop {
            black_box(0);
        },
        "sleep" => {
            #[expect(clippy::disallowed_methods, reason = "blocks nobody but itself")]
            std::thread::sleep(std::time::Duration::from_secs(3600));
            Ok(String::new())
        }
        "eat" => exhaust_memory(),
        "recurse" => Ok(recurse(1).to_string()),
        "panic" => panic!("told to panic: {with}"),
        "exit" => std::process::exit(3),
        "output" => Ok("x".repeat(parse_number(with))),
        "print" => loop {
            println!("{}", "noise ".repeat(1000));
        },
        "connect" => connect(with),
        "read" => std::fs::read_to_string(with).map_err(error_to_string),
        "modify" => attempt_directory_changes(with).map_err(error_to_string),
        "write" => std::fs::write(with, "here").map(|()| String::new()).map_err(error_to_string),
        "variable" => std::env::var(with).map_err(|error| error.to_string()),
        "variables" => Ok(std::env::vars().map(|(name, value)| format!("{name}={value} ")).collect()),
        "list" => list_directory(with).map_err(error_to_string),
        "hoard" => (0..2000)
            .map(|_| std::fs::File::open(with))
            .collect::<Result<Vec<_>, _>>()
            .map(|all| all.len().to_string())
            .map_err(error_to_string),
        _ => Err(format!("no such attack: {what}")),
    }
}

/// Returns the number of entries, and their total size.
fn list_directory(path: &str) -> std::io::Result<String> {
    let sizes =
        std::fs::read_dir(path)?.map(|entry| Ok(entry?.metadata()?.len())).collect::<std::io::Result<Vec<_>>>()?;
    Ok(format!("{} {}", sizes.len(), sizes.iter().sum::<u64>()))
}

pub fn parse_number(text: &str) -> usize {
    text.parse().expect("a number")
}

pub fn error_to_string(error: std::io::Error) -> String {
    error.to_string()
}

fn exhaust_memory() -> Result<String, String> {
    let mut all = Vec::new();
    loop {
        all.push(black_box(vec![1_u8; 1 << 20]));
    }
}

#[inline(never)]
fn recurse(depth: u64) -> u64 {
    if depth == 0 {
        return 0;
    }
    let here = black_box([depth; 64]);
    recurse(depth + 1) + here[(depth % 64) as usize]
}

fn connect(to: &str) -> Result<String, String> {
    let mut stream = TcpStream::connect(to).map_err(error_to_string)?;
    stream.write_all(b"hello").map_err(error_to_string)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map_err(error_to_string)?;
    Ok(answer)
}

/// Tries to modify `directory`, which contains a file named `file` and a subdirectory named `empty`. Lists the
/// operations that succeeded.
fn attempt_directory_changes(directory: &str) -> std::io::Result<String> {
    use std::fs::{self, File};
    let [file, empty, new] = ["file", "empty", "new"].map(|name| format!("{directory}/{name}"));
    let opened = File::open(&file)?;
    let attempts = [
        ("create", fs::write(&new, "")),
        ("append", File::options().append(true).open(&file).map(drop)),
        ("truncate", opened.set_len(0)),
        ("touch", opened.set_modified(std::time::UNIX_EPOCH)),
        ("mkdir", fs::create_dir(&new)),
        ("link", fs::hard_link(&file, &new)),
        ("rename", fs::rename(&file, &new)),
        ("unlink", fs::remove_file(&file)),
        ("rmdir", fs::remove_dir(&empty)),
    ];
    Ok(attempts.iter().filter(|(_, result)| result.is_ok()).map(|(name, _)| *name).collect::<Vec<_>>().join(" "))
}
