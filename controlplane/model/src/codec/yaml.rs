//! Parses YAML into the same tree as JSON, following YAML 1.1 as Kubernetes does.
//!
//! So `y`, `on` and `off` are booleans, and `010` is eight. Alias expansion is bounded, because a
//! small document could otherwise expand to terabytes.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use granit_parser::{Event, Parser, ScalarStyle, Span, Tag};

use super::json::{self, NESTING_MAX, Node};

/// Nodes that aliases and merges may copy in one document.
const COPIED_NODES_MAX: usize = 100_000;
/// So many bytes of text count as a further node.
const NODE_BYTES: usize = 64;

/// A YAML document and its duplicate keys, for strict field validation.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    /// The document, without duplicates: the last one won.
    pub node: Node,
    /// The one report of all duplicate keys, if there are any.
    pub duplicates: Option<String>,
}

/// Each YAML document with the number of its first line.
pub fn documents(manifest: &str) -> Vec<(usize, &str)> {
    let (mut all, mut first, mut start, mut at) = (Vec::new(), 1, 0, 0);
    for (index, line) in manifest.split_inclusive('\n').enumerate() {
        let rest = line.strip_prefix("---").or_else(|| line.strip_prefix("..."));
        let rest = rest.filter(|it| it.chars().next().is_none_or(char::is_whitespace));
        if let Some(rest) = rest.or(line.starts_with("%YAML").then_some("")) {
            all.push((first, &manifest[start..at]));
            (first, start) = (index + 1, at + line.len() - rest.len());
        }
        at += line.len();
    }
    all.push((first, &manifest[start..]));
    all
}

// Differs from Kubernetes: the lines of a quoted string must be indented, as YAML prescribes.
/// Reads the first document of a YAML text.
pub fn parse(text: &[u8]) -> Result<Document, String> {
    // Client libraries send JSON to server-side apply, and its parser is much faster.
    if text.starts_with(b"{")
        && let Ok(node) = json::parse(text)
        && is_same_in_yaml(&node)
    {
        return Ok(Document { node, duplicates: None });
    }
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(text);
    if is_malformed {
        return Err(format!("yaml: the text is not valid {}", encoding.name()));
    }
    let mut reader = Reader {
        parser: Parser::new_from_str(&text),
        unfinished_line: unfinished_line(&text),
        anchors: BTreeMap::new(),
        copied: 0,
        depth: 0,
        duplicates: Vec::new(),
    };
    let node = loop {
        match reader.next()? {
            (Event::StreamStart { .. } | Event::DocumentStart { .. }, _) => {}
            (Event::StreamEnd { .. } | Event::DocumentEnd { .. }, _) => break Node::Null,
            (event, span) => break reader.node(event, span)?,
        }
    };
    let duplicates = (!reader.duplicates.is_empty())
        .then(|| format!("yaml: unmarshal errors:\n{}", reader.duplicates.join("\n")));
    Ok(Document { node, duplicates })
}

fn unfinished_line(text: &str) -> Option<usize> {
    let has_content = !text.trim_end_matches(' ').ends_with(['\n', '\r']);
    has_content.then(|| text.chars().count())
}

/// False if there are duplicate or merge keys, or numbers that YAML may read differently.
fn is_same_in_yaml(node: &Node) -> bool {
    match node {
        Node::Number(text) => text != "-0" && text.parse::<i64>().is_ok(),
        Node::Array(items) => items.iter().all(is_same_in_yaml),
        Node::Object(fields) => {
            let mut keys = BTreeSet::new();
            fields
                .iter()
                .all(|(key, value)| key != "<<" && keys.insert(key) && is_same_in_yaml(value))
        }
        Node::Null | Node::Bool(_) | Node::String(_) => true,
    }
}

struct Reader<'a> {
    parser: Parser<'a, granit_parser::StrInput<'a>>,
    /// Where the text ends, in characters, if its last line has content and no line break.
    unfinished_line: Option<usize>,
    anchors: BTreeMap<usize, Node>,
    copied: usize,
    depth: usize,
    duplicates: Vec<String>,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), String> {
        loop {
            match self.parser.next_event() {
                Some(Ok((Event::Comment { .. } | Event::Anchor { .. }, _))) => {}
                Some(Ok(found)) => return Ok(found),
                Some(Err(error)) => {
                    let line = error.marker().line();
                    return Err(format!("yaml: line {line}: {}", error.info()));
                }
                None => return Err("yaml: unexpected end of stream".into()),
            }
        }
    }

    fn node(&mut self, event: Event<'a>, span: Span) -> Result<Node, String> {
        let (node, anchor) = match event {
            Event::Alias { anchor_id: id, .. } => {
                let Some(node) = self.anchors.get(&id).cloned() else {
                    let line = span.start.line();
                    return Err(format!("yaml: line {line}: anchor value contains itself"));
                };
                self.count_copy(&node)?;
                // Aliases of aliases could nest deeper than the text does.
                if self.depth + node.depth() > NESTING_MAX {
                    return Err(too_deep());
                }
                return Ok(node);
            }
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                // The parser ends a block with a line break even where the text has none.
                let is_block =
                    matches!(style, ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. });
                let is_cut = is_block && self.unfinished_line == Some(span.end.index());
                let text = text.strip_suffix('\n').filter(|_| is_cut).unwrap_or(&text);
                (scalar(text, style, tag.as_deref())?, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => (self.nested(Self::sequence)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.nested(Self::mapping)?, anchor_id),
            _ => return Err("yaml: did not find expected node content".into()),
        };
        if anchor != 0 {
            self.count_copy(&node)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn nested(&mut self, inner: fn(&mut Self) -> Result<Node, String>) -> Result<Node, String> {
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return Err(too_deep());
        }
        let node = inner(self)?;
        self.depth -= 1;
        Ok(node)
    }

    fn sequence(&mut self) -> Result<Node, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Node::Array(items)),
                (event, span) => items.push(self.node(event, span)?),
            }
        }
    }

    fn mapping(&mut self) -> Result<Node, String> {
        let mut fields: Vec<(String, Node)> = Vec::new();
        // Each key's index in `fields`, and whether it was written here rather than merged.
        let mut seen: BTreeMap<String, (usize, bool)> = BTreeMap::new();
        loop {
            let (event, span) = self.next()?;
            if matches!(event, Event::MappingEnd { .. }) {
                return Ok(Node::Object(fields));
            }
            let line = span.start.line();
            let is_merge = matches!(
                &event,
                Event::Scalar { value, style: ScalarStyle::Plain { .. }, tag: None, .. } if value == "<<"
            );
            let key = self.node(event, span)?;
            let (event, span) = self.next()?;
            let value = self.node(event, span)?;
            let entries =
                if is_merge { self.merged(value)? } else { vec![(key_text(key)?, value)] };
            for (key, value) in entries {
                let Some((at, is_written)) = seen.get_mut(&key) else {
                    seen.insert(key.clone(), (fields.len(), !is_merge));
                    fields.push((key, value));
                    continue;
                };
                if *is_written && !is_merge {
                    self.duplicates.push(format!("  line {line}: key {key:?} already set in map"));
                }
                *is_written |= !is_merge;
                fields[*at].1 = value;
            }
        }
    }

    /// The fields that `<<` sets, in order. As in Go, they replace those written before it, and of
    /// several mappings the first one wins.
    fn merged(&mut self, source: Node) -> Result<Vec<(String, Node)>, String> {
        self.count_copy(&source)?;
        let sources = match source {
            Node::Array(sources) => sources,
            one => vec![one],
        };
        let mut entries = Vec::new();
        for source in sources.into_iter().rev() {
            let Node::Object(fields) = source else {
                return Err("yaml: map merge requires map or sequence of maps as the value".into());
            };
            entries.extend(fields);
        }
        Ok(entries)
    }

    fn count_copy(&mut self, node: &Node) -> Result<(), String> {
        self.copied += size(node);
        if self.copied > COPIED_NODES_MAX {
            return Err("yaml: document contains excessive aliasing".into());
        }
        Ok(())
    }
}

fn too_deep() -> String {
    format!("yaml: exceeded max depth of {NESTING_MAX}")
}

fn size(node: &Node) -> usize {
    1 + match node {
        Node::Array(items) => items.iter().map(size).sum(),
        Node::Object(fields) => {
            fields.iter().map(|(key, value)| key.len() / NODE_BYTES + size(value)).sum()
        }
        Node::String(text) | Node::Number(text) => text.len() / NODE_BYTES,
        _ => 0,
    }
}

/// A mapping's key as a JSON key.
fn key_text(key: Node) -> Result<String, String> {
    match key {
        Node::String(text) | Node::Number(text) => Ok(text),
        Node::Bool(value) => Ok(value.to_string()),
        Node::Null => Err("unsupported map key of type: %!s(<nil>), key: <nil>".into()),
        Node::Array(_) | Node::Object(_) => Err("yaml: invalid map key".into()),
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Node, String> {
    let tag = tag.map_or("", |one| {
        if one.handle().starts_with("tag:yaml.org,2002:") { one.suffix() } else { "" }
    });
    if tag == "binary" {
        let bytes = STANDARD.decode(text.replace(['\r', '\n'], ""));
        let bytes = bytes.map_err(|_| "yaml: !!binary value contains invalid base64 data")?;
        let text = String::from_utf8(bytes).map_err(|_| "yaml: !!binary value is not UTF-8")?;
        return Ok(Node::String(text));
    }
    if !matches!(style, ScalarStyle::Plain { .. }) && tag.is_empty() || tag == "str" {
        return Ok(Node::String(text.into()));
    }
    let node = plain(text);
    let fits = match (tag, &node) {
        ("" | "timestamp", _)
        | ("bool", Node::Bool(_))
        | ("null", Node::Null)
        | ("float" | "int", Node::Number(_)) => true,
        (other, _) => !["bool", "null", "float", "int"].contains(&other),
    };
    if fits { Ok(node) } else { Err(format!("yaml: cannot decode !!str `{text}` as a !!{tag}")) }
}

/// Resolves a plain scalar to null, a boolean, a number or a string.
pub(super) fn plain(text: &str) -> Node {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Node::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return Node::Bool(true);
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return Node::Bool(false);
        }
        _ => {}
    }
    let numeric = text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first));
    let number = if numeric { number(text) } else { None };
    number.map_or_else(|| Node::String(text.into()), Node::Number)
}

/// A number's JSON text, by the rules of Go's `ParseInt` with base 0 and `ParseFloat`.
fn number(text: &str) -> Option<String> {
    let plain = text.replace('_', "");
    if !text.starts_with('.') {
        let (negative, digits) = match plain.as_bytes().first()? {
            b'-' => (true, &plain[1..]),
            b'+' => (false, &plain[1..]),
            _ => (false, plain.as_str()),
        };
        let lower = digits.to_ascii_lowercase();
        let (radix, digits) = if let Some(rest) = lower.strip_prefix("0x") {
            (16, rest)
        } else if let Some(rest) = lower.strip_prefix("0b") {
            (2, rest)
        } else if let Some(rest) = lower.strip_prefix("0o") {
            (8, rest)
        } else if lower.len() > 1 && lower.starts_with('0') {
            (8, &lower[1..])
        } else {
            (10, lower.as_str())
        };
        if !digits.starts_with(['+', '-'])
            && let Ok(value) = u64::from_str_radix(digits, radix)
        {
            return Some(if negative { format!("-{value}") } else { value.to_string() });
        }
    }
    let good = plain
        .trim_start_matches(['+', '-'])
        .bytes()
        .all(|byte| byte.is_ascii_digit() || matches!(byte, b'.' | b'e' | b'E' | b'+' | b'-'));
    let value: f64 = plain.parse().ok().filter(|value: &f64| good && value.is_finite())?;
    Some(super::json::float_value(value).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::fmt::Write as _;

    fn read(text: &str) -> Value {
        parse(text.as_bytes()).unwrap().node.into()
    }

    #[test]
    fn manifests_read_as_kubernetes_reads_them() {
        assert_eq!(
            read(
                "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: y\n  labels: {app: x, tier: '2'}\ndata:\n  k: |\n    a\n    b\n"
            ),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": true, "labels": {"app": "x", "tier": "2"}}, "data": {"k": "a\nb\n"}})
        );
        assert_eq!(
            read("[010, 0x10, 1_000, 1.5, 1e3, off, ~, 2026-01-01, 1.2.3, '1', -5, +3, 1:30]"),
            json!([8, 16, 1000, 1.5, 1000, false, null, "2026-01-01", "1.2.3", "1", -5, 3, "1:30"])
        );
        assert_eq!(read(""), Value::Null);
        assert_eq!(
            read("a: &x {b: 1}\nc: *x\nd:\n  <<: *x\n  e: 2\n"),
            json!({"a": {"b": 1}, "c": {"b": 1}, "d": {"b": 1, "e": 2}})
        );
        assert_eq!(read("1: a\ntrue: b\n"), json!({"1": "a", "true": "b"}));
        assert_eq!(read("a: 1\n---\nb: 2\n"), json!({"a": 1}), "only the first document counts");
    }

    #[test]
    fn duplicate_keys_are_reported() {
        let document = parse(b"a: 1\nb: 2\na: 3\n").unwrap();
        assert_eq!(Value::from(document.node), json!({"a": 3, "b": 2}));
        assert_eq!(
            document.duplicates.unwrap(),
            "yaml: unmarshal errors:\n  line 3: key \"a\" already set in map"
        );
    }

    #[test]
    fn a_bomb_of_aliases_is_an_error() {
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for level in 1..12 {
            let below = vec![format!("*a{}", level - 1); 10].join(", ");
            writeln!(bomb, "a{level}: &a{level} [{below}]").unwrap();
        }
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(100));
        for bomb in [bomb, long] {
            let error = parse(bomb.as_bytes()).unwrap_err();
            assert_eq!(error, "yaml: document contains excessive aliasing");
        }
    }

    #[test]
    fn aliases_do_not_nest_without_end() {
        let mut text = format!("a0: &a0 {}{}\n", "[".repeat(90), "]".repeat(90));
        for level in 1..40 {
            let (open, close) = ("[".repeat(90), "]".repeat(90));
            writeln!(text, "a{level}: &a{level} {open}*a{}{close}", level - 1).unwrap();
        }
        assert_eq!(parse(text.as_bytes()).unwrap_err(), "yaml: exceeded max depth of 100");
    }

    #[test]
    fn json_is_read_as_the_yaml_parser_reads_it() {
        for text in [
            r#"{"a": [1, -2, "on", null, true, {}], "y": "\u00e9\n", "1": "010"}"#,
            r#"{"a": [1.0, 1e3, -0, 99999999999999999999]}"#,
            r#"{"a": [{"b": 1, "b": 2}]}"#,
            r#"{"<<": {"a": 1}}"#,
            "{a: on}",
        ] {
            // The space avoids the JSON parser.
            assert_eq!(parse(text.as_bytes()), parse(format!(" {text}").as_bytes()), "{text}");
        }
    }

    #[test]
    fn hostile_texts_are_errors() {
        for text in ["a: [", "a: b: c", "*none", "{", "&a [*a]"] {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
        assert!(parse("[".repeat(100_000).as_bytes()).is_err());
        assert!(parse("- ".repeat(10_000).as_bytes()).is_err());
    }

    #[test]
    fn files_are_read_as_kubernetes_reads_them() {
        let value_of_k = |bytes: &[u8]| parse(bytes).map(|one| one.node.get("k").cloned());
        for (text, wanted) in [
            ("k: |\n  é\n  b", "é\nb"),
            ("k: |\n  é\n  b\n", "é\nb\n"),
            ("k: |\n  b\n ", "b\n"),
            ("k: |\n  b\n# c", "b\n"),
            ("k: >\n  b\nl: c", "b\n"),
            ("k: !!binary eA==", "x"),
            ("{k: e, <<: {k: b}}", "b"),
            ("{<<: {k: b}, k: e}", "e"),
            ("{<<: [{k: b}, {k: c}]}", "b"),
        ] {
            let wanted = Ok(Some(Node::String(wanted.into())));
            assert_eq!(value_of_k(text.as_bytes()), wanted, "{text:?}");
            let marked = format!("\u{feff}{text}");
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = marked.encode_utf16().flat_map(order).collect();
                assert_eq!(value_of_k(&bytes), wanted, "{text:?} in UTF-16");
            }
        }
        for latin1 in [&b"k: \xe9"[..], b"{\"k\": \"\xe9\"}"] {
            assert!(parse(latin1).is_err() && json::parse(latin1).is_err());
        }
    }
}
