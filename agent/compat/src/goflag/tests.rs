//! Tests that flag syntax and error messages match Go's.

use proptest::prelude::*;

use super::*;

const TEST_FLAGS: &[FlagSpec] = &[
    FlagSpec::bool("b", "On or off."),
    FlagSpec::value("name", "string", "A name."),
    FlagSpec::value("tag", "value", "A tag. May be given several times.").repeated(),
    FlagSpec::uint("flags", "A number."),
];

fn parse_command_line(line: &str) -> Result<ParsedFlags, FlagError> {
    parse(TEST_FLAGS, &line.split(' ').filter(|word| !word.is_empty()).map(str::to_owned).collect::<Vec<_>>())
}

#[test]
fn a_flag_with_a_value_is_accepted_in_every_notation() {
    for line in ["-name x", "--name x", "-name=x", "--name=x", "-name=y -name=x"] {
        assert_eq!(parse_command_line(line).unwrap().last("name"), Some("x"), "{line}");
    }
}

#[test]
fn a_boolean_flag_is_accepted_in_every_notation() {
    for (line, on) in [("-b", true), ("--b", true), ("-b=T", true), ("-b=false", false), ("-b=0", false), ("", false)] {
        assert_eq!(parse_command_line(line).unwrap().bool("b"), on, "{line}");
    }
}

#[test]
fn a_boolean_flag_does_not_consume_the_next_argument() {
    assert_eq!(parse_command_line("-b false").unwrap().positional, ["false"]);
}

#[test]
fn stops_at_the_first_positional_argument_or_double_dash() {
    for (line, positional) in [
        ("-b key -name x", vec!["key", "-name", "x"]),
        ("-b -- -name x", vec!["-name", "x"]),
        ("-", vec!["-"]),
        ("- -b", vec!["-", "-b"]),
    ] {
        assert_eq!(parse_command_line(line).unwrap().positional, positional, "{line}");
    }
}

#[test]
fn only_a_repeatable_flag_keeps_every_value() {
    let parsed = parse_command_line("-tag a -tag=b -name c -name d").unwrap();
    assert_eq!((parsed.all("tag"), parsed.all("name")), (&["a".into(), "b".into()][..], &["d".into()][..]));
}

#[test]
fn a_flag_value_may_be_empty_or_look_like_another_flag() {
    assert_eq!(parse_command_line("-name -b").unwrap().last("name"), Some("-b"));
    assert_eq!(parse_command_line("-name=").unwrap().last("name"), Some(""));
    assert_eq!(parse_command_line("-name=a=b").unwrap().last("name"), Some("a=b"));
}

#[test]
fn error_messages_are_the_same_as_in_go() {
    for (line, text) in [
        ("-x", "flag provided but not defined: -x"),
        ("--x=1", "flag provided but not defined: -x"),
        ("-name", "flag needs an argument: -name"),
        ("-b=x", "invalid boolean value \"x\" for -b: parse error"),
        ("-flags=-1", "invalid value \"-1\" for flag -flags: parse error"),
        ("-flags 18446744073709551616", "invalid value \"18446744073709551616\" for flag -flags: value out of range"),
        ("---b", "bad flag syntax: ---b"),
        ("-=b", "bad flag syntax: -=b"),
        ("-h", "flag: help requested"),
    ] {
        assert_eq!(parse_command_line(line).unwrap_err().to_string(), text, "{line}");
    }
}

#[test]
fn help_is_sorted_and_wrapped() {
    let long = "Nine words that fill a line, then more than enough to need another one.";
    let specs = [FlagSpec::value("z", "value", long), FlagSpec::bool("a", "First.")];
    let expected = "Command Options\n\n  -a\n     First.\n\n  -z=<value>\n     Nine words that fill a line, then more than enough to need another\n     one.\n\n";
    assert_eq!(help_section("Command Options", &specs), expected);
}

#[test]
fn the_usage_text_after_an_error_is_formatted_as_in_go() {
    assert_eq!(
        usage_after_error(TEST_FLAGS),
        "Usage:\n  -b\tOn or off.\n  -flags uint\n    \tA number.\n  -name string\n    \tA name.\n  -tag value\n    \tA tag. May be given several times.\n"
    );
}

proptest! {
    #[test]
    fn parsing_arbitrary_arguments_never_panics(args in prop::collection::vec("(--?|---)?[a-z=\\PC]{0,6}", 0..8)) {
        let words = args.len();
        if let Ok(parsed) = parse(TEST_FLAGS, &args) {
            prop_assert!(parsed.positional.len() <= words);
        }
    }

    #[test]
    fn a_flag_accepts_any_value_after_an_equals_sign_or_as_the_next_argument(value in "\\PC*") {
        let inline = parse(TEST_FLAGS, &[format!("-name={value}")]).unwrap();
        let apart = parse(TEST_FLAGS, &["-name".to_owned(), value.clone()]).unwrap();
        prop_assert_eq!(inline.last("name"), Some(value.as_str()));
        prop_assert_eq!(apart.last("name"), Some(value.as_str()));
    }
}

#[test]
fn signed_integer_flags_and_key_value_flags_are_validated() {
    let table = [FlagSpec::int("port", "A number."), FlagSpec::pair("meta", "Metadata.").repeated()];
    let read = |line: &str| parse(&table, &line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    let parsed = read("-port=-0x10 -meta a=b=c -meta=d=").unwrap();
    assert_eq!(parsed.int("port"), -16);
    assert_eq!(parsed.pairs("meta").collect::<Vec<_>>(), [("a", "b=c"), ("d", "")]);
    for (line, text) in [
        ("-port=x", "invalid value \"x\" for flag -port: parse error"),
        ("-port=9223372036854775808", "invalid value \"9223372036854775808\" for flag -port: value out of range"),
        ("-meta=x", "invalid value \"x\" for flag -meta: Missing \"=\" value in argument: x"),
    ] {
        assert_eq!(read(line).unwrap_err().to_string(), text);
    }
}
