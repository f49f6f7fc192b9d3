//! Snippets of nginx's configuration that only set headers. Any other directive is an error.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::limits::{EDITS_BYTES_MAX, EDITS_MAX};
use crate::template::{Aliases, Invalid, Template, Values};

/// The headers that frame a message or detect loops.
const RESERVED: [&str; 6] =
    ["cdn-loop", "connection", "content-length", "keep-alive", "transfer-encoding", "upgrade"];

#[derive(Debug, Default)]
pub(crate) struct Snippet {
    pub(crate) request: Vec<Edit<Template>>,
    pub(crate) response: Vec<Edit<Template>>,
    pub(crate) aliases: Aliases,
}

/// A change of one header. An empty value is never sent.
#[derive(Debug)]
pub(crate) struct Edit<V = HeaderValue> {
    pub(crate) operation: Operation,
    pub(crate) name: HeaderName,
    pub(crate) value: V,
}

/// In the order in which nginx applies them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    /// Removes the backend's header, also under names that differ only by underscores.
    Hide,
    /// Replaces it in the same way.
    Set,
    /// Adds one to a success or a redirect.
    Add,
    AddAlways,
}

impl Snippet {
    pub(crate) fn parse(text: &str) -> Result<Self, Invalid> {
        let (mut snippet, mut aliases) = (Self::default(), Aliases::new());
        let mut all = directives(text)?;
        all.sort_by_key(|it| it.first().is_none_or(|it| it != "auth_request_set"));
        for words in &all {
            snippet.take(&words.iter().map(String::as_str).collect::<Vec<_>>(), &mut aliases)?;
        }
        if snippet.request.len() + snippet.response.len() > EDITS_MAX {
            return Err(Invalid::Form("it sets too many headers"));
        }
        snippet.response.sort_by_key(|it| it.operation);
        Ok(Self { aliases, ..snippet })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.request.is_empty() && self.response.is_empty()
    }

    fn take(&mut self, words: &[&str], aliases: &mut Aliases) -> Result<(), Invalid> {
        let edit = |operation, name: &str, value: &str| {
            let value = Template::parse(value.trim(), aliases)?;
            Ok::<_, Invalid>(Edit { operation, name: header_name(name)?, value })
        };
        let unsupported = || Invalid::Directive(words.join(" "));
        match *words {
            // The usual lines for WebSockets, which pass anyway.
            ["proxy_http_version", "1.1"]
            | ["proxy_set_header", "Upgrade", "$http_upgrade" | "websocket"]
            | [
                "proxy_set_header",
                "Connection",
                "upgrade" | "Upgrade" | "$connection_upgrade" | "$http_connection" | "",
            ] => {}
            ["proxy_set_header" | "grpc_set_header", name, value] => {
                self.request.push(edit(Operation::Set, name, value)?);
            }
            ["proxy_hide_header", name] => self.response.push(edit(Operation::Hide, name, "")?),
            ["add_header", name, value] => self.response.push(edit(Operation::Add, name, value)?),
            ["add_header", name, value, "always"] => {
                self.response.push(edit(Operation::AddAlways, name, value)?);
            }
            [verb @ ("more_set_headers" | "more_clear_headers"), _, ..] => {
                for &line in &words[1..] {
                    let (name, value) = line.split_once(':').unwrap_or((line, ""));
                    let value = if verb == "more_set_headers" { value } else { "" };
                    self.response.push(edit(Operation::Set, name, value)?);
                }
            }
            [verb @ ("more_set_input_headers" | "more_clear_input_headers"), _, ..] => {
                for &line in &words[1..] {
                    let (name, value) = line.split_once(':').unwrap_or((line, ""));
                    let value = if verb == "more_set_input_headers" { value } else { "" };
                    self.request.push(edit(Operation::Set, name, value)?);
                }
            }
            ["auth_request_set", name, value] => {
                let pair = name.strip_prefix('$').zip(value.strip_prefix("$upstream_http_"));
                let (name, header) = pair.ok_or_else(unsupported)?;
                aliases.insert(name.to_owned(), header_name(&header.replace('_', "-"))?);
            }
            _ => return Err(unsupported()),
        }
        Ok(())
    }
}

/// Refuses options, wildcards and variables, too.
pub(crate) fn header_name(name: &str) -> Result<HeaderName, Invalid> {
    let parsed = name.trim().parse::<HeaderName>().ok();
    let is_plain = !name.starts_with('-') && !name.contains(['*', '$']);
    parsed
        .filter(|it| is_plain && !RESERVED.contains(&it.as_str()))
        .ok_or_else(|| Invalid::Header(name.to_owned()))
}

/// The words of each directive, by nginx's rules for quotes and comments.
fn directives(text: &str) -> Result<Vec<Vec<String>>, Invalid> {
    const UNFINISHED: Invalid = Invalid::Form("it has a block, or lacks a semicolon or a quote");
    let (mut all, mut words, mut letters) = (Vec::new(), Vec::new(), text.chars().peekable());
    let is_end = |it: &char| it.is_ascii_whitespace() || *it == ';';
    while let Some(&first) = letters.peek() {
        if first == '#' {
            while letters.next_if(|it| *it != '\n').is_some() {}
        } else if letters.next_if(is_end).is_some() {
            all.extend((first == ';').then(|| std::mem::take(&mut words)));
        } else {
            let (quote, mut word) = (letters.next_if(|it| matches!(it, '"' | '\'')), String::new());
            while quote.is_some() || !letters.peek().is_some_and(is_end) {
                match letters.next().ok_or(UNFINISHED)? {
                    '\\' => {
                        let escaped = letters.next_if(|it| matches!(it, '"' | '\'' | '\\'));
                        word.push(escaped.unwrap_or('\\'));
                    }
                    letter if Some(letter) == quote => break,
                    // Long policies are written on several lines.
                    '\r' | '\n' => word.push(' '),
                    letter => word.push(letter),
                }
            }
            words.push(word);
        }
    }
    if words.is_empty() { Ok(all) } else { Err(UNFINISHED) }
}

/// The edits for one request. `None` if they get too long.
pub(crate) fn expand(edits: &[Edit<Template>], values: &Values<'_>) -> Option<Vec<Edit>> {
    let mut room = EDITS_BYTES_MAX;
    let expanded = edits.iter().map(|Edit { operation, name, value }| {
        let value = value.expand(values)?;
        room = room.checked_sub(value.len())?;
        Some(Edit { operation: *operation, name: name.clone(), value })
    });
    expanded.collect()
}

/// `status` is that of a response.
pub(crate) fn apply(edits: &[Edit], headers: &mut HeaderMap, status: Option<StatusCode>) {
    // CGI-style servers do not distinguish `_` from `-`.
    fn folded(name: &HeaderName) -> impl Iterator<Item = u8> {
        name.as_str().bytes().map(|it| if it == b'_' { b'-' } else { it })
    }
    let is_success = status
        .is_none_or(|it| matches!(it.as_u16(), 200 | 201 | 204 | 206 | 301..=304 | 307 | 308));
    for Edit { operation, name, value } in edits {
        if matches!(operation, Operation::Hide | Operation::Set) {
            let same: Vec<_> =
                headers.keys().filter(|it| folded(it).eq(folded(name))).cloned().collect();
            for name in same {
                headers.remove(name);
            }
        }
        if !value.is_empty() && (is_success || *operation != Operation::Add) {
            headers.append(name, value.clone());
        }
    }
}
