//! Reads the TOML files that administrators write.

use anyhow::anyhow;
use serde::de::DeserializeOwned;

/// What web pages and word processors put in place of TOML's characters, and what to write instead.
fn lookalike(character: char) -> Option<(&'static str, &'static str)> {
    match character {
        '\u{a0}' | '\u{202f}' => Some(("no-break space", "a space")),
        '\u{2000}'..='\u{200b}' | '\u{3000}' => Some(("typographic space", "a space")),
        '\u{2018}'..='\u{201e}' => Some(("typographic quote", "a straight one")),
        _ => None,
    }
}

/// The library's own message has several lines, and quotes the file, which may hold a password.
pub fn parse<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    toml::from_str(text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let index = before.matches('\n').count();
        let advice = text.lines().nth(index).unwrap_or_default().chars().find_map(|character| {
            let (name, instead) = lookalike(character)?;
            Some(format!("; replace the {name} (U+{:04X}) with {instead}", u32::from(character)))
        });
        anyhow!("line {}: {}{}", index + 1, error.message(), advice.unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pasted_character_is_named_where_it_does_harm() {
        for line in ["b =~'secret'", "b~= 1", "~b = 1", "b = 1~", "b = 'secret'~# c", "~", "b = [1,~2]"] {
            let error =
                parse::<toml::Table>(&format!("a = 1\r\n{line}\r\n").replace('~', "\u{a0}")).unwrap_err().to_string();
            assert!(
                error.starts_with("line 2") && error.contains("no-break space") && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(parse::<toml::Table>("a = “b”").unwrap_err().to_string().contains("quote (U+201C)"));
        assert_eq!(parse::<toml::Table>("\u{feff}a = '\u{a0}'").unwrap()["a"].as_str(), Some("\u{a0}"));
    }
}
