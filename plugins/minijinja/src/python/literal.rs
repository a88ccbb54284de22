//! Parses a Python literal, as Ansible does with `ast.literal_eval`. JSON's `true`, `false` and `null` are accepted.

use minijinja::Value;
use minijinja::value::Tuple;

use super::{Map, descend};

/// Returns `None` if `text` is not a literal. Sets, bytes and complex numbers do not count as literals.
pub fn parse(text: &str) -> Option<Value> {
    let mut parser = Parser { rest: text };
    let value = parser.value(0)?;
    parser.skip_spaces();
    parser.rest.is_empty().then_some(value)
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Option<Value> {
        let depth = descend(depth).ok()?;
        if self.accept('[') {
            self.sequence(']', |parser| parser.value(depth)).map(Value::from)
        } else if self.accept('{') {
            Some(Value::from_object(Map::from_iter(self.sequence('}', |parser| parser.entry(depth))?)))
        } else if self.accept('(') {
            self.parenthesized(depth)
        } else if self.at_string() {
            let mut text = String::new();
            while self.at_string() {
                self.string(&mut text)?;
            }
            Some(text.into())
        } else {
            scalar(self.take_while(|character| character.is_ascii_alphanumeric() || "+-._".contains(character)))
        }
    }

    fn entry(&mut self, depth: usize) -> Option<(Value, Value)> {
        let key = self.value(depth).filter(|key| key.as_object().is_none() || key.is_tuple())?;
        self.accept(':').then_some(())?;
        Some((key, self.value(depth)?))
    }

    fn parenthesized(&mut self, depth: usize) -> Option<Value> {
        let mut has_comma = false;
        let mut items = self.sequence(')', |parser| {
            let item = parser.value(depth);
            parser.skip_spaces();
            has_comma |= parser.rest.starts_with(',');
            item
        })?;
        if has_comma || items.is_empty() { Some(Tuple::from(items).into()) } else { items.pop() }
    }

    fn sequence<T>(&mut self, end: char, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.accept(end) {
            items.push(item(self)?);
            if !self.accept(',') {
                return self.accept(end).then_some(items);
            }
        }
        Some(items)
    }

    fn at_string(&mut self) -> bool {
        self.skip_spaces();
        self.rest.strip_prefix('u').unwrap_or(self.rest).starts_with(['"', '\''])
    }

    fn string(&mut self, text: &mut String) -> Option<()> {
        self.accept('u');
        let quote = self.next()?;
        loop {
            match self.next()? {
                '\n' => return None,
                '\\' => self.escape(text)?,
                character if character == quote => return Some(()),
                character => text.push(character),
            }
        }
    }

    fn escape(&mut self, text: &mut String) -> Option<()> {
        let octal_digits = self.rest.chars().take(3).take_while(|digit| digit.is_digit(8)).count();
        if octal_digits > 0 {
            text.push(self.code_point(octal_digits, 8)?);
            return Some(());
        }
        match self.next()? {
            '\n' => {}
            'x' => text.push(self.code_point(2, 16)?),
            'u' => text.push(self.code_point(4, 16)?),
            'U' => text.push(self.code_point(8, 16)?),
            'N' => return None,
            letter => match "abfnrtv\\'\"".find(letter) {
                Some(index) => text.push(b"\x07\x08\x0c\n\r\t\x0b\\'\""[index].into()),
                None => text.extend(['\\', letter]),
            },
        }
        Some(())
    }

    fn code_point(&mut self, length: usize, radix: u32) -> Option<char> {
        (0..length).try_fold(0, |code, _| Some(code * radix + self.next()?.to_digit(radix)?)).and_then(char::from_u32)
    }

    fn accept(&mut self, wanted: char) -> bool {
        self.skip_spaces();
        self.rest.strip_prefix(wanted).map(|rest| self.rest = rest).is_some()
    }

    /// Also skips comments.
    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_ascii_start();
        while self.rest.starts_with('#') {
            self.take_while(|character| character != '\n');
            self.rest = self.rest.trim_ascii_start();
        }
    }

    fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.len() - self.rest.trim_start_matches(is_wanted).len());
        self.rest = rest;
        taken
    }

    fn next(&mut self) -> Option<char> {
        self.rest.chars().next().inspect(|character| self.rest = &self.rest[character.len_utf8()..])
    }
}

fn scalar(word: &str) -> Option<Value> {
    match word {
        "True" | "true" => Some(true.into()),
        "False" | "false" => Some(false.into()),
        "None" | "null" => Some(().into()),
        _ if word.split('_').any(str::is_empty) => None,
        _ => number(&word.replace('_', "").to_ascii_lowercase()),
    }
}

fn number(word: &str) -> Option<Value> {
    let digits = word.strip_prefix(['+', '-']).unwrap_or(word);
    let (digits, radix) = match digits.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ if digits.contains(['.', 'e']) => return word.parse::<f64>().ok().map(Value::from),
        _ if digits.starts_with('0') && digits.contains(|digit| digit != '0') => return None,
        _ => (digits, 10),
    };
    let magnitude = i128::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with(['+', '-']))?;
    let number = if word.starts_with('-') { -magnitude } else { magnitude };
    Some(i64::try_from(number).map_or(number.into(), Value::from))
}
