//! The header `WWW-Authenticate` (RFC 9110, section 11.6.1), by which a registry says how to log in.

/// How a registry wants a client to log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Challenge {
    /// With a name and a password in each request.
    Basic,
    /// With a token.
    Bearer {
        /// The URL of the server that issues tokens.
        realm: String,
        /// The registry's name there.
        service: Option<String>,
        /// The rights to ask for.
        scope: Option<String>,
    },
}

impl Challenge {
    /// The best challenge in a header. `None`: it has none that lockstep can answer.
    pub fn parse(mut header: &str) -> Option<Self> {
        let mut schemes: Vec<(String, Vec<(String, String)>)> = Vec::new();
        while let Some(word) = take_word(&mut header) {
            match header.trim_start().strip_prefix('=') {
                Some(rest) => {
                    header = rest.trim_start();
                    let value = take_value(&mut header);
                    schemes.last_mut()?.1.push((word, value));
                }
                None => schemes.push((word, Vec::new())),
            }
        }
        let scheme = |wanted| schemes.iter().find(|(name, _)| name == wanted).map(|(_, parameters)| parameters);
        let bearer = scheme("bearer").and_then(|parameters| {
            let value = |wanted| parameters.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone());
            Some(Challenge::Bearer { realm: value("realm")?, service: value("service"), scope: value("scope") })
        });
        bearer.or(scheme("basic").map(|_| Challenge::Basic))
    }
}

/// Takes the name of a scheme or of a parameter, in lower case.
fn take_word(rest: &mut &str) -> Option<String> {
    let separators = [' ', '\t', ',', '='];
    let text = rest.trim_start_matches(separators);
    let (word, after) = text.split_at(text.find(separators).unwrap_or(text.len()));
    *rest = after;
    (!word.is_empty()).then(|| word.to_ascii_lowercase())
}

fn take_value(rest: &mut &str) -> String {
    let Some(quoted) = rest.strip_prefix('"') else {
        let (value, after) = rest.split_at(rest.find([' ', ',']).unwrap_or(rest.len()));
        *rest = after;
        return value.into();
    };
    let (mut letters, mut value) = (quoted.chars(), String::new());
    while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
        value.extend(if letter == '\\' { letters.next() } else { Some(letter) });
    }
    *rest = letters.as_str();
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_contain_commas_and_quotes() {
        let header =
            r#"Basic realm="x", BEARER Realm="https://a/t?b=\"c\"",service=s , scope="repository:a:pull,push""#;
        let (service, scope) = (Some("s".into()), Some("repository:a:pull,push".into()));
        assert_eq!(
            Challenge::parse(header),
            Some(Challenge::Bearer { realm: r#"https://a/t?b="c""#.into(), service, scope })
        );
        assert_eq!(Challenge::parse("Basic"), Some(Challenge::Basic));
        assert_eq!(Challenge::parse("Negotiate abc=="), None);
        assert_eq!(Challenge::parse(r#"realm="a"#), None);
    }
}
