//! The lexer, and the unescaping of string literals.

use super::issues::Issues;

/// Reserved words, which cannot be identifiers.
pub(super) const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Token types, in the order in which syntax errors list them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TokenKind {
    Equal,
    NotEqual,
    In,
    Less,
    LessEqual,
    GreaterEqual,
    Greater,
    And,
    Or,
    LeftBracket,
    RightBracket,
    LeftBrace,
    RightBrace,
    LeftParen,
    RightParen,
    Dot,
    Comma,
    Minus,
    Not,
    Question,
    Colon,
    Plus,
    Star,
    Slash,
    Percent,
    True,
    False,
    Null,
    Float,
    Int,
    Uint,
    Text,
    Bytes,
    Name,
    Quoted,
    End,
}

/// The tokens that can begin an expression.
pub(super) const FIRST: [TokenKind; 15] = [
    TokenKind::LeftBracket,
    TokenKind::LeftBrace,
    TokenKind::LeftParen,
    TokenKind::Dot,
    TokenKind::Minus,
    TokenKind::Not,
    TokenKind::True,
    TokenKind::False,
    TokenKind::Null,
    TokenKind::Float,
    TokenKind::Int,
    TokenKind::Uint,
    TokenKind::Text,
    TokenKind::Bytes,
    TokenKind::Name,
];

impl TokenKind {
    /// The precedence and function name of a binary operator.
    pub(super) fn operator(self) -> Option<(u8, &'static str)> {
        Some(match self {
            Self::Or => (1, "_||_"),
            Self::And => (2, "_&&_"),
            Self::Less => (3, "_<_"),
            Self::LessEqual => (3, "_<=_"),
            Self::Greater => (3, "_>_"),
            Self::GreaterEqual => (3, "_>=_"),
            Self::Equal => (3, "_==_"),
            Self::NotEqual => (3, "_!=_"),
            Self::In => (3, "@in"),
            Self::Plus => (4, "_+_"),
            Self::Minus => (4, "_-_"),
            Self::Star => (5, "_*_"),
            Self::Slash => (5, "_/_"),
            Self::Percent => (5, "_%_"),
            _ => return None,
        })
    }

    /// Its name in syntax errors.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Equal => "'=='",
            Self::NotEqual => "'!='",
            Self::In => "'in'",
            Self::Less => "'<'",
            Self::LessEqual => "'<='",
            Self::GreaterEqual => "'>='",
            Self::Greater => "'>'",
            Self::And => "'&&'",
            Self::Or => "'||'",
            Self::LeftBracket => "'['",
            Self::RightBracket => "']'",
            Self::LeftBrace => "'{'",
            Self::RightBrace => "'}'",
            Self::LeftParen => "'('",
            Self::RightParen => "')'",
            Self::Dot => "'.'",
            Self::Comma => "','",
            Self::Minus => "'-'",
            Self::Not => "'!'",
            Self::Question => "'?'",
            Self::Colon => "':'",
            Self::Plus => "'+'",
            Self::Star => "'*'",
            Self::Slash => "'/'",
            Self::Percent => "'%'",
            Self::True => "'true'",
            Self::False => "'false'",
            Self::Null => "'null'",
            Self::Float => "NUM_FLOAT",
            Self::Int => "NUM_INT",
            Self::Uint => "NUM_UINT",
            Self::Text => "STRING",
            Self::Bytes => "BYTES",
            Self::Name => "IDENTIFIER",
            Self::Quoted => "ESC_IDENTIFIER",
            Self::End => "<EOF>",
        }
    }
}

/// A token, located by character offsets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token {
    pub(super) kind: TokenKind,
    pub(super) start: usize,
    pub(super) end: usize,
}

/// Tokenizes `source` and appends [`TokenKind::End`]. Invalid input is reported and skipped.
pub(super) fn tokens(source: &[char], issues: &mut Issues) -> Vec<Token> {
    let mut lexer = Lexer { source, at: 0 };
    let mut found = Vec::new();
    while let Some(ch) = lexer.peek(0) {
        let start = lexer.at;
        if matches!(ch, '\t' | ' ' | '\r' | '\n' | '\u{c}') {
            lexer.at += 1;
        } else if ch == '/' && lexer.peek(1) == Some('/') {
            lexer.at = lexer.end_of(start, |one| one != '\n');
        } else {
            match lexer.token(ch) {
                Ok(kind) => found.push(Token { kind, start, end: lexer.at }),
                Err(bad) => {
                    lexer.at = (bad + 1).min(source.len());
                    let text: String = source[start..lexer.at].iter().collect();
                    let text = format!("Syntax error: token recognition error at: '{text}'");
                    issues.add(start, text);
                }
            }
        }
    }
    found.push(Token { kind: TokenKind::End, start: source.len(), end: source.len() });
    found
}

struct Lexer<'s> {
    source: &'s [char],
    at: usize,
}

impl Lexer<'_> {
    fn peek(&self, ahead: usize) -> Option<char> {
        self.source.get(self.at + ahead).copied()
    }

    /// The end of the run of matching characters that begins at `start`.
    fn end_of(&self, start: usize, fits: impl Fn(char) -> bool) -> usize {
        let rest = self.source.get(start..).unwrap_or_default();
        start + rest.iter().take_while(|one| fits(**one)).count()
    }

    /// Reads a token, or returns the offset of the offending character.
    fn token(&mut self, ch: char) -> Result<TokenKind, usize> {
        let next = self.peek(1);
        let (length, kind) = match (ch, next) {
            ('=', Some('=')) => (2, TokenKind::Equal),
            ('!', Some('=')) => (2, TokenKind::NotEqual),
            ('<', Some('=')) => (2, TokenKind::LessEqual),
            ('>', Some('=')) => (2, TokenKind::GreaterEqual),
            ('&', Some('&')) => (2, TokenKind::And),
            ('|', Some('|')) => (2, TokenKind::Or),
            ('=' | '&' | '|', _) => return Err(self.at + 1),
            ('.', Some('0'..='9')) | ('0'..='9', _) => return Ok(self.number()),
            ('"' | '\'', _) => {
                self.at = self.string_end(self.at, false)?;
                return Ok(TokenKind::Text);
            }
            ('`', _) => return self.quoted(),
            ('a'..='z' | 'A'..='Z' | '_', _) => return Ok(self.word()),
            _ => (1, single(ch).ok_or(self.at)?),
        };
        self.at += length;
        Ok(kind)
    }

    /// An identifier, or a string literal with a prefix.
    fn word(&mut self) -> TokenKind {
        let is_quote = |ch: Option<char>| matches!(ch, Some('"' | '\''));
        let prefix = (self.peek(0), self.peek(1), self.peek(2));
        let text = match prefix {
            (Some('r' | 'R'), quote, _) if is_quote(quote) => Some((1, true, TokenKind::Text)),
            (Some('b' | 'B'), quote, _) if is_quote(quote) => Some((1, false, TokenKind::Bytes)),
            (Some('b' | 'B'), Some('r' | 'R'), quote) if is_quote(quote) => {
                Some((2, true, TokenKind::Bytes))
            }
            _ => None,
        };
        if let Some((length, is_raw, kind)) = text
            && let Ok(end) = self.string_end(self.at + length, is_raw)
        {
            self.at = end;
            return kind;
        }
        let start = self.at;
        self.at = self.end_of(start, |one| one.is_ascii_alphanumeric() || one == '_');
        match self.source[start..self.at].iter().collect::<String>().as_str() {
            "in" => TokenKind::In,
            "true" => TokenKind::True,
            "false" => TokenKind::False,
            "null" => TokenKind::Null,
            _ => TokenKind::Name,
        }
    }

    fn quoted(&mut self) -> Result<TokenKind, usize> {
        let fits = |one: char| one.is_ascii_alphanumeric() || "_.-/ ".contains(one);
        let end = self.end_of(self.at + 1, fits);
        if end == self.at + 1 || self.source.get(end) != Some(&'`') {
            return Err(end);
        }
        self.at = end + 1;
        Ok(TokenKind::Quoted)
    }

    fn number(&mut self) -> TokenKind {
        let digits = |lexer: &Self, from: usize| lexer.end_of(from, |one| one.is_ascii_digit());
        let is = |lexer: &Self, at: usize, chars: &str| {
            lexer.source.get(at).is_some_and(|one| chars.contains(*one))
        };
        let start = self.at;
        let hex_end = self.end_of(start + 2, |one| one.is_ascii_hexdigit());
        let mut end = digits(self, start);
        let mut kind = TokenKind::Int;
        if is(self, start, "0") && is(self, start + 1, "x") && hex_end > start + 2 {
            end = hex_end;
        } else {
            let fraction_end = digits(self, end + 1);
            if is(self, end, ".") && fraction_end > end + 1 {
                end = fraction_end;
                kind = TokenKind::Float;
            }
            let exponent = end + 1 + usize::from(is(self, end + 1, "+-"));
            let exponent_end = digits(self, exponent);
            if is(self, end, "eE") && exponent_end > exponent {
                end = exponent_end;
                kind = TokenKind::Float;
            }
        }
        if kind == TokenKind::Int && is(self, end, "uU") {
            end += 1;
            kind = TokenKind::Uint;
        }
        self.at = end;
        kind
    }

    /// The end of the string literal whose opening quote is at `start`.
    fn string_end(&self, start: usize, is_raw: bool) -> Result<usize, usize> {
        let quote = self.source[start];
        let is_quote = |at: usize| self.source.get(at) == Some(&quote);
        if is_quote(start + 1) && is_quote(start + 2) {
            let mut at = start + 3;
            while at < self.source.len() {
                if is_quote(at) && is_quote(at + 1) && is_quote(at + 2) {
                    return Ok(at + 3);
                }
                at = self.after(at, is_raw)?;
            }
            // An empty string, followed by another token.
            return Ok(start + 2);
        }
        let mut at = start + 1;
        loop {
            match self.source.get(at) {
                None | Some('\n' | '\r') => return Err(at),
                Some(ch) if *ch == quote => return Ok(at + 1),
                Some(_) => at = self.after(at, is_raw)?,
            }
        }
    }

    /// The offset after one character or escape sequence of a string literal.
    fn after(&self, at: usize, is_raw: bool) -> Result<usize, usize> {
        if is_raw || self.source[at] != '\\' {
            return Ok(at + 1);
        }
        let all = |from: usize, count: usize, fits: fn(char) -> bool| {
            let bad =
                (from..from + count).find(|at| !self.source.get(*at).is_some_and(|ch| fits(*ch)));
            bad.map_or(Ok(from + count), Err)
        };
        let is_hex = |ch: char| ch.is_ascii_hexdigit();
        match self.source.get(at + 1) {
            Some('a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '"' | '\'' | '\\' | '?' | '`') => {
                Ok(at + 2)
            }
            Some('x' | 'X') => all(at + 2, 2, is_hex),
            Some('u') => all(at + 2, 4, is_hex),
            Some('U') => all(at + 2, 8, is_hex),
            Some('0'..='3') => all(at + 2, 2, |ch| matches!(ch, '0'..='7')),
            _ => Err(at + 1),
        }
    }
}

fn single(ch: char) -> Option<TokenKind> {
    Some(match ch {
        '<' => TokenKind::Less,
        '>' => TokenKind::Greater,
        '[' => TokenKind::LeftBracket,
        ']' => TokenKind::RightBracket,
        '{' => TokenKind::LeftBrace,
        '}' => TokenKind::RightBrace,
        '(' => TokenKind::LeftParen,
        ')' => TokenKind::RightParen,
        '.' => TokenKind::Dot,
        ',' => TokenKind::Comma,
        '-' => TokenKind::Minus,
        '!' => TokenKind::Not,
        '?' => TokenKind::Question,
        ':' => TokenKind::Colon,
        '+' => TokenKind::Plus,
        '*' => TokenKind::Star,
        '/' => TokenKind::Slash,
        '%' => TokenKind::Percent,
        _ => return None,
    })
}

/// Decodes a string or bytes literal. `token` includes the quotes but not a `b` prefix.
pub(super) fn unquoted(token: &[char], is_bytes: bool) -> Result<Vec<u8>, &'static str> {
    let is_raw = matches!(token.first(), Some('r' | 'R'));
    let quoted = &token[usize::from(is_raw)..];
    let is_long = quoted.len() >= 6 && quoted[1] == quoted[0] && quoted[2] == quoted[0];
    let quotes = if is_long { 3 } else { 1 };
    let mut chars = quoted[quotes..quoted.len() - quotes].iter().copied().peekable();
    let mut out = Vec::with_capacity(quoted.len());
    let push = |out: &mut Vec<u8>, ch: char| {
        out.extend_from_slice(ch.encode_utf8(&mut [0; 4]).as_bytes());
    };
    while let Some(ch) = chars.next() {
        match ch {
            '\r' => {
                chars.next_if_eq(&'\n');
                out.push(b'\n');
            }
            '\\' if !is_raw => {
                let kind = chars.next().ok_or("unable to unescape string")?;
                let (digits, radix) = match kind {
                    'x' | 'X' => (2, 16),
                    'u' if !is_bytes => (4, 16),
                    'U' if !is_bytes => (8, 16),
                    'u' | 'U' => return Err("unable to unescape string"),
                    '0'..='3' => (2, 8),
                    plain => {
                        push(&mut out, escaped(plain));
                        continue;
                    }
                };
                let first = if radix == 8 { kind.to_digit(8).unwrap_or_default() } else { 0 };
                let rest = chars.by_ref().take(digits).filter_map(|one| one.to_digit(radix));
                let code = rest.fold(first, |code, digit| code.wrapping_mul(radix) + digit);
                if is_bytes {
                    out.push(code as u8);
                } else {
                    push(&mut out, char::from_u32(code).ok_or("invalid unicode code point")?);
                }
            }
            plain => push(&mut out, plain),
        }
    }
    Ok(out)
}

/// The character that a backslash escape denotes.
fn escaped(ch: char) -> char {
    match ch {
        'a' => '\u{7}',
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        other => other,
    }
}
