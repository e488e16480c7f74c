//! Splits a `command` or `entrypoint` that is one string into words. No shell runs it.

use crate::field::Field;

/// A list of words, or a string of them.
pub(crate) fn read(field: &Field<'_>) -> Option<Vec<String>> {
    if field.node.text().is_none() {
        return Some(field.items().filter_map(|item| item.text().map(str::to_owned)).collect());
    }
    let (words, operator) = split(field.text()?).map_err(|message| field.refuse(message)).ok()?;
    if let Some(operator) = operator {
        field
            .warn(format!("no shell runs it, so it ends before `{operator}`, as in Docker Compose; write `sh -c '…'`"));
    }
    Some(words)
}

/// The words, and the shell's operator at which they end.
fn split(text: &str) -> Result<(Vec<String>, Option<char>), &'static str> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    // The character that ends the open quotation. Those of `$(…)` and backticks stay in the word.
    let mut closer = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let literal = match (closer, c) {
            (_, '\\') if closer != Some('\'') => match chars.next().ok_or("it ends with a `\\`")? {
                'n' => Some('\n'),
                't' => Some('\t'),
                c => Some(c),
            },
            (Some(end), _) if end == c => closer.take().filter(|end| matches!(end, ')' | '`')),
            (None, '"' | '\'' | '`') => Some(*closer.insert(c)).filter(|c| *c == '`'),
            (None, '(') if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                closer = Some(')');
                Some(c)
            }
            (None, '(' | ')') => return Err("parentheses must be quoted; or write a list of words"),
            (None, ' ' | '\t' | '\r' | '\n') => {
                words.extend(word.take());
                continue;
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The 2 of `2>` belongs to the operator.
                words.extend(word.filter(|word| c != '>' || !word.starts_with(|c: char| c.is_ascii_digit())));
                return Ok((words, Some(c)));
            }
            _ => Some(c),
        };
        word.get_or_insert_default().extend(literal);
    }
    if closer.is_some() {
        return Err("a closing quote is missing");
    }
    words.extend(word);
    Ok((words, None))
}
