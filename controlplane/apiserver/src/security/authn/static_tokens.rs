//! The static token file, with lines of `token,user,uid,"group1,group2"`. It is read once at
//! startup.

use std::path::Path;

use ring::digest::{SHA256, digest};

use crate::base::configuration::{BadConfiguration, bad};
use crate::base::user::User;

/// The tokens, of which only digests are kept.
#[derive(Debug, Default)]
pub(super) struct StaticTokens(Vec<(Vec<u8>, User)>);

fn token_digest(token: &str) -> Vec<u8> {
    digest(&SHA256, token.as_bytes()).as_ref().to_vec()
}

impl StaticTokens {
    pub(super) fn read(path: &Path) -> Result<Self, BadConfiguration> {
        let text = kijabi_common::config_text::read(path).map_err(|error| bad(path, &error))?;
        Self::parse(&text).map_err(|why| bad(path, &why))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut all: Vec<(Vec<u8>, User)> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let fields =
                fields(line).ok_or_else(|| format!("line {}: a quote is open", index + 1))?;
            let [token, name, uid, rest @ ..] = fields.as_slice() else {
                if line.trim().is_empty() {
                    continue;
                }
                let why = "must have at least 3 columns (token, user name, user uid), found";
                return Err(format!("token file {why} {}", fields.len()));
            };
            if token.is_empty() {
                tracing::warn!(line = index + 1, "empty token has been found in token file");
                continue;
            }
            let groups = rest.first().map(String::as_str).unwrap_or_default();
            let groups = groups.split(',').map(str::trim).filter(|group| !group.is_empty());
            let groups = groups.map(str::to_owned).collect();
            let user = User { name: name.clone(), uid: uid.clone(), groups, ..User::default() };
            let token_digest = token_digest(token);
            // The last line with a token counts.
            all.retain(|(known, _)| *known != token_digest);
            all.push((token_digest, user));
        }
        Ok(Self(all))
    }

    pub(super) fn user(&self, token: &str) -> Option<User> {
        if self.0.is_empty() {
            return None;
        }
        // Digests are compared, so timing reveals nothing about a token.
        let token_digest = token_digest(token);
        self.0.iter().find(|(known, _)| *known == token_digest).map(|(_, user)| user.clone())
    }
}

/// Splits a CSV line. Returns `None` for an unterminated quote.
fn fields(line: &str) -> Option<Vec<String>> {
    let (mut all, mut letters) = (vec![String::new()], line.chars().peekable());
    let mut is_quoted = false;
    while let Some(letter) = letters.next() {
        let last = all.last_mut()?;
        match letter {
            '"' if is_quoted && letters.next_if_eq(&'"').is_some() => last.push('"'),
            '"' if is_quoted || last.trim().is_empty() => is_quoted = !is_quoted,
            ',' if !is_quoted => all.push(String::new()),
            other => last.push(other),
        }
    }
    (!is_quoted).then(|| all.into_iter().map(|one| one.trim().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_a_user_and_his_groups() {
        let all = StaticTokens::parse("a,ada,1,\"dev, ops\"\n\nb,bob,2\nb,eve,3\n").unwrap();
        let ada = all.user("a").unwrap();
        assert_eq!((ada.name.as_str(), ada.uid.as_str(), ada.groups.len()), ("ada", "1", 2));
        assert_eq!(all.user("b").unwrap().name, "eve");
        assert_eq!(all.user("c"), None);
        for (bad, why) in [("a,ada", "at least 3 columns"), ("a,\"x,1", "quote")] {
            assert!(StaticTokens::parse(bad).unwrap_err().contains(why), "{bad}");
        }
    }
}
