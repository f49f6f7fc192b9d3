//! Escapes property names that are not CEL identifiers: `a-b` becomes `a__dash__b`.

use super::lexer::RESERVED;

const ESCAPES: [(&str, &str); 4] =
    [("__", "underscores"), (".", "dot"), ("-", "dash"), ("/", "slash")];

fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name) || matches!(name, "true" | "false" | "null" | "in")
}

/// Whether a variable may have this name.
pub fn is_identifier(name: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    name.bytes().all(is_part)
        && !name.starts_with(|ch: char| ch.is_ascii_digit())
        && !name.is_empty()
        && !is_reserved(name)
}

/// The CEL identifier of a property, or `None` if it cannot be escaped.
pub fn escape(property: &str) -> Option<String> {
    if property.is_empty() || property.starts_with(|ch: char| ch.is_ascii_digit()) {
        return None;
    }
    if is_reserved(property) {
        return Some(format!("__{property}__"));
    }
    let mut out = String::with_capacity(property.len());
    let mut rest = property;
    while let Some(ch) = rest.chars().next() {
        if let Some((plain, word)) = ESCAPES.iter().find(|(plain, _)| rest.starts_with(plain)) {
            out.extend(["__", word, "__"]);
            rest = &rest[plain.len()..];
        } else if ch.is_ascii_alphanumeric() || ch == '_' {
            out.push(ch);
            rest = &rest[1..];
        } else {
            return None;
        }
    }
    Some(out)
}

/// The property that an identifier refers to, or `None` if the escaping is invalid.
pub(super) fn unescape(name: &str) -> Option<String> {
    let mut out = String::with_capacity(name.len());
    let mut rest = name;
    while let Some((before, after)) = rest.split_once("__") {
        // An escape sequence is `__word__`, with no underscore inside the word.
        let Some(end) = after.find('_').filter(|end| *end > 0 && after[*end..].starts_with("__"))
        else {
            let at = before.len() + 1;
            out.push_str(&rest[..at]);
            rest = &rest[at..];
            continue;
        };
        let word = &after[..end];
        out.push_str(before);
        match ESCAPES.iter().find(|(_, one)| *one == word) {
            Some((plain, _)) => out.push_str(plain),
            None if is_reserved(word) && name.len() == word.len() + 4 => out.push_str(word),
            None => return None,
        }
        rest = &after[end + 2..];
    }
    out.push_str(rest);
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_name_escaping_round_trips() {
        for (property, name) in [
            ("plain", "plain"),
            ("a_b", "a_b"),
            ("a-b", "a__dash__b"),
            ("a.b/c", "a__dot__b__slash__c"),
            ("a__b", "a__underscores__b"),
            ("namespace", "__namespace__"),
            ("namespaces", "namespaces"),
            ("_", "_"),
        ] {
            assert_eq!(escape(property).as_deref(), Some(name));
            assert_eq!(unescape(name).as_deref(), Some(property));
        }
        for odd in ["", "1a", "a b", "ä"] {
            assert_eq!(escape(odd), None, "{odd}");
        }
        assert_eq!(unescape("a__nothing__b"), None);
    }
}
