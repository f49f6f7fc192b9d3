//! Regular expressions in Go's syntax (RE2), translated for the regex crate.

use std::fmt::Write as _;
use std::iter::Peekable;
use std::str::Chars;

use regex::{Regex, RegexBuilder};

/// Bytes that a compiled pattern may take.
pub const PATTERN_BYTES_MAX: usize = 2 << 20;

/// How often a part of a pattern may be repeated, which is Go's limit.
const REPEAT_MAX: u64 = 1_000;
/// The lookahead, in characters, for deciding whether a brace begins a repetition.
const REPETITION_CHARS_MAX: usize = 24;

/// Compiles a pattern in Go's syntax.
pub fn compile(pattern: &str) -> Result<Regex, regex::Error> {
    compile_within(pattern, PATTERN_BYTES_MAX)
}

/// Compiles a pattern with a limit of `bytes` on its compiled size.
pub fn compile_within(pattern: &str, bytes: usize) -> Result<Regex, regex::Error> {
    RegexBuilder::new(&translated(pattern)?).size_limit(bytes).build()
}

/// Translates Go's syntax for the regex crate. In Go, `\d` and the like are ASCII-only, and other
/// characters are special inside brackets.
fn translated(pattern: &str) -> Result<String, regex::Error> {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut chars = pattern.chars().peekable();
    // How many repetition operators came just before this character.
    let mut repeated = 0;
    while let Some(ch) = chars.next() {
        let before = std::mem::take(&mut repeated);
        match ch {
            '*' | '+' | '?' => {
                repeated = before + 1;
                if before > 1 || before == 1 && ch != '?' {
                    return Err(syntax("invalid nested repetition operator"));
                }
                out.push(ch);
            }
            '\\' if chars.next_if_eq(&'Q').is_some() => quoted(&mut chars, &mut out),
            '\\' => match escape(&mut chars)? {
                Atom::Letter(ch) => push_literal(ch, &mut out),
                Atom::Class(text) => out.push_str(&text),
                Atom::Anchor(text) => out.push_str(text),
            },
            '{' => {
                let Some(times) = repetition(&chars)? else {
                    out.push_str(r"\{");
                    continue;
                };
                if before > 0 {
                    return Err(syntax("invalid nested repetition operator"));
                }
                repeated = 1;
                out.push('{');
                out.extend(chars.by_ref().take(times));
            }
            '(' if chars.peek() == Some(&'?') => {
                let mut flags = chars.clone().skip(1).skip_while(|one| "imsU-".contains(*one));
                if !flags.next().is_some_and(|next| ":)P<".contains(next)) {
                    return Err(syntax("invalid or unsupported Perl syntax"));
                }
                out.push('(');
            }
            '[' => class(&mut chars, &mut out)?,
            other => out.push(other),
        }
    }
    Ok(out)
}

fn syntax(why: &str) -> regex::Error {
    regex::Error::Syntax(why.into())
}

/// What an escape or a member of a class stands for.
enum Atom {
    Letter(char),
    Class(String),
    Anchor(&'static str),
}

fn push_literal(ch: char, out: &mut String) {
    if ch.is_alphanumeric() {
        out.push(ch);
    } else {
        let _ = write!(out, r"\x{{{:x}}}", u32::from(ch));
    }
}

/// The literal text between `\Q` and `\E`.
fn quoted(chars: &mut Peekable<Chars<'_>>, out: &mut String) {
    while let Some(ch) = chars.next() {
        if ch == '\\' && chars.next_if_eq(&'E').is_some() {
            return;
        }
        push_literal(ch, out);
    }
}

/// Translates a class after its opening bracket. Go has no nested classes and no set operations.
fn class(chars: &mut Peekable<Chars<'_>>, out: &mut String) -> Result<(), regex::Error> {
    out.push('[');
    out.extend(chars.next_if_eq(&'^'));
    loop {
        match member(chars)? {
            Atom::Letter(low) => {
                push_literal(low, out);
                let mut ahead = chars.clone();
                if ahead.next() == Some('-') && ahead.next() != Some(']') {
                    chars.next();
                    let Atom::Letter(high) = member(chars)? else {
                        return Err(syntax("invalid character class range"));
                    };
                    out.push('-');
                    push_literal(high, out);
                }
            }
            Atom::Class(text) => out.push_str(&text),
            Atom::Anchor(_) => return Err(syntax("invalid escape sequence")),
        }
        // A leading `]` is a literal.
        if chars.next_if_eq(&']').is_some() {
            out.push(']');
            return Ok(());
        }
    }
}

fn member(chars: &mut Peekable<Chars<'_>>) -> Result<Atom, regex::Error> {
    match chars.next().ok_or_else(|| syntax("missing closing ]"))? {
        '\\' => escape(chars),
        '[' if chars.peek() == Some(&':') => {
            let ahead: String = chars.clone().take(":^xdigit:]".len()).collect();
            let Some((name, _)) = ahead[1..].split_once(":]") else { return Ok(Atom::Letter('[')) };
            chars.nth(name.chars().count() + 2);
            Ok(Atom::Class(format!("[:{name}:]")))
        }
        ch => Ok(Atom::Letter(ch)),
    }
}

/// Translates an escape sequence after its backslash.
fn escape(chars: &mut Peekable<Chars<'_>>) -> Result<Atom, regex::Error> {
    let invalid = || syntax("invalid escape sequence");
    let class = |text: &str| Atom::Class(text.into());
    let coded = |digits: &str, radix| {
        let code = u32::from_str_radix(digits, radix).ok().and_then(char::from_u32);
        code.map(Atom::Letter).ok_or_else(invalid)
    };
    Ok(match chars.next().ok_or_else(|| syntax("trailing backslash at end of expression"))? {
        'd' => class("[0-9]"),
        'D' => class("[^0-9]"),
        'w' => class("[0-9A-Za-z_]"),
        'W' => class("[^0-9A-Za-z_]"),
        's' => class(r"[\t\n\f\r ]"),
        'S' => class(r"[^\t\n\f\r ]"),
        'A' => Atom::Anchor(r"\A"),
        'z' => Atom::Anchor(r"\z"),
        'b' => Atom::Anchor(r"(?-u:\b)"),
        'B' => Atom::Anchor(r"(?-u:\B)"),
        'a' => Atom::Letter('\x07'),
        'f' => Atom::Letter('\x0c'),
        'n' => Atom::Letter('\n'),
        'r' => Atom::Letter('\r'),
        't' => Atom::Letter('\t'),
        'v' => Atom::Letter('\x0b'),
        sign @ ('p' | 'P') => {
            let name = argument(chars, 1).ok_or_else(invalid)?;
            let sign = if (sign == 'P') == name.starts_with('^') { 'p' } else { 'P' };
            Atom::Class(format!(r"\{sign}{{{}}}", name.trim_start_matches('^')))
        }
        'x' => coded(&argument(chars, 2).ok_or_else(invalid)?, 16)?,
        first @ '0'..='7' => {
            let more = std::iter::from_fn(|| chars.next_if(|one| one.is_digit(8))).take(2);
            let digits: String = std::iter::once(first).chain(more).collect();
            // One digit alone would be a back reference.
            if digits.len() == 1 && first != '0' {
                return Err(invalid());
            }
            coded(&digits, 8)?
        }
        plain if plain.is_ascii() && !plain.is_ascii_alphanumeric() => Atom::Letter(plain),
        _ => return Err(invalid()),
    })
}

/// The argument of `\p` or `\x`: text in braces, or `length` characters.
fn argument(chars: &mut Peekable<Chars<'_>>, length: usize) -> Option<String> {
    if chars.next_if_eq(&'{').is_none() {
        return (0..length).map(|_| chars.next()).collect();
    }
    let text = std::iter::from_fn(|| chars.next_if(|one| *one != '}')).collect();
    chars.next().map(|_| text)
}

/// The length of a repetition such as `{2,5}` after its `{`; `None` if the brace is a literal.
fn repetition(chars: &Peekable<Chars<'_>>) -> Result<Option<usize>, regex::Error> {
    let inner: String = chars.clone().take(REPETITION_CHARS_MAX).collect();
    let Some((inner, _)) = inner.split_once('}') else { return Ok(None) };
    let (least, most) = inner.split_once(',').unwrap_or((inner, inner));
    let is_number = |text: &str| {
        text.bytes().all(|one| one.is_ascii_digit()) && (text.len() < 2 || !text.starts_with('0'))
    };
    if least.is_empty() || !is_number(least) || !is_number(most) {
        return Ok(None);
    }
    let is_too_many =
        |text: &str| !text.is_empty() && text.parse().is_ok_and(|times: u64| times > REPEAT_MAX);
    if is_too_many(least) || is_too_many(most) {
        return Err(regex::Error::Syntax("invalid repeat count".into()));
    }
    Ok(Some(inner.len() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_go() {
        for (pattern, text, wanted) in [
            (r"^\d+$", "12", true),
            (r"^\d+$", "१२", false),
            (r"^[\w-]+$", "a-b_1", true),
            (r"^[[a]+$", "[a", true),
            (r"^[[:alpha:]_]+$", "a_b", true),
            (r"^[]a]+$", "]a", true),
            (r"^[a&&b]+$", "&", true),
            (r"\bb\b", "a b c", true),
            (r"^([a-z0-9]([-a-z0-9]*[a-z0-9])?)(\.[a-z]+)*$", "a-b.c", true),
            ("b", "abc", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^\141\0?$", "a", true),
            (r"^\p{^L}\P{^L}$", "1a", true),
            (r"^[+--]+$", "+,-", true),
            (r"^[\w-.]+$", "a-.", true),
            (r"^[a-z\-\_\/ ]+$", "a-_/ ", true),
            (r"(?i)^(?:A)(?P<n>b)$", "aB", true),
            (r"^[^\x00-\x7F]$", "é", true),
            (r"^{a}$", "{a}", true),
            (r"^\$\{[a-z]+}{2}$", "${a}}", true),
            (r"^x{,5}{$", "x{,5}{", true),
            (r"^\p{Greek}{2}\x{61}$", "αβa", true),
        ] {
            assert_eq!(compile(pattern).unwrap().is_match(text), wanted, "{pattern} on {text}");
        }
        for wrong in [
            "(?x) a", r"\u0061", r"(a)\1", "[a--b]", r"[\b]", "[a", "(?=a)", "a++", "a**", "a+??",
            "a{1001}", "a{2}{3}", "a*{2}",
        ] {
            assert!(compile(wrong).is_err(), "{wrong}");
        }
    }
}
