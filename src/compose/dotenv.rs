//! Files of variables: `.env` and `env_file`.

use crate::error::{Problem, Report};
use crate::interpolate::{Interpolator, Variables, look_up};
use crate::paths::NOT_UTF_8;

/// What an entry of a map takes, apart from its texts.
const ENTRY_BYTES: usize = 64;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Format {
    /// With quotes, comments and interpolation.
    Compose,
    /// A value is the rest of its line.
    Raw,
}

/// Adds the variables of a file. Its values see those of `outer` first, and then the earlier ones.
pub(crate) fn parse(
    file: &str,
    text: &str,
    format: Format,
    outer: &[&Variables],
    variables: &mut Variables,
    report: &Report,
) -> Result<(), Problem> {
    let text = text.replace("\r\n", "\n");
    if text.trim_end().contains('\r') && !text.trim_end().contains('\n') {
        report.warn_of_cause(Problem::new(
            Some((file, 1)),
            "its lines end in CR alone, so they count as one; save it with LF",
        ));
    }
    let (mut rest, mut line) = (text.as_str(), 1);
    while !rest.is_empty() {
        // No message quotes the line, which may hold a secret.
        let problem = |message: &str| Problem::new(Some((file, line)), message);
        let (assignment, after) = statement(rest, format).map_err(problem)?;
        if let Some((name, value)) = assignment {
            let scopes = [outer, &[variables]].concat();
            let value = match value {
                Assigned::Literal(value) | Assigned::Template(value) if value.contains(NOT_UTF_8) => {
                    return Err(problem(&format!("the value of {name} is not UTF-8 text")));
                }
                Assigned::Inherited => look_up(outer, name, report).map(str::to_owned),
                Assigned::Literal(value) => Some(value),
                Assigned::Template(value) => Some(Interpolator { scopes: &scopes, file, line, report }.text(&value)?),
            };
            report.spend(ENTRY_BYTES + value.as_ref().map_or(0, String::len)).map_err(|message| problem(&message))?;
            variables.extend(value.map(|value| (name.to_owned(), value)));
        }
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(())
}

enum Assigned {
    Inherited,
    Literal(String),
    Template(String),
}

/// A name and its value, unless the line is empty or a comment; and the text after it.
type Statement<'a> = (Option<(&'a str, Assigned)>, &'a str);

fn statement(text: &str, format: Format) -> Result<Statement<'_>, &'static str> {
    let text = text.trim_start_matches(|c: char| c.is_whitespace() && c != '\n');
    if text.is_empty() || text.starts_with(['#', '\n']) {
        return Ok((None, split_line(text).1));
    }
    let is_export = text.starts_with("export ") || text.starts_with("export\t");
    let text = if is_export { &text["export".len()..] } else { text };
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return Err("expected NAME=VALUE, with a name of letters, digits, `_`, `.` and `-`");
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else { return Ok((Some((name, Assigned::Inherited)), rest)) };
    let trimmed = rest.trim_start_matches([' ', '\t']);
    let (value, after) = if format == Format::Raw {
        let (value, after) = split_line(rest);
        (Assigned::Literal(value.to_owned()), after)
    } else if let Some(inside) = trimmed.strip_prefix('\'') {
        quoted(inside, '\'').map(|(value, after)| (Assigned::Literal(value), after))?
    } else if let Some(inside) = trimmed.strip_prefix('"') {
        quoted(inside, '"').map(|(value, after)| (Assigned::Template(value), after))?
    } else {
        let (value, after) = split_line(trimmed);
        let value = value.split_once(" #").map_or(value, |(value, _comment)| value);
        (Assigned::Template(value.trim_end().to_owned()), after)
    };
    Ok((Some((name, value)), after))
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// The value up to the closing quote, which may be on a later line, and the text after it.
fn quoted(text: &str, quote: char) -> Result<(String, &str), &'static str> {
    let mut value = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == quote {
            return Ok((value, chars.as_str()));
        } else if c != '\\' {
            value.push(c);
            continue;
        }
        match (quote, chars.next()) {
            (_, None) => break,
            (_, Some(c)) if c == quote => value.push(c),
            ('"', Some('$')) => value.push_str("$$"),
            ('"', Some('\\')) => value.push('\\'),
            ('"', Some('a')) => value.push('\x07'),
            ('"', Some('b')) => value.push('\x08'),
            ('"', Some('f')) => value.push('\x0c'),
            ('"', Some('n')) => value.push('\n'),
            ('"', Some('r')) => value.push('\r'),
            ('"', Some('t')) => value.push('\t'),
            ('"', Some('v')) => value.push('\x0b'),
            (_, Some(c)) => value.extend(['\\', c]),
        }
    }
    Err("the closing quote is missing")
}
