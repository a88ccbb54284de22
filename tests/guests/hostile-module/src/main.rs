//! The hostile guest as a plain program, which the tests build for WASI 0.1. Its arguments are an action and a word.

#[path = "../../hostile/src/std_attacks.rs"]
mod std_attacks;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let result = match args[1].as_str() {
        "echo" => std::io::read_to_string(std::io::stdin()).map_err(std_attacks::error_to_string),
        what => std_attacks::attack(what, &args[2]),
    };
    match result {
        Ok(output) => print!("{output}"),
        Err(error) => {
            eprint!("{error}");
            std::process::exit(2);
        }
    }
}
