//! A recursive descent parser.
//!
//! Syntax errors use ANTLR's wording, as in Kubernetes. The parser recovers where it can, so that
//! one run reports several errors.

use super::issues::Issues;
use super::lexer::{self, FIRST, RESERVED, Token, TokenKind};
use super::macros;
use super::syntax::{Entry, Expr, Field, Item, Name, Node, Select, SelectKind};
use super::value::Value;

/// The longest expression, in characters.
const SOURCE_CHARS_MAX: usize = 100_000;
/// How deep an expression may be nested.
const DEPTH_MAX: usize = 250;
/// The most nodes in a tree, which macro expansion can make much larger than the source.
const SIZE_MAX: usize = 200_000;
/// Kubernetes does not enable CEL's backquoted identifiers.
const UNSUPPORTED_QUOTE: &str = "unsupported syntax: '`'";

pub(super) fn parse(source: &[char]) -> Result<Expr, Issues> {
    let mut issues = Issues::default();
    if source.len() > SOURCE_CHARS_MAX {
        issues.add_general(format!(
            "expression code point size exceeds limit: size: {}, limit {SOURCE_CHARS_MAX}",
            source.len()
        ));
        return Err(issues);
    }
    let tokens = lexer::tokens(source, &mut issues);
    let mut parser =
        Parser { source, tokens, at: 0, issues, is_recovering: false, depth: 0, also: &[] };
    let expr = parser.expression();
    parser.finish();
    if parser.issues.is_empty() { Ok(expr) } else { Err(parser.issues) }
}

struct Parser<'s> {
    source: &'s [char],
    tokens: Vec<Token>,
    at: usize,
    issues: Issues,
    /// Suppresses further errors until the next token matches.
    is_recovering: bool,
    depth: usize,
    /// Tokens that would be valid here in place of an expression.
    also: &'static [TokenKind],
}

impl Parser<'_> {
    fn token(&self, ahead: usize) -> Token {
        self.tokens[(self.at + ahead).min(self.tokens.len() - 1)]
    }

    fn kind(&self) -> TokenKind {
        self.token(0).kind
    }

    /// Consumes the current token and returns its offset.
    fn take(&mut self) -> usize {
        let token = self.token(0);
        if token.kind != TokenKind::End {
            self.at += 1;
            self.is_recovering = false;
            self.also = &[];
        }
        token.start
    }

    fn take_if(&mut self, kind: TokenKind) -> bool {
        let is_there = self.kind() == kind;
        if is_there {
            self.take();
        }
        is_there
    }

    fn token_text(&self, token: Token) -> String {
        self.source[token.start..token.end].iter().collect()
    }

    /// The current token as errors show it.
    fn shown(&self) -> String {
        let token = self.token(0);
        if token.kind == TokenKind::End {
            return "'<EOF>'".into();
        }
        let text = self.token_text(token);
        format!("'{}'", text.replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t"))
    }

    fn syntax_error(&mut self, text: &str) {
        if !self.is_recovering {
            self.issues.add(self.token(0).start, format!("Syntax error: {text}"));
        }
        self.is_recovering = true;
    }

    /// Reports an error and skips the rest of the input.
    fn abort(&mut self, text: &str) {
        if self.kind() != TokenKind::End || !self.is_recovering {
            self.issues.add_general(text);
        }
        self.at = self.tokens.len() - 1;
        self.is_recovering = true;
    }

    fn expect(&mut self, wanted: TokenKind) {
        let name = wanted.name();
        let follows = |kind: TokenKind| match wanted {
            TokenKind::Colon => FIRST.contains(&kind),
            _ => {
                kind <= TokenKind::Percent
                    && !matches!(kind, TokenKind::LeftBrace | TokenKind::LeftParen | TokenKind::Not)
            }
        };
        if self.kind() == wanted {
            self.take();
        } else if self.token(1).kind == wanted && self.kind() != TokenKind::End {
            self.syntax_error(&format!("extraneous input {} expecting {name}", self.shown()));
            self.at += 1;
            self.take();
        } else if follows(self.kind())
            || (self.kind() == TokenKind::End && wanted != TokenKind::Colon)
        {
            self.syntax_error(&format!("missing {name} at {}", self.shown()));
        } else {
            self.syntax_error(&format!("mismatched input {} expecting {name}", self.shown()));
        }
    }

    fn finish(&mut self) {
        if self.kind() != TokenKind::End {
            let what =
                if self.token(1).kind == TokenKind::End { "extraneous" } else { "mismatched" };
            self.syntax_error(&format!("{what} input {} expecting <EOF>", self.shown()));
        }
    }

    /// A node, unless the tree became too large.
    fn node(&mut self, at: usize, node: Node) -> Expr {
        self.bounded(Expr::new(at, node))
    }

    fn bounded(&mut self, expr: Expr) -> Expr {
        if expr.depth > DEPTH_MAX {
            self.abort("max recursion depth exceeded");
        } else if expr.size > SIZE_MAX {
            self.abort("expression is too large");
        } else {
            return expr;
        }
        Expr::new(expr.at, Node::Literal(Value::Null))
    }

    fn expression(&mut self) -> Expr {
        self.nested(|parser| {
            let condition = parser.binary(1);
            if parser.kind() != TokenKind::Question {
                return condition;
            }
            let at = parser.take();
            let then = parser.binary(1);
            parser.expect(TokenKind::Colon);
            let otherwise = parser.expression();
            let args = vec![condition, then, otherwise];
            parser.node(at, Node::call("_?_:_", false, args))
        })
    }

    fn nested(&mut self, inner: impl FnOnce(&mut Self) -> Expr) -> Expr {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            self.abort(&format!("expression recursion limit exceeded: {DEPTH_MAX}"));
        }
        let expr = inner(self);
        self.depth -= 1;
        expr
    }

    /// Parses binary operators with a precedence of at least `least`.
    fn binary(&mut self, least: u8) -> Expr {
        let mut left = self.unary();
        while let Some((level, name)) = self.kind().operator().filter(|(level, _)| *level >= least)
        {
            let at = self.take();
            let right = self.binary(level + 1);
            // Chains of `&&` and `||` are one node, however long.
            left = match left.node {
                Node::Call(mut call) if level <= 2 && call.function.as_ref() == name => {
                    let depth = left.depth.max(right.depth + 1);
                    let size = left.size.saturating_add(right.size);
                    call.args.push(right);
                    self.bounded(Expr { depth, size, node: Node::Call(call), ..left })
                }
                node => {
                    let left = Expr { node, ..left };
                    self.node(at, Node::call(name, false, vec![left, right]))
                }
            };
        }
        left
    }

    fn unary(&mut self) -> Expr {
        let (kind, at) = (self.kind(), self.token(0).start);
        let mut times = 0;
        // A minus right before a number belongs to it.
        while matches!(self.kind(), TokenKind::Not | TokenKind::Minus)
            && self.kind() == kind
            && !(kind == TokenKind::Minus
                && matches!(self.token(1).kind, TokenKind::Int | TokenKind::Float))
        {
            self.take();
            times += 1;
        }
        let of = self.member();
        match (times % 2, kind) {
            (0, _) => of,
            (_, TokenKind::Not) => self.node(at, Node::call("!_", false, vec![of])),
            _ => self.node(at, Node::call("-_", false, vec![of])),
        }
    }

    fn member(&mut self) -> Expr {
        let mut expr = self.primary();
        loop {
            expr = match self.kind() {
                TokenKind::Dot => self.selection(expr),
                TokenKind::LeftBracket => {
                    let at = self.take();
                    let name = if self.take_if(TokenKind::Question) { "_[?_]" } else { "_[_]" };
                    let index = self.expression();
                    self.expect(TokenKind::RightBracket);
                    self.node(at, Node::call(name, false, vec![expr, index]))
                }
                _ => return expr,
            };
        }
    }

    /// Parses the field or member call after a dot.
    fn selection(&mut self, of: Expr) -> Expr {
        let at = self.take();
        let kind = if self.take_if(TokenKind::Question) {
            SelectKind::Optional
        } else {
            SelectKind::Value
        };
        let token = self.token(0);
        let name = match token.kind {
            TokenKind::Name => self.token_text(token),
            TokenKind::Quoted => {
                self.issues.add(token.start, UNSUPPORTED_QUOTE);
                self.token_text(token)
            }
            TokenKind::True | TokenKind::False | TokenKind::Null => {
                self.syntax_error(&format!(
                    "mismatched input {} expecting IDENTIFIER",
                    self.shown()
                ));
                return of;
            }
            _ => {
                let text = self.token_text(token);
                self.syntax_error(&format!("no viable alternative at input '.{text}'"));
                return of;
            }
        };
        self.take();
        if kind == SelectKind::Value
            && token.kind == TokenKind::Name
            && self.kind() == TokenKind::LeftParen
        {
            return self.call(&name, Some(of));
        }
        self.node(at, Node::Select(Box::new(Select { of, field: name.into(), kind })))
    }

    /// A call whose arguments begin here.
    fn call(&mut self, name: &str, target: Option<Expr>) -> Expr {
        let at = self.take();
        let mut args = Vec::new();
        if self.kind() != TokenKind::RightParen {
            self.also = &[TokenKind::RightParen];
            args.push(self.expression());
            while self.take_if(TokenKind::Comma) {
                args.push(self.expression());
            }
        }
        self.expect(TokenKind::RightParen);
        if macros::is_macro(name, target.is_some(), args.len()) {
            return match macros::expand(at, name, target, args) {
                Ok(expr) => self.bounded(expr),
                Err((at, text)) => {
                    self.issues.add(at, text);
                    Expr::new(at, Node::Literal(Value::Null))
                }
            };
        }
        let is_member = target.is_some();
        let args = target.into_iter().chain(args).collect();
        self.node(at, Node::call(name, is_member, args))
    }

    fn primary(&mut self) -> Expr {
        let token = self.token(0);
        match token.kind {
            TokenKind::LeftParen => {
                self.take();
                let inner = self.expression();
                self.expect(TokenKind::RightParen);
                inner
            }
            TokenKind::LeftBracket => self.list(),
            TokenKind::LeftBrace => self.map(),
            TokenKind::Dot | TokenKind::Name => self.name(),
            TokenKind::Minus if matches!(self.token(1).kind, TokenKind::Int | TokenKind::Float) => {
                self.take();
                self.literal(token.start, "-")
            }
            kind if FIRST.contains(&kind) && !matches!(kind, TokenKind::Minus | TokenKind::Not) => {
                self.literal(token.start, "")
            }
            _ => self.missing_expression(),
        }
    }

    /// Reports a missing expression.
    fn missing_expression(&mut self) -> Expr {
        let at = self.token(0).start;
        let mut wanted: Vec<TokenKind> = FIRST.iter().chain(self.also).copied().collect();
        wanted.sort_unstable();
        let wanted: Vec<&str> = wanted.into_iter().map(TokenKind::name).collect();
        let wanted = wanted.join(", ");
        let is_followed = FIRST.contains(&self.token(1).kind) && self.kind() != TokenKind::End;
        let what = if is_followed { "extraneous" } else { "mismatched" };
        self.syntax_error(&format!("{what} input {} expecting {{{wanted}}}", self.shown()));
        if is_followed {
            self.at += 1;
            return self.nested(Self::unary);
        }
        Expr::new(at, Node::Literal(Value::Null))
    }

    fn literal(&mut self, at: usize, sign: &str) -> Expr {
        let token = self.token(0);
        self.take();
        let chars = self.source[token.start..token.end].to_vec();
        let text: String = chars.iter().collect();
        let value = match token.kind {
            TokenKind::True => Ok(Value::Bool(true)),
            TokenKind::False => Ok(Value::Bool(false)),
            TokenKind::Int => {
                let (digits, radix) = radix(&text);
                let value = i64::from_str_radix(&format!("{sign}{digits}"), radix);
                value.map(Value::Int).map_err(|_| "invalid int literal")
            }
            TokenKind::Uint => {
                let (digits, radix) = radix(&text[..text.len() - 1]);
                let value = u64::from_str_radix(digits, radix);
                value.map(Value::Uint).map_err(|_| "invalid uint literal")
            }
            TokenKind::Float => match format!("{sign}{text}").parse::<f64>() {
                Ok(value) if value.is_finite() => Ok(Value::Double(value)),
                _ => Err("invalid double literal"),
            },
            TokenKind::Text => lexer::unquoted(&chars, false)
                .and_then(|bytes| String::from_utf8(bytes).map_err(|_| "unable to unescape string"))
                .map(Value::from),
            TokenKind::Bytes => lexer::unquoted(&chars[1..], true)
                .map(|bytes| Value::Bytes(bytes.as_slice().into())),
            _ => Ok(Value::Null),
        };
        let value = value.unwrap_or_else(|text| {
            self.issues.add(at, text);
            Value::Null
        });
        Expr::new(at, Node::Literal(value))
    }

    /// Parses an identifier, a function call or an object literal.
    fn name(&mut self) -> Expr {
        let start = self.token(0).start;
        let dot = if self.take_if(TokenKind::Dot) { "." } else { "" };
        let token = self.token(0);
        if token.kind != TokenKind::Name {
            let text = self.token_text(token);
            self.syntax_error(&format!("no viable alternative at input '.{text}'"));
            return Expr::new(start, Node::Literal(Value::Null));
        }
        let mut names = 1;
        while self.token(names * 2 - 1).kind == TokenKind::Dot
            && self.token(names * 2).kind == TokenKind::Name
        {
            names += 1;
        }
        if self.token(names * 2 - 1).kind == TokenKind::LeftBrace {
            let parts: Vec<String> =
                (0..names).map(|at| self.token_text(self.token(at * 2))).collect();
            self.at += names * 2 - 1;
            return self.object(format!("{dot}{}", parts.join(".")).into());
        }
        let name = self.token_text(token);
        self.take();
        let is_reserved = RESERVED.contains(&name.as_str());
        if is_reserved {
            self.issues.add(start, format!("reserved identifier: {name}"));
        }
        let name = format!("{dot}{name}");
        if self.kind() == TokenKind::LeftParen {
            return self.call(&name, None);
        }
        let node = if is_reserved { Node::Literal(Value::Null) } else { Node::Ident(name.into()) };
        Expr::new(token.start, node)
    }

    fn object(&mut self, name: Name) -> Expr {
        let at = self.take();
        let mut fields = Vec::new();
        while self.kind() != TokenKind::RightBrace {
            let is_optional = self.take_if(TokenKind::Question);
            let token = self.token(0);
            if !matches!(token.kind, TokenKind::Name | TokenKind::Quoted) {
                let wanted = "{'}', ',', '?', IDENTIFIER, ESC_IDENTIFIER}";
                self.syntax_error(&format!("mismatched input {} expecting {wanted}", self.shown()));
                break;
            }
            if token.kind == TokenKind::Quoted {
                self.issues.add(token.start, UNSUPPORTED_QUOTE);
            }
            let name = self.token_text(token);
            self.take();
            let at = self.token(0).start;
            self.expect(TokenKind::Colon);
            let value = self.expression();
            fields.push(Field { at, name: name.into(), value, is_optional });
            if !self.take_if(TokenKind::Comma) {
                break;
            }
        }
        self.expect(TokenKind::RightBrace);
        self.node(at, Node::Object(name, fields))
    }

    fn list(&mut self) -> Expr {
        let at = self.take();
        let mut items = Vec::new();
        self.take_if_only_comma(TokenKind::RightBracket);
        while self.kind() != TokenKind::RightBracket {
            let is_optional = self.take_if(TokenKind::Question);
            if items.is_empty() && !is_optional {
                self.also = &[TokenKind::RightBracket, TokenKind::Comma, TokenKind::Question];
            }
            items.push(Item { value: self.expression(), is_optional });
            if !self.take_if(TokenKind::Comma) {
                break;
            }
        }
        self.expect(TokenKind::RightBracket);
        self.node(at, Node::List(items))
    }

    fn map(&mut self) -> Expr {
        let at = self.take();
        let mut entries = Vec::new();
        self.take_if_only_comma(TokenKind::RightBrace);
        while self.kind() != TokenKind::RightBrace {
            let is_optional = self.take_if(TokenKind::Question);
            if entries.is_empty() && !is_optional {
                self.also = &[TokenKind::RightBrace, TokenKind::Comma, TokenKind::Question];
            }
            let key = self.expression();
            self.expect(TokenKind::Colon);
            entries.push(Entry { key, value: self.expression(), is_optional });
            if !self.take_if(TokenKind::Comma) {
                break;
            }
        }
        self.expect(TokenKind::RightBrace);
        self.node(at, Node::Map(entries))
    }

    /// `[,]` and `{,}` are empty, too.
    fn take_if_only_comma(&mut self, end: TokenKind) {
        if self.kind() == TokenKind::Comma && self.token(1).kind == end {
            self.take();
        }
    }
}

fn radix(text: &str) -> (&str, u32) {
    text.strip_prefix("0x").map_or((text, 10), |digits| (digits, 16))
}
